// Python bindings of the kernels for deltas (sparse 4-bit weight updates). They check all array sizes and release the
// GIL while a kernel runs.
//
// A delta has values for only some parameters of a chunk, its *sent* values. An encoded delta consists of a *chunk
// table*, which gives each chunk's sizes and position encoding, and of one *section* of bytes per chunk. A sent value
// is level * unit. Its 4-bit *code* selects one of 16 integer *levels*, and a *scale* byte gives the unit of a group of
// 64 values.
//
// kernels/delta/delta.py wraps these functions and documents their arguments. A worker builds a delta with
// select_largest, quantize and encode_positions. A node checks it with decode_sections, and adds it with accumulate.
#include <nanobind/stl/vector.h>

#include <cmath>
#include <memory>
#include <stdexcept>
#include <string>
#include <vector>

#include "../arrays.hpp"
#include "../bindings.hpp"
#include "delta.hpp"
#include "../dispatch.hpp"

namespace spikemesh {
namespace {

int64_t to_signed(size_t size) { return static_cast<int64_t>(size); }
size_t num_groups(size_t num_sent) { return (num_sent + kGroupSize - 1) / kGroupSize; }

void count_magnitudes(In<float> values, Out<int64_t> histogram) {
    require(histogram.size() == kNumBins, "expected 2**15 bins");
    run_without_gil([&] { DISPATCH(count_magnitudes)(values.data(), to_signed(values.size()), histogram.data()); });
}

double sum_squares(In<float> values) {
    double total = 0;
    run_without_gil([&] { total = DISPATCH(sum_squares)(values.data(), to_signed(values.size())); });
    return total;
}

bool select_largest(In<float> values, Out<int64_t> indices) {
    require(indices.size() > 0 && indices.size() <= values.size(), "expected between 1 and len(values) indices");
    require(values.size() < (size_t{1} << 32), "expected fewer than 2**32 values");
    const int64_t size = to_signed(values.size());
    const std::unique_ptr<uint32_t[]> scratch(new uint32_t[static_cast<size_t>(select_scratch_size(size))]);
    bool finite = false;
    run_without_gil([&] {
        finite =
            DISPATCH(select_largest)(values.data(), size, to_signed(indices.size()), indices.data(), scratch.get());
    });
    return finite;
}

// Converts the rounding table `nearest` to thresholds. The table divides the range of values into 512 equal cells, and
// holds for each cell the 4-bit code of the nearest level. A code's threshold is the index of the first cell that holds
// that code.
Codebook make_codebook(const In<int32_t>& levels, const In<uint8_t>& nearest) {
    require(levels.size() == kNumCodes && nearest.size() == 512, "expected 16 levels and 512 cells");
    Codebook codebook;
    int code = -1;
    for (size_t cell = 0; cell < nearest.size(); ++cell) {
        require(nearest.data()[cell] < kNumCodes && nearest.data()[cell] >= code,
                "expected the codes in `nearest` to be below 16 and ascending");
        while (code < nearest.data()[cell]) codebook.thresholds[++code] = cell ? static_cast<float>(cell) : -HUGE_VALF;
    }
    while (code < kNumCodes - 1) codebook.thresholds[++code] = HUGE_VALF;
    for (code = 0; code < kNumCodes; ++code) codebook.values[code] = static_cast<float>(levels.data()[code]);
    return codebook;
}

bool quantize(In<float> values, In<int32_t> levels, In<uint8_t> nearest, int shift, Out<uint8_t> codes,
              Out<uint8_t> scales) {
    require(codes.size() == values.size() && scales.size() == num_groups(values.size()),
            "expected one code per value and one scale per 64 values");
    const Codebook codebook = make_codebook(levels, nearest);
    bool in_range = false;
    run_without_gil([&] {
        in_range =
            DISPATCH(quantize)(values.data(), to_signed(values.size()), codebook, shift, codes.data(), scales.data());
    });
    return in_range;
}

ChunkTable make_chunk_table(int64_t num_coordinates, const uint8_t* forms, const int64_t* num_sent,
                            const int64_t* num_bytes, size_t num_entries) {
    require(num_coordinates > 0 && num_coordinates <= (int64_t{1} << 32), "expected 1 to 2**32 coordinates");
    const ChunkTable chunks{num_coordinates, forms, num_sent, num_bytes};
    require(chunks.num_chunks() == to_signed(num_entries), "expected one entry per chunk");
    return chunks;
}

int64_t encode_positions(In<int64_t> indices, int64_t num_coordinates, Out<uint8_t> forms, Out<int64_t> num_sent,
                         Out<int64_t> num_bytes, Out<uint8_t> positions) {
    require(forms.size() == num_sent.size() && forms.size() == num_bytes.size(), "expected one entry per chunk");
    make_chunk_table(num_coordinates, nullptr, nullptr, nullptr, forms.size());
    const EncodedChunks encoded{forms.data(), num_sent.data(), num_bytes.data(), positions.data(),
                                to_signed(positions.size())};
    const std::unique_ptr<uint16_t[]> scratch(new uint16_t[kChunkSize]);
    const int64_t size = to_signed(indices.size());
    int64_t num_written = -1;
    run_without_gil([&] {
        num_written = DISPATCH(encode_positions)(indices.data(), size, num_coordinates, encoded, scratch.get());
    });
    return num_written;
}

// Returns the total number of stored positions. A position is the index of a sent value within its chunk. A chunk in
// which every value is sent stores none.
int64_t num_positions(const ChunkTable& chunks) {
    int64_t total = 0;
    for (int64_t i = 0; i < chunks.num_chunks(); ++i) {
        require(chunks.num_sent[i] >= 0 && chunks.num_sent[i] <= chunks.size(i),
                "more sent values than a chunk has coordinates");
        total += chunks.num_sent[i] == chunks.size(i) ? 0 : chunks.num_sent[i];
    }
    return total;
}

// Checks that the size of `sections` matches the chunk table. Both can come from another machine and are untrusted.
void check_sections(const ChunkTable& chunks, const In<uint8_t>& sections) {
    int64_t num_bytes = 0;
    for (int64_t i = 0; i < chunks.num_chunks(); ++i) {
        require(chunks.num_bytes[i] >= 0 && chunks.num_bytes[i] < kChunkSize,
                "a chunk's position size is out of range");
        num_bytes += chunks.section(i).num_bytes();
    }
    require(num_bytes == to_signed(sections.size()), "the size of `sections` does not match the chunk table");
}

// Raised in Python as _native.MalformedSection.
struct MalformedSection : std::runtime_error {
    using std::runtime_error::runtime_error;
};

std::string describe_defect(const Defect& defect, const ChunkTable& chunks) {
    using std::to_string;
    const int64_t chunk = defect.chunk;
    const std::string got = ", got " + to_string(defect.found);
    switch (defect.kind) {
        case Defect::kCodePadding: return "the unused half of the last code byte must be 0" + got;
        case Defect::kScale: return "a scale byte must be at most " + to_string(kNumScales - 1) + got;
        case Defect::kPositionCount: {
            const char* const items = chunks.forms[chunk] >= kRice ? " Golomb-Rice gaps in " : " positions in ";
            return "expected " + to_string(chunks.num_sent[chunk]) + items + to_string(chunks.num_bytes[chunk]) +
                   " bytes" + got;
        }
        case Defect::kPositionRange: return "expected positions below " + to_string(chunks.size(chunk)) + got;
        default: return "the positions do not use their canonical (shortest) encoding";
    }
}

void decode_sections(In<uint8_t> forms, In<int64_t> num_sent, In<int64_t> num_bytes, In<uint8_t> sections,
                     int64_t num_coordinates, Out<uint16_t> positions) {
    require(forms.size() == num_sent.size() && forms.size() == num_bytes.size(), "expected one entry per chunk");
    const ChunkTable chunks =
        make_chunk_table(num_coordinates, forms.data(), num_sent.data(), num_bytes.data(), forms.size());
    require(to_signed(positions.size()) == num_positions(chunks),
            "the size of `positions` does not match the chunk table");
    for (int64_t i = 0; i < chunks.num_chunks(); ++i) require(chunks.forms[i] < kNumForms, "unknown position encoding");
    check_sections(chunks, sections);
    Defect defect{};
    run_without_gil([&] { defect = DISPATCH(decode_sections)(chunks, sections.data(), positions.data()); });
    if (defect.kind != Defect::kNone)
        throw MalformedSection("chunk " + std::to_string(defect.chunk) +
                               " of the delta is malformed: " + describe_defect(defect, chunks));
}

// Adds weight * delta to running sums. before[i] and after[i] are the old and new sums of the i-th chunk that has sent
// values.
bool accumulate(In<int64_t> num_sent, In<int64_t> num_bytes, int64_t num_coordinates, In<uint16_t> positions,
                In<uint8_t> sections, In<int32_t> levels, int64_t weight, const std::vector<In<int64_t>>& before,
                const std::vector<Out<int64_t>>& after) {
    require(num_sent.size() == num_bytes.size(), "expected one entry per chunk");
    const ChunkTable chunks =
        make_chunk_table(num_coordinates, nullptr, num_sent.data(), num_bytes.data(), num_sent.size());
    require(to_signed(positions.size()) == num_positions(chunks),
            "the size of `positions` does not match the chunk table");
    check_sections(chunks, sections);
    require(weight >= -(int64_t{1} << 31) && weight <= (int64_t{1} << 31), "expected a weight of at most 32 bits");
    require(levels.size() == kNumCodes, "expected 16 levels");
    require(before.size() == after.size(), "expected `before` and `after` to have the same length");
    std::vector<const int64_t*> sources;
    std::vector<int64_t*> targets;
    for (int64_t i = 0; i < chunks.num_chunks(); ++i) {
        if (!chunks.num_sent[i]) continue;
        const size_t next = sources.size();
        require(next < before.size(), "expected an accumulator for each chunk with sent values");
        require(to_signed(before[next].size()) == chunks.size(i) && to_signed(after[next].size()) == chunks.size(i),
                "expected each accumulator to have the size of its chunk");
        sources.push_back(before[next].data());
        targets.push_back(after[next].data());
    }
    require(sources.size() == before.size(), "got more accumulators than chunks with sent values");
    PackedDelta sent{positions.data(), sections.data(), {}};
    for (size_t code = 0; code < kNumCodes; ++code) {
        require(levels.data()[code] >= -128 && levels.data()[code] <= 127, "expected levels of at most 8 bits");
        sent.levels[code] = static_cast<int8_t>(levels.data()[code]);
    }
    bool valid = false;
    run_without_gil([&] { valid = DISPATCH(accumulate)(chunks, sent, weight, sources.data(), targets.data()); });
    return valid;
}

// Returns the size of the width and the bitmap, with which the encoded sums of a chunk begin.
size_t prefix_bytes(size_t num_sums) { return 1 + (num_sums + 7) / 8; }

int64_t encode_sums(In<int64_t> sums, Out<uint8_t> encoded) {
    require(encoded.size() >= prefix_bytes(sums.size()) + sums.nbytes(), "expected room for 8 bytes per sum");
    int64_t num_bytes = 0;
    run_without_gil([&] { num_bytes = DISPATCH(encode_sums)(sums.data(), to_signed(sums.size()), encoded.data()); });
    return num_bytes;
}

// `encoded` can come from another machine and is untrusted.
int64_t decode_sums(In<uint8_t> encoded, Out<int64_t> sums) {
    require(encoded.size() >= prefix_bytes(sums.size()), "expected a width and a bitmap");
    require(encoded.data()[0] >= 1 && encoded.data()[0] <= 8, "expected a width of 1 to 8 bytes");
    const int64_t size = to_signed(sums.size());
    int64_t num_bytes = 0;
    run_without_gil(
        [&] { num_bytes = DISPATCH(decode_sums)(encoded.data(), to_signed(encoded.size()), sums.data(), size); });
    return num_bytes;
}

// Rejects arrays of another dtype. Converting them would send the results to a temporary copy.
auto strict_arg(const char* name) { return nb::arg(name).noconvert(); }

}  // namespace

void bind_delta(nb::module_& m) {
    nb::exception<MalformedSection>(m, "MalformedSection");
    m.def("count_magnitudes", &count_magnitudes, strict_arg("values"), strict_arg("histogram"));
    m.def("sum_squares", &sum_squares, strict_arg("values"));
    m.def("select_largest", &select_largest, strict_arg("values"), strict_arg("indices"));
    m.def("quantize", &quantize, strict_arg("values"), strict_arg("levels"), strict_arg("nearest"), strict_arg("shift"),
          strict_arg("codes"), strict_arg("scales"));
    m.def("encode_positions", &encode_positions, strict_arg("indices"), strict_arg("num_coordinates"),
          strict_arg("forms"), strict_arg("num_sent"), strict_arg("num_bytes"), strict_arg("positions"));
    m.def("decode_sections", &decode_sections, strict_arg("forms"), strict_arg("num_sent"), strict_arg("num_bytes"),
          strict_arg("sections"), strict_arg("num_coordinates"), strict_arg("positions"));
    m.def("accumulate", &accumulate, strict_arg("num_sent"), strict_arg("num_bytes"), strict_arg("num_coordinates"),
          strict_arg("positions"), strict_arg("sections"), strict_arg("levels"), strict_arg("weight"),
          strict_arg("before"), strict_arg("after"));
    m.def("encode_sums", &encode_sums, strict_arg("sums"), strict_arg("encoded"));
    m.def("decode_sums", &decode_sums, strict_arg("encoded"), strict_arg("sums"));
}

}  // namespace spikemesh

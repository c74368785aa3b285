// Driver cases for the delta kernels. The delta sends a quarter of 200,000 coordinates.
#include <cmath>
#include <memory>

#include "driver.hpp"

namespace driver {
namespace {

constexpr int64_t kCoordinates = 200'000;
constexpr int64_t kSent = kCoordinates / 4;
constexpr int kLevels[kNumCodes] = {-15, -12, -9, -7, -5, -3, -2, -1, 0, 1, 2, 4, 6, 8, 11, 14};

// Random values and their top-k selection, computed with the generic kernels.
struct Delta {
    Array<float> values, sent;
    Array<int64_t> indices = Array<int64_t>(kSent);
    Array<uint32_t> scratch = Array<uint32_t>(static_cast<size_t>(select_scratch_size(kCoordinates)));
    Array<uint8_t> codes = Array<uint8_t>(kSent), scales = Array<uint8_t>((kSent + kGroupSize - 1) / kGroupSize);

    Delta() : values(Random(1).normals(kCoordinates, 1e4f)) {
        generic::select_largest(values.data(), kCoordinates, kSent, indices.data(), scratch.data());
        for (const int64_t i : indices) sent.push_back(values[static_cast<size_t>(i)]);
    }
};

Codebook levels() {
    Codebook table;
    for (int code = 0; code < kNumCodes; ++code) {
        table.values[code] = static_cast<float>(kLevels[code]);
        table.thresholds[code] = code ? 256.0f + static_cast<float>(kLevels[code - 1] + kLevels[code]) : -HUGE_VALF;
    }
    return table;
}

struct Positions {
    static constexpr int64_t kChunks = (kCoordinates + kChunkSize - 1) / kChunkSize;
    Array<uint8_t> forms = Array<uint8_t>(kChunks), data = Array<uint8_t>(kCoordinates);
    Array<int64_t> num_sent = Array<int64_t>(kChunks), num_bytes = num_sent;
    Array<uint16_t> scratch = Array<uint16_t>(kChunkSize), positions = Array<uint16_t>(kSent);

    EncodedChunks encoded() {
        return {forms.data(), num_sent.data(), num_bytes.data(), data.data(), static_cast<int64_t>(data.size())};
    }
    ChunkTable chunks() const { return {kCoordinates, forms.data(), num_sent.data(), num_bytes.data()}; }
    // Returns the sections, filled with random codes and scales.
    Array<uint8_t> sections() const {
        Array<uint8_t> result;
        Random random(2);
        const uint8_t* position_data = data.data();
        for (int64_t chunk = 0; chunk < kChunks; ++chunk) {
            const Section section = chunks().section(chunk);
            for (int64_t i = 0; i < section.code_bytes(); ++i)
                result.push_back(static_cast<uint8_t>(random.next_below(256)));
            if (section.num_sent % 2) result.back() &= 15;
            result.insert(result.end(), position_data, position_data + section.position_bytes);
            position_data += section.position_bytes;
            for (int64_t i = 0; i < section.num_groups(); ++i)
                result.push_back(static_cast<uint8_t>(random.next_below(kNumScales)));
        }
        return result;
    }
    void write() const {
        print("forms", forms), print("num_sent", num_sent), print("num_bytes", num_bytes), print("data", data);
    }
};

Case measure(const Kernels& kernels) {
    auto delta = std::make_shared<Delta>();
    auto histogram = std::make_shared<Array<int64_t>>(kNumBins);
    auto total = std::make_shared<double>();
    return {[=] {
                kernels.count_magnitudes(delta->values.data(), kCoordinates, histogram->data());
                *total = kernels.sum_squares(delta->values.data(), kCoordinates);
            },
            kCoordinates, [=] { print("histogram", *histogram), print("total", total.get(), 1); }};
}

Case select(const Kernels& kernels) {
    auto delta = std::make_shared<Delta>();
    return {[=] {
                kernels.select_largest(delta->values.data(), kCoordinates, kSent, delta->indices.data(),
                                       delta->scratch.data());
            },
            kCoordinates, [=] { print("indices", delta->indices); }};
}

Case quantize(const Kernels& kernels) {
    auto delta = std::make_shared<Delta>();
    return {
        [=] { kernels.quantize(delta->sent.data(), kSent, levels(), 3, delta->codes.data(), delta->scales.data()); },
        kSent, [=] { print("codes", delta->codes), print("scales", delta->scales); }};
}

Case encode(const Kernels& kernels) {
    auto delta = std::make_shared<Delta>();
    auto encoding = std::make_shared<Positions>();
    return {[=] {
                kernels.encode_positions(delta->indices.data(), kSent, kCoordinates, encoding->encoded(),
                                         encoding->scratch.data());
            },
            kSent, [=] { encoding->write(); }};
}

// An encoded delta, used as the input of decode_sections and accumulate.
struct Sections {
    Positions encoding;
    Array<uint8_t> bytes;

    Sections() {
        const Delta delta;
        generic::encode_positions(delta.indices.data(), kSent, kCoordinates, encoding.encoded(),
                                  encoding.scratch.data());
        bytes = encoding.sections();
    }
};

Case decode(const Kernels& kernels) {
    auto input = std::make_shared<Sections>();
    return {[=] {
                kernels.decode_sections(input->encoding.chunks(), input->bytes.data(),
                                        input->encoding.positions.data());
            },
            kSent, [=] { print("positions", input->encoding.positions); }};
}

Case accumulate(const Kernels& kernels) {
    auto input = std::make_shared<Sections>();
    auto sums = std::make_shared<Array<int64_t>>(kCoordinates);
    auto after = std::make_shared<Array<int64_t>>(kCoordinates);
    generic::decode_sections(input->encoding.chunks(), input->bytes.data(), input->encoding.positions.data());
    Random random(3);
    for (int64_t& sum : *sums) sum = random.next_below(1 << 20);
    return {[=] {
                PackedDelta sent{input->encoding.positions.data(), input->bytes.data(), {}};
                for (int code = 0; code < kNumCodes; ++code) sent.levels[code] = static_cast<int8_t>(kLevels[code]);
                const int64_t* before[Positions::kChunks];
                int64_t* to[Positions::kChunks];
                for (int64_t c = 0; c < Positions::kChunks; ++c)
                    before[c] = sums->data() + c * kChunkSize, to[c] = after->data() + c * kChunkSize;
                kernels.accumulate(input->encoding.chunks(), sent, 7, before, to);
            },
            kSent, [=] { print("sums", *after); }};
}

Case encode_and_decode_sums(const Kernels& kernels) {
    auto sums = std::make_shared<Array<int64_t>>(kChunkSize);
    auto decoded = std::make_shared<Array<int64_t>>(kChunkSize);
    auto encoded = std::make_shared<Array<uint8_t>>(9 * kChunkSize);
    Random random(4);
    for (int64_t& sum : *sums) sum = random.chance(0.5f) ? static_cast<int64_t>(random.bits()) >> 24 : 0;
    return {[=] {
                const int64_t num_bytes = kernels.encode_sums(sums->data(), kChunkSize, encoded->data());
                kernels.decode_sums(encoded->data(), num_bytes, decoded->data(), kChunkSize);
            },
            kChunkSize, [=] { print("encoded", *encoded), print("decoded", *decoded); }};
}

}  // namespace

void add_delta(Cases& cases) {
    cases["measure_magnitudes"] = measure;
    cases["select_largest"] = select;
    cases["quantize"] = quantize;
    cases["encode_positions"] = encode;
    cases["decode_sections"] = decode;
    cases["accumulate"] = accumulate;
    cases["encode_and_decode_sums"] = encode_and_decode_sums;
}

}  // namespace driver

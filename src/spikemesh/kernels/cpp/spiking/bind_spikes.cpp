// Delays and unpacks spikes that are packed into bits (see spikes.hpp for the layout). These operations touch few
// bytes, so they are not vectorized.
//
// A *plane* holds one bit of a neuron's spike count for all tokens. Most neurons have one plane, and neurons that can
// emit up to three spikes per token have two.
#include <algorithm>
#include <cstring>
#include <vector>

#include "../arrays.hpp"
#include "../bindings.hpp"
#include "spikes.hpp"

namespace spikemesh {
namespace {

uint64_t word_at(const uint8_t* bits, int64_t word, int64_t neuron, int64_t num_neurons) {
    uint64_t value;
    std::memcpy(&value, bits + word_offset(word, neuron, num_neurons), sizeof value);
    return value;
}

void set_word(uint8_t* bits, int64_t word, int64_t neuron, int64_t num_neurons, uint64_t value) {
    std::memcpy(bits + word_offset(word, neuron, num_neurons), &value, sizeof value);
}

template <class Array>
int check_planes(const Array& bits, int64_t num_neurons, int64_t num_tokens) {
    require(num_neurons >= 0 && num_tokens >= 0, "sizes must not be negative");
    const int planes = num_planes(static_cast<int64_t>(bits.size()), num_neurons, num_tokens);
    require(planes > 0, "the size of `bits` does not match the numbers of neurons and tokens");
    return planes;
}

// Delays one bit plane of one neuron by `delay` tokens and fills the start with zeros.
void delay_neuron(const uint8_t* bits, int64_t neuron, int64_t num_neurons, int64_t num_tokens, int64_t delay, uint8_t* out) {
    const int64_t word_delay = delay / 64, shift = delay % 64, words = num_words(num_tokens);
    const auto source_word = [&](int64_t word) { return word < 0 ? uint64_t{0} : word_at(bits, word, neuron, num_neurons); };
    for (int64_t word = 0; word < num_blocks(num_tokens) * kBlockWords; ++word) {
        uint64_t value = word < words ? source_word(word - word_delay) : 0;
        if (shift && word < words) value = value << shift | source_word(word - word_delay - 1) >> (64 - shift);
        if (word == words - 1 && num_tokens % 64) value &= (uint64_t{1} << num_tokens % 64) - 1;
        set_word(out, word, neuron, num_neurons, value);
    }
}

// Delays the spikes of neuron n by delays[n] tokens.
void delay_spikes(In<uint8_t> bits, In<int64_t> delays, int64_t num_tokens, Out<uint8_t> out) {
    const int64_t num_neurons = static_cast<int64_t>(delays.size());
    const int planes = check_planes(bits, num_neurons, num_tokens);
    require(out.size() == bits.size(), "expected `out` to have the size of `bits`");
    for (int64_t n = 0; n < num_neurons; ++n) require(delays.data()[n] >= 0, "delays must not be negative");
    run_without_gil([&] {
        for (int64_t n = 0; n < num_neurons * planes; ++n)
            delay_neuron(bits.data(), n, num_neurons * planes, num_tokens, delays.data()[n / planes], out.data());
    });
}

// Writes the spike counts of the tokens [first, first + count) to `out` [neurons, count].
void unpack_spikes(In<uint8_t> bits, int64_t num_neurons, int64_t num_tokens, int64_t first, Out<float> out) {
    const int planes = check_planes(bits, num_neurons, num_tokens);
    require(num_neurons == 0 || out.size() % static_cast<size_t>(num_neurons) == 0, "expected an array of shape [features, tokens]");
    const int64_t count = num_neurons == 0 ? 0 : static_cast<int64_t>(out.size()) / num_neurons;
    require(first >= 0 && first + count <= num_tokens, "the token range is out of bounds");
    run_without_gil([&] {
        for (int64_t n = 0; n < num_neurons; ++n)
            for (int64_t i = 0; i < count; ++i) {
                const int64_t token = first + i;
                const uint8_t* byte = bits.data() + word_offset(token / 64, n * planes, num_neurons * planes) + token % 64 / 8;
                int spikes = 0;
                for (int plane = 0; plane < planes; ++plane) spikes += (byte[plane * kBlockBytes] >> token % 8 & 1) << plane;
                out.data()[n * count + i] = static_cast<float>(spikes);
            }
    });
}

}  // namespace

void bind_spikes(nb::module_& m) {
    m.def("delay_spikes", &delay_spikes, nb::arg("bits"), nb::arg("delays"), nb::arg("num_tokens"), nb::arg("out"));
    m.def("unpack_spikes", &unpack_spikes, nb::arg("bits"), nb::arg("num_neurons"), nb::arg("num_tokens"),
          nb::arg("first"), nb::arg("out"));
}

}  // namespace spikemesh

// Computes a model's input currents, u[t] = sum over k of mix[k] * embedding[token[t - k]], and their gradients (see
// currents.hpp).
//
// The file is compiled once per instruction set, without fused multiply-add. Each product is thus rounded before it is
// added, which matches torch bit for bit.
#include "currents.hpp"

#include <cstring>

#include "../isa.hpp"

namespace spikemesh::ISA {
namespace {

// The struct Channels below holds one float for each of 16 channels, in kParts vectors.
constexpr int kVecSize = kRegisterBytes / 4, kParts = kChannels / kVecSize;
typedef float Floats __attribute__((vector_size(kRegisterBytes)));
struct Channels {
    Floats part[kParts]{};
};

// Copies one vector at a time, because copying the whole struct would make the compiler keep it in memory instead of in
// registers.
INLINE Channels load(const float* data) {
    Channels x;
    for (int p = 0; p < kParts; ++p) std::memcpy(&x.part[p], data + p * kVecSize, sizeof x.part[p]);
    return x;
}
INLINE void store(float* data, const Channels& x) {
    for (int p = 0; p < kParts; ++p) std::memcpy(data + p * kVecSize, &x.part[p], sizeof x.part[p]);
}
INLINE Channels operator+(Channels a, const Channels& b) {
    for (int p = 0; p < kParts; ++p) a.part[p] += b.part[p];
    return a;
}
INLINE Channels operator*(Channels a, const Channels& b) {
    for (int p = 0; p < kParts; ++p) a.part[p] *= b.part[p];
    return a;
}
INLINE Channels load_partial(const float* data, int64_t count) {
    if (count >= kChannels) return load(data);
    float padded[kChannels] = {};
    std::memcpy(padded, data, static_cast<size_t>(count) * sizeof(float));
    return load(padded);
}
INLINE void store_partial(float* data, const Channels& x, int64_t count) {
    if (count >= kChannels) return store(data, x);
    float padded[kChannels];
    store(padded, x);
    std::memcpy(data, padded, static_cast<size_t>(count) * sizeof(float));
}

constexpr int64_t kSquare = kChannels;  // tokens transposed at a time

// Transposes a 16 x 16 block.
INLINE void transpose(const float (*from)[kChannels], float (*to)[kChannels]) {
    for (int i = 0; i < kChannels; i += 4)
        for (int j = 0; j < kChannels; j += 4) {
            typedef float Floats4 __attribute__((vector_size(16)));
            typedef int32_t Indices __attribute__((vector_size(16)));
            Floats4 rows[4];
            for (int r = 0; r < 4; ++r) std::memcpy(&rows[r], &from[i + r][j], sizeof rows[r]);
            const Floats4 a = shuffle(rows[0], rows[1], Indices{0, 4, 1, 5}), b = shuffle(rows[2], rows[3], Indices{0, 4, 1, 5});
            const Floats4 c = shuffle(rows[0], rows[1], Indices{2, 6, 3, 7}), d = shuffle(rows[2], rows[3], Indices{2, 6, 3, 7});
            const Floats4 columns[] = {shuffle(a, b, Indices{0, 1, 4, 5}), shuffle(a, b, Indices{2, 3, 6, 7}),
                                       shuffle(c, d, Indices{0, 1, 4, 5}), shuffle(c, d, Indices{2, 3, 6, 7})};
            for (int r = 0; r < 4; ++r) std::memcpy(&to[j + r][i], &columns[r], sizeof columns[r]);
        }
}

// Accessors for up to 16 consecutive channels. k counts tokens back in time, and v is a token id. `entry` addresses a
// scratch table with one entry per (k, v).
struct ChannelGroup {
    const Currents& currents;
    int64_t channel, count;
    ChannelGroup(const Currents& currents, int64_t channel)
        : currents(currents), channel(channel),
                 count(currents.num_channels - channel < kChannels ? currents.num_channels - channel : kChannels) {}
    Channels embedding(int64_t v) const { return load_partial(currents.embedding + v * currents.num_channels + channel, count); }
    Channels mix(int64_t k) const { return load_partial(currents.mix + k * currents.num_channels + channel, count); }
    float* entry(float* tables, int64_t k, int64_t v) const { return tables + (k * (currents.num_values + 1) + v) * kChannels; }
    // Returns the token k steps before `token` in the same sequence.
    int32_t delayed_token(int64_t token, int64_t k) const {
        return currents.history[token + (currents.num_delays - 1 - k) * currents.batch_size];
    }
};

}  // namespace

void currents_forward(const Currents& currents, int64_t channel, float* u, float* tables) {
    const ChannelGroup group(currents, channel);
    for (int64_t k = 0; k < currents.num_delays; ++k) {
        const Channels mix = group.mix(k);
        for (int64_t v = 0; v < currents.num_values; ++v) store(group.entry(tables, k, v), mix * group.embedding(v));
        store(group.entry(tables, k, currents.num_values), Channels{});
    }
    float square[kSquare][kChannels] = {}, transposed[kChannels][kSquare];
    for (int64_t token = 0; token < currents.num_tokens; token += kSquare) {
        const int64_t num_left = currents.num_tokens - token, num_used = num_left < kSquare ? num_left : kSquare;
        for (int64_t i = 0; i < num_used; ++i) {
            Channels sum = load(group.entry(tables, 0, group.delayed_token(token + i, 0)));
            for (int64_t k = 1; k < currents.num_delays; ++k) sum = sum + load(group.entry(tables, k, group.delayed_token(token + i, k)));
            store(square[i], sum);
        }
        transpose(square, transposed);
        for (int64_t c = 0; c < group.count; ++c) store_partial(u + (channel + c) * currents.num_tokens + token, load(transposed[c]), num_used);
    }
}

void currents_backward(const Currents& currents, int64_t channel, const float* grad_u, float* grad_embedding,
                       float* grad_mix, float* tables) {
    const ChannelGroup group(currents, channel);
    std::memset(tables, 0, static_cast<size_t>(table_size(currents)) * sizeof(float));
    float square[kSquare][kChannels], transposed[kChannels][kSquare] = {};
    for (int64_t token = 0; token < currents.num_tokens; token += kSquare) {
        const int64_t num_left = currents.num_tokens - token, num_used = num_left < kSquare ? num_left : kSquare;
        for (int64_t c = 0; c < group.count; ++c)
            store(transposed[c], load_partial(grad_u + (channel + c) * currents.num_tokens + token, num_used));
        transpose(transposed, square);
        for (int64_t k = 0; k < currents.num_delays; ++k)
            for (int64_t i = 0; i < num_used; ++i) {
                float* sum = group.entry(tables, k, group.delayed_token(token + i, k));
                store(sum, load(sum) + load(square[i]));
            }
    }
    for (int64_t k = 0; k < currents.num_delays; ++k) {
        Channels sum{};
        for (int64_t v = 0; v < currents.num_values; ++v) sum = sum + load(group.entry(tables, k, v)) * group.embedding(v);
        store_partial(grad_mix + k * currents.num_channels + channel, sum, group.count);
    }
    for (int64_t v = 0; v < currents.num_values; ++v) {
        Channels sum{};
        for (int64_t k = 0; k < currents.num_delays; ++k) sum = sum + load(group.entry(tables, k, v)) * group.mix(k);
        store_partial(grad_embedding + v * currents.num_channels + channel, sum, group.count);
    }
}

}  // namespace spikemesh::ISA

// Generates the random shuffles and weights of a new model with Philox4x32-10 (see rng.hpp). The file is compiled
// without fused multiply-add, so every operation is rounded as written and all machines get the same values.
#include "rng.hpp"

#include <cmath>

namespace spikemesh {

// The last word of the counter: the letters "init".
constexpr uint32_t kPurpose = 0x696E6974;

Block philox(const RandomStream& stream, uint32_t index) {
    Block block{{index, stream.row, stream.tensor, kPurpose}};
    uint32_t* word = block.word;
    uint32_t key0 = static_cast<uint32_t>(stream.seed), key1 = static_cast<uint32_t>(stream.seed >> 32);
    for (int round = 0; round < 10; ++round) {
        const uint64_t product0 = uint64_t{0xD2511F53} * word[0], product1 = uint64_t{0xCD9E8D57} * word[2];
        const uint32_t high0 = static_cast<uint32_t>(product0 >> 32), high1 = static_cast<uint32_t>(product1 >> 32);
        block = {{high1 ^ word[1] ^ key0, static_cast<uint32_t>(product1), high0 ^ word[3] ^ key1,
                  static_cast<uint32_t>(product0)}};
        key0 += 0x9E3779B9, key1 += 0xBB67AE85;
    }
    return block;
}

// Returns ln(x) for 0 < x < 1, accurate to 1e-11. Unlike std::log, it gives the same bits on every platform. It splits
// x into m * 2^exponent, and sums the power series of ln(m) = 2 artanh((m - 1) / (m + 1)).
static double portable_log(double x) {
    int exponent;
    double m = std::frexp(x, &exponent);
    if (m < 0.70710678118654752440) m = m * 2.0, exponent -= 1;
    const double s = (m - 1.0) / (m + 1.0), r = s * s;
    double series = 1.0 / 13.0;
    series = series * r + 1.0 / 11.0;
    series = series * r + 1.0 / 9.0;
    series = series * r + 1.0 / 7.0;
    series = series * r + 1.0 / 5.0;
    series = series * r + 1.0 / 3.0;
    series = series * r + 1.0;
    return 2.0 * s * series + exponent * 0.69314718055994530942;
}

// Returns the inverse normal CDF at (word + 1/2) / 2^32, using algorithm AS 241, PPND7 (Wichura 1988).
static double inverse_normal_cdf(uint32_t word) {
    const double p = (word + 0.5) * 0x1p-32, q = p - 0.5;
    if (std::fabs(q) <= 0.425) {
        const double r = 0.180625 - q * q;
        const double numerator = ((5.9109374720e1 * r + 1.5929113202e2) * r + 5.0434271938e1) * r + 3.3871327179;
        const double denominator = ((6.7187563600e1 * r + 7.8757757664e1) * r + 1.7895169469e1) * r + 1.0;
        return q * numerator / denominator;
    }
    const double r = std::sqrt(-portable_log(q < 0.0 ? p : 1.0 - p)) - 1.6;
    const double numerator = ((1.7023821103e-1 * r + 1.3067284816) * r + 2.7568153900) * r + 1.4234372777;
    const double denominator = (1.2021132975e-1 * r + 7.3700164250e-1) * r + 1.0;
    const double z = numerator / denominator;
    return q < 0.0 ? -z : z;
}

void sample_normals(const RandomStream& stream, int64_t count, double std, float* values) {
    Block block{};
    for (int64_t i = 0; i < count; ++i) {
        if (i % 4 == 0) block = philox(stream, static_cast<uint32_t>(i / 4));
        values[i] = static_cast<float>(inverse_normal_cdf(block.word[i % 4]) * std);
    }
}

}  // namespace spikemesh

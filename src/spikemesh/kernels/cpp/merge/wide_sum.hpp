// A big integer that sums products of doubles and integers exactly, and rounds only once, at the end. The checkpoint
// merge (exact.cpp) uses it for the weighted sums that doubles cannot hold.
#pragma once
#include <cmath>
#include <cstdint>

namespace spikemesh {

// to_odd rounds an inexact value to the neighbor whose last bit is 1, so that it can safely be rounded again later.
enum class Rounding { nearest_even, to_odd };

// A finite double, decomposed into its 53-bit significand and the exponent of its last bit.
struct Significand {
    uint64_t bits = 0;
    int exponent = 0;
    bool negative = false;

    explicit Significand(double x) {
        const double fraction = std::frexp(std::fabs(x), &exponent);
        bits = static_cast<uint64_t>(std::ldexp(fraction, 53));
        exponent -= 53;
        negative = x < 0.0;
    }
};

// A two's complement big integer times 2^scale. Its 64-bit words are called limbs and are stored lowest first.
class WideSum {
public:
    // All terms must be multiples of 2^low, and their magnitudes must add up to less than 2^high.
    WideSum(int low, int high) : size_(high > low ? (high - low) / 64 + 2 : 1), scale_(low) {
        for (int i = 0; i < size_; ++i) limbs_[i] = 0;
    }

    // Adds the integer in the first `count` `limbs`, times 2^exponent. Subtracts it instead if `negative`.
    void add(const uint64_t* limbs, int count, int exponent, bool negative) {
        const int limb = (exponent - scale_) / 64;
        const int bit = (exponent - scale_) % 64;
        // In two's complement, subtracting means adding the flipped bits and 1. `part` is the addend, shifted into
        // place.
        uint64_t carry = negative;
        uint64_t previous_word = 0;
        const uint64_t flip = negative ? ~uint64_t{0} : 0;
        for (int i = limb; i < size_; ++i) {
            const uint64_t word = i - limb < count ? limbs[i - limb] : 0;
            const uint64_t part = bit ? (word << bit) | (previous_word >> (64 - bit)) : word;
            previous_word = word;
            const unsigned __int128 sum = static_cast<unsigned __int128>(limbs_[i]) + (part ^ flip) + carry;
            limbs_[i] = static_cast<uint64_t>(sum);
            carry = static_cast<uint64_t>(sum >> 64);
        }
    }

    int sign() const {
        if (static_cast<int64_t>(limbs_[size_ - 1]) < 0) return -1;
        for (int i = 0; i < size_; ++i)
            if (limbs_[i] != 0) return 1;
        return 0;
    }

    // Returns the sum divided by `divisor` (1 to 2^62), rounded once.
    double divided_by(uint64_t divisor, Rounding rounding) const {
        const int sign = this->sign();
        if (sign == 0) return 0.0;
        uint64_t quotient[kLimbs + 2] = {0, 0};  // the two extra limbs hold fraction bits
        for (int i = 0; i < size_; ++i) quotient[i + 2] = limbs_[i];
        const int size = size_ + 2;
        if (sign < 0) negate(quotient + 2, size_);
        unsigned __int128 remainder = 0;
        for (int i = size - 1; i >= 0; --i) {
            const unsigned __int128 part = (remainder << 64) | quotient[i];
            quotient[i] = static_cast<uint64_t>(part / divisor);
            remainder = part % divisor;
        }
        return sign * round_to_double(quotient, size, scale_ - 128, remainder != 0, rounding);
    }

private:
    // Enough for 2^31 products of a 31-bit integer and a double of any magnitude.
    static constexpr int kLimbs = 38;
    uint64_t limbs_[kLimbs];
    int size_;
    int scale_;

    static void negate(uint64_t* limbs, int size) {
        uint64_t carry = 1;
        for (int i = 0; i < size; ++i) {
            limbs[i] = ~limbs[i] + carry;
            carry = carry && limbs[i] == 0;
        }
    }

    // Rounds the positive integer in the first `size` `limbs`, times 2^scale, to a double. `has_remainder` means that
    // the true value is slightly larger, by less than 2^scale.
    static double round_to_double(const uint64_t* limbs, int size, int scale, bool has_remainder, Rounding rounding) {
        int top = size - 1;
        while (limbs[top] == 0) --top;
        const int length = top * 64 + 64 - __builtin_clzll(limbs[top]);
        int num_dropped = length - 53;                                 // bits below the significand
        if (scale + num_dropped < -1074) num_dropped = -1074 - scale;  // subnormals have fewer significand bits
        uint64_t significand = bits_at(limbs, size, num_dropped);
        // `half` is the highest dropped bit, and `sticky` says whether anything below it is nonzero.
        bool half = false;
        bool sticky = has_remainder;
        if (num_dropped > 0) {
            half = bit_at(limbs, size, num_dropped - 1);
            for (int i = 0; i < (num_dropped - 1) / 64 && i < size; ++i) sticky |= limbs[i] != 0;
            if ((num_dropped - 1) / 64 < size)
                sticky |= (limbs[(num_dropped - 1) / 64] & ((uint64_t{1} << ((num_dropped - 1) % 64)) - 1)) != 0;
        }
        if (rounding == Rounding::to_odd)
            significand |= half || sticky;
        else
            significand += half && (sticky || (significand & 1));
        return std::ldexp(static_cast<double>(significand), scale + num_dropped);
    }

    static bool bit_at(const uint64_t* limbs, int size, int at) {
        return at / 64 < size && ((limbs[at / 64] >> (at % 64)) & 1);
    }

    // Returns the 53 bits that start at bit `from`.
    static uint64_t bits_at(const uint64_t* limbs, int size, int from) {
        const int limb = from / 64;
        const int bit = from % 64;
        if (limb >= size) return 0;
        uint64_t bits = limbs[limb] >> bit;
        if (bit && limb + 1 < size) bits |= limbs[limb + 1] << (64 - bit);
        return bits & ((uint64_t{1} << 53) - 1);
    }
};

}  // namespace spikemesh

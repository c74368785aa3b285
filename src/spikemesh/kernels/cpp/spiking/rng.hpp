// Random numbers for a new model's sparsity masks and weights, from the generator Philox4x32-10 (Salmon et al. 2011).
//
// Each row of each tensor has its own stream. `tensor` is a hash of the tensor's name, and `purpose` is a constant that
// gives masks and weights separate streams. A number depends only on the seed, its stream and its index, not on the
// call order. It does not depend on the machine either, because the code uses only integer operations and correctly
// rounded IEEE 754 double operations, in a fixed order.
#pragma once
#include <cstdint>

namespace spikemesh {

struct RandomStream {
    uint64_t seed;                  // the Philox key
    uint32_t tensor, row, purpose;  // three words of the counter; the lowest word is the block index
};

struct Block {
    uint32_t word[4];
};

Block philox(const RandomStream& stream, uint32_t index);

// Samples `fan_in` distinct columns uniformly (with a bias below 2^-46), and writes them in ascending order. `taken` is
// a scratch bitmap of ceil(num_columns / 64) words, which must be zero on entry and is zero on return.
void sample_columns(const RandomStream& stream, int64_t num_columns, int64_t fan_in, uint64_t* taken, int32_t* columns);

// Samples `count` normal values with mean zero and standard deviation `std`.
void sample_normals(const RandomStream& stream, int64_t count, double std, float* values);

}  // namespace spikemesh

// Random numbers for a new model's shuffles and weights, from the generator Philox4x32-10 (Salmon et al. 2011).
//
// Each row of each tensor has its own stream. `tensor` is a hash of the tensor's name. A number depends only on the
// seed, its stream and its index, not on the call order. It does not depend on the machine either, because the code
// uses only integer operations and correctly rounded IEEE 754 double operations, in a fixed order.
#pragma once
#include <cstdint>

namespace spikemesh {

struct RandomStream {
    uint64_t seed;         // the Philox key
    uint32_t tensor, row;  // two words of the counter; the lowest word is the block index
};

struct Block {
    uint32_t word[4];
};

Block philox(const RandomStream& stream, uint32_t index);

// Samples `count` normal values with mean zero and standard deviation `std`.
void sample_normals(const RandomStream& stream, int64_t count, double std, float* values);

}  // namespace spikemesh

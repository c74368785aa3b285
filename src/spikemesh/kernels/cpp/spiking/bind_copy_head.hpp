// Validates the copy head parameters passed from Python. The training and event bindings both use it.
#pragma once
#include "../arrays.hpp"
#include "copy_head.hpp"

namespace spikemesh {

CopyHead make_copy_head(const In<float>& weight, const In<float>& decay, float prior, float gain);

}  // namespace spikemesh

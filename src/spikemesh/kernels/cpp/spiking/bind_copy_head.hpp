// Validates the parameters of the copy head (see copy_head.hpp) that Python passes in. The bindings for training
// (bind_copy_head.cpp) and for inference (bind_events.cpp) share this function.
#pragma once
#include "../arrays.hpp"
#include "copy_head.hpp"

namespace spikemesh {

CopyHead make_copy_head(const In<float>& weight, const In<float>& decay, float prior, float gain);

}  // namespace spikemesh

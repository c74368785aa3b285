// Entry point of the event-driven step (see events.hpp). It is compiled once per instruction set, without
// floating-point contraction, so multiply-adds are fused only where the code says so.
#include "event_pull.hpp"
#include "event_push.hpp"

namespace spikemesh::ISA {
namespace {

template <WeightDType dtype>
INLINE void step(const EventNetwork& net, const EventState& state) {
    if (net.pull)
        step_pull<dtype>(net, state);
    else
        step_push<dtype>(net, state);
}

}  // namespace

void step_events(const EventNetwork& network, const EventState& state) {
    switch (network.weights) {
        case WeightDType::Float: return step<WeightDType::Float>(network, state);
        case WeightDType::Int8: return step<WeightDType::Int8>(network, state);
        case WeightDType::Int4: return step<WeightDType::Int4>(network, state);
    }
}

}  // namespace spikemesh::ISA

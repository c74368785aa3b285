// Entry point of event-driven inference, which advances a spiking network by one token (see events.hpp). It selects
// push mode (one sequence) or pull mode (32 sequences), and the weight dtype.
//
// The file is compiled once per instruction set. The compiler may not fuse multiply-adds on its own, so all instruction
// sets give bit-identical results.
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

"""Time the forward and backward pass of leaky integrate-and-fire neurons. The argument selects the library.

Currents are float32 [T, B, N] with T = 8 steps, batch B = 4,096 and N = 512 neurons, and everything runs on one thread.
A random gradient is backpropagated to the currents, and in spikemesh also to each neuron's decay and threshold. Neurons
reset to zero and use the arctangent surrogate gradient, except in norse, which lacks it and uses SuperSpike. Each
library is called as in its documentation, with a Python loop over time if it has none of its own.
"""

from __future__ import annotations

import sys
from collections.abc import Callable

import torch
from torch import Tensor

from benchmarks.kernels.workers.protocol import serve_steps

STEPS = 8
BATCH = 4096
NEURONS = 512
BETA = 0.5

Population = Callable[[Tensor], Tensor]
"""Maps currents [T, B, N] to spikes [T, B, N], starting from zero potential."""


def make_spikemesh() -> Population:
    from spikemesh.models.spiking.layers import LIF

    neurons = LIF(NEURONS, beta=BETA, surrogate_slope=2.0)
    return lambda x: neurons(x)[0]


def make_spikemesh_torch() -> Population:
    """Return our neurons as a loop in torch, which is how they run on a GPU without Triton."""
    from spikemesh.models.spiking.layers import compiled

    compiled.KERNEL_DEVICES = ()
    return make_spikemesh()


def make_spikingjelly() -> Population:
    from spikingjelly.activation_based import functional, neuron, surrogate

    neurons = neuron.LIFNode(
        tau=1 / (1 - BETA),
        decay_input=False,
        v_threshold=1.0,
        v_reset=0.0,
        surrogate_function=surrogate.ATan(),
        detach_reset=True,
        step_mode="m",
    )

    def run(x: Tensor) -> Tensor:
        functional.reset_net(neurons)
        return neurons(x)

    return run


def make_snntorch() -> Population:
    import snntorch
    from snntorch import surrogate

    neurons = snntorch.Leaky(beta=BETA, threshold=1.0, spike_grad=surrogate.atan(), reset_mechanism="zero")

    def run(x: Tensor) -> Tensor:
        potential = neurons.init_leaky()
        spikes = []
        for current in x.unbind():
            fired, potential = neurons(current, potential)
            spikes.append(fired)
        return torch.stack(spikes)

    return run


def make_norse() -> Population:
    from norse.torch.functional.lif_box import LIFBoxFeedForwardState, LIFBoxParameters, lif_box_feed_forward_step

    # dv = dt * tau_mem_inv * (v_leak - v + x), so a threshold of 1 - BETA gives the same spikes.
    threshold = torch.tensor(1 - BETA)
    parameters = LIFBoxParameters(tau_mem_inv=1000 * threshold, v_th=threshold, method="super")

    def run(x: Tensor) -> Tensor:
        state = LIFBoxFeedForwardState(v=torch.zeros(BATCH, NEURONS))
        spikes = []
        for current in x.unbind():
            fired, state = lif_box_feed_forward_step(current, state, parameters, dt=0.001)
            spikes.append(fired)
        return torch.stack(spikes)

    return run


POPULATIONS = {
    "spikemesh": make_spikemesh,
    "spikemesh_torch": make_spikemesh_torch,
    "spikingjelly": make_spikingjelly,
    "snntorch": make_snntorch,
    "norse": make_norse,
}


def main() -> None:
    torch.set_num_threads(1)
    run = POPULATIONS[sys.argv[1]]()
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(STEPS, BATCH, NEURONS, generator=generator).mul_(0.7).requires_grad_()
    grad_spikes = torch.randn(STEPS, BATCH, NEURONS, generator=generator)

    rate = float(run(x).detach().mean())

    def step() -> dict[str, float]:
        x.grad = None
        run(x).backward(grad_spikes)
        return {"rate": rate}

    serve_steps(step)


if __name__ == "__main__":
    main()

"""Time a training step (forward, backward and AdamW) of one layer with 93% zeros, on one thread.

The layer has 512 inputs and 2,048 neurons, and reads 4,096 tokens of spikes at a rate of 0.2. A random gradient is
backpropagated to the input and the weights. The argument selects the variant:

    masked    dense weights multiplied with a mask in torch
    sparse    our sparse layer, with activations in the memory layout that neighboring layers use
    relayout  our sparse layer, with a conversion of the memory layout on both sides
"""

from __future__ import annotations

import sys

import numpy as np
import torch

from benchmarks.kernels.workers.protocol import serve_steps
from spikemesh.snn import MaskedLinear, SparseLinear, make_balanced_mask

INPUTS, NEURONS, DENSITY = 512, 2048, 0.07
LENGTH, BATCH = 512, 8


def main() -> None:
    torch.set_num_threads(1)
    variant = sys.argv[1]
    rng = np.random.default_rng(0)
    mask = make_balanced_mask(NEURONS, INPUTS, round(DENSITY * INPUTS))
    layer = MaskedLinear(mask) if variant == "masked" else SparseLinear(mask)
    with torch.no_grad():
        layer.weight.copy_(layer.from_synapses(torch.from_numpy(rng.standard_normal(int(mask.sum()), np.float32))))
    spikes = torch.from_numpy((rng.random((LENGTH, BATCH, INPUTS)) < 0.2).astype(np.float32))
    grad = torch.from_numpy(rng.standard_normal((LENGTH, BATCH, NEURONS), np.float32))
    if variant == "sparse":
        spikes, grad = (values.permute(2, 0, 1).contiguous().permute(1, 2, 0) for values in (spikes, grad))
    spikes.requires_grad_()
    optimizer = torch.optim.AdamW(layer.parameters(), lr=1e-3, fused=True)

    def step() -> None:
        spikes.grad = None
        optimizer.zero_grad(set_to_none=True)
        currents = layer(spikes)
        (currents.contiguous() if variant == "relayout" else currents).backward(grad)
        optimizer.step()

    serve_steps(step, {})


if __name__ == "__main__":
    main()

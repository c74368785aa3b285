"""Time the neuron, delta and merge kernels in isolation, on one thread.

Each result is the mean duration of several calls.

Shapes: L time steps, B batch, N neurons.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import numpy as np

from benchmarks.kernels.workers.protocol import serve_steps
from spikemesh.kernels import ALL_DTYPES, Method, combine, lif_backward, lif_forward
from spikemesh.swarm.codec import TOP_K, QuantizedDelta, encode_delta, quantize, read_delta
from spikemesh.swarm.crdt import Accumulator
from testbed.deltas import select_top_k

LENGTH = 128
BATCH = 8
NEURONS = 1024
DENSITY = 0.07
COORDINATES = 1 << 18
TOPK_FRACTION = 0.25
FIXED_POINT_EXPONENT = -26
CALLS = 5

Kernels = dict[str, Callable[[], object]]


def prepare_neurons(rng: np.random.Generator) -> Kernels:
    """Prepare the forward and backward kernels of LIF neurons, on contiguous arrays [L, B, N]."""
    x = rng.standard_normal((LENGTH, BATCH, NEURONS), np.float32)
    grad_y = rng.standard_normal(x.shape, np.float32)
    y = np.empty_like(x)
    v0 = np.zeros((BATCH, NEURONS), np.float32)
    v = np.empty_like(v0)
    beta = np.full(NEURONS, 0.5, np.float32)
    threshold = np.ones(NEURONS, np.float32)
    grads = {
        "grad_x": np.empty_like(x),
        "grad_v0": np.empty_like(v0),
        "grad_leak": np.empty_like(beta),
        "grad_threshold": np.empty_like(threshold),
    }
    return {
        "lif_forward": lambda: lif_forward(x, v0, beta, threshold, y=y, v=v),
        "lif_backward": lambda: lif_backward(x, v0, beta, threshold, 2.0, grad_y, None, **grads),
    }


def prepare_deltas(rng: np.random.Generator) -> Kernels:
    """Prepare the kernels that encode a delta, and the one that decodes and accumulates it."""
    values = (rng.laplace(size=COORDINATES) * 1e-3).astype(np.float32)
    indices = select_top_k(values, TOPK_FRACTION)
    selected = values[indices]
    delta = QuantizedDelta.from_values(selected, indices, COORDINATES, TOP_K, FIXED_POINT_EXPONENT)
    data = encode_delta(delta)
    accumulator = Accumulator.zero(COORDINATES)
    return {
        "select": lambda: select_top_k(values, TOPK_FRACTION),
        "quantize": lambda: quantize(selected, delta.num_sent, TOP_K, FIXED_POINT_EXPONENT),
        "encode": lambda: encode_delta(delta),
        "accumulate": lambda: accumulator.accumulate([(read_delta(data, num_coordinates=COORDINATES), 1024)]),
    }


def prepare_merge(rng: np.random.Generator) -> Kernels:
    """Prepare the merge of two float32 tensors with 93% zeros."""
    inputs = [(rng.standard_normal(COORDINATES, np.float32) * (rng.random(COORDINATES) < DENSITY)) for _ in range(2)]
    parts = [tensor.view(np.uint8) for tensor in inputs]
    out = np.empty(4 * COORDINATES, np.uint8)
    dtype = ALL_DTYPES["F32"]
    return {
        "combine": lambda: combine(Method.ACTIVE_MEAN, parts, dtype=dtype, out=out, out_dtype=dtype, weights=[1, 1])
    }


SHAPES = {
    **dict.fromkeys(("lif_forward", "lif_backward"), f"{LENGTH} x {BATCH} x {NEURONS:,}"),
    **dict.fromkeys(
        ("select", "quantize", "encode", "accumulate"),
        f"a delta of {COORDINATES:,} parameters, top {TOPK_FRACTION:.0%}",
    ),
    "combine": f"two tensors of {COORDINATES:,} float32 values, {DENSITY:.0%} nonzero",
}


def time_call(kernel: Callable[[], object]) -> float:
    start = time.process_time()
    for _ in range(CALLS):
        kernel()
    return (time.process_time() - start) / CALLS


def main() -> None:
    rng = np.random.default_rng(0)
    factories = (prepare_neurons, prepare_deltas, prepare_merge)
    kernels: Kernels = {name: kernel for factory in factories for name, kernel in factory(rng).items()}
    serve_steps(lambda: {"kernels": {name: time_call(kernel) for name, kernel in kernels.items()}, "shapes": SHAPES})


if __name__ == "__main__":
    main()

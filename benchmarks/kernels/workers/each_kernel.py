"""Time each kernel in isolation, on one thread and at the shapes of a small `classic` model.

Each result is the mean duration of several calls. Inputs spike at a rate of 0.15, as in a trained model.

Shapes: L time steps, B batch, N neurons.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import numpy as np

from benchmarks.kernels.workers.protocol import serve_steps
from spikemesh.codec import TOP_K, QuantizedDelta, encode_delta, quantize, read_delta, select_top_k
from spikemesh.crdt import Accumulator
from spikemesh.inference import EventEngine
from spikemesh.kernels import (
    ALL_DTYPES,
    Method,
    SparsityPattern,
    combine,
    currents_backward,
    currents_forward,
    lif_backward,
    lif_forward,
    num_bit_bytes,
)
from spikemesh.models import ClassicConfig
from spikemesh.snn import make_balanced_mask

OUTPUTS, INPUTS, DENSITY, TOKENS, RATE = 1024, 512, 0.07, 1024, 0.15
LENGTH, BATCH = 128, 8
CHANNELS, DELAYS, VOCAB_SIZE = 512, ClassicConfig().conv_size, 256
COORDINATES, TOPK_FRACTION, FIXED_POINT_EXPONENT = 1 << 18, 0.25, -26
CALLS = 5

Kernels = dict[str, Callable[[], object]]


def prepare_products(rng: np.random.Generator) -> Kernels:
    pattern = SparsityPattern.from_mask(make_balanced_mask(OUTPUTS, INPUTS, round(DENSITY * INPUTS)))
    values = rng.standard_normal(pattern.num_synapses, np.float32)
    x = (rng.random((INPUTS, TOKENS)) < RATE).astype(np.float32)
    bits = pattern.empty_bits(TOKENS)
    pattern.pack(x, bits)
    y, grad_y = np.empty((OUTPUTS, TOKENS), np.float32), rng.standard_normal((OUTPUTS, TOKENS), np.float32)
    grad_x, grad_values = np.empty_like(x), np.empty_like(values)
    return {
        "product": lambda: pattern.multiply_spikes(values, bits, y),
        "transposed": lambda: pattern.multiply_transposed(values, grad_y, grad_x),
        "gradient": lambda: pattern.correlate_spikes(grad_y, bits, grad_values),
    }


def prepare_neurons(rng: np.random.Generator) -> Kernels:
    """Prepare the LIF kernels as in training: arrays [L, B, N] stored as [N, L, B], and bit-packed spikes."""
    shape = (OUTPUTS, LENGTH, BATCH)
    x, grad_y = (rng.standard_normal(shape, np.float32).transpose(1, 2, 0) for _ in range(2))
    grad_x = np.empty(shape, np.float32).transpose(1, 2, 0)
    v0, v, grad_v0 = (np.zeros((OUTPUTS, BATCH), np.float32).T for _ in range(3))
    beta, threshold = np.full(OUTPUTS, 0.5, np.float32), np.ones(OUTPUTS, np.float32)
    bits = np.empty(num_bit_bytes(OUTPUTS, LENGTH * BATCH), np.uint8)
    grads = {"grad_x": grad_x, "grad_v0": grad_v0, "grad_leak": beta.copy(), "grad_threshold": threshold.copy()}
    return {
        "lif_forward": lambda: lif_forward(x, v0, beta, threshold, bits=bits, v=v),
        "lif_backward": lambda: lif_backward(x, v0, beta, threshold, 2.0, grad_y, None, **grads),
    }


def prepare_currents(rng: np.random.Generator) -> Kernels:
    history = rng.integers(0, VOCAB_SIZE, (DELAYS - 1 + LENGTH, BATCH))
    embedding, mix = (rng.standard_normal((rows, CHANNELS), np.float32) for rows in (VOCAB_SIZE, DELAYS))
    u, grad_u = (
        np.empty((CHANNELS, LENGTH, BATCH), np.float32),
        rng.standard_normal((CHANNELS, LENGTH, BATCH), np.float32),
    )
    grads = {"grad_embedding": np.empty_like(embedding), "grad_mix": np.empty_like(mix)}
    return {
        "currents_forward": lambda: currents_forward(history, embedding, mix, u=u),
        "currents_backward": lambda: currents_backward(history, embedding, mix, grad_u, **grads),
    }


def prepare_engine(rng: np.random.Generator) -> Kernels:
    """Prepare one step of the event engine on the default `classic` model."""
    config = ClassicConfig()
    tensors = {name: rng.standard_normal(shape, np.float32) for name, shape in config.graph.tensor_shapes.items()}
    for name, array in tensors.items():
        if name.endswith(".weight"):
            array *= rng.random(array.shape) < DENSITY
    session, token = EventEngine(config, tensors).new_session(1), np.array([97])
    return {"token": lambda: session.step(token)}


def prepare_deltas(rng: np.random.Generator) -> Kernels:
    """Prepare the kernels that encode a delta, and the one that decodes and accumulates it."""
    values = (rng.laplace(size=COORDINATES) * 1e-3).astype(np.float32)
    indices = select_top_k(values, TOPK_FRACTION)
    selected = values[indices]
    delta = QuantizedDelta.from_values(selected, indices, COORDINATES, TOP_K, FIXED_POINT_EXPONENT)
    data, accumulator = encode_delta(delta), Accumulator.zero(COORDINATES)
    return {
        "select": lambda: select_top_k(values, TOPK_FRACTION),
        "quantize": lambda: quantize(selected, delta.num_sent, TOP_K, FIXED_POINT_EXPONENT),
        "encode": lambda: encode_delta(delta),
        "accumulate": lambda: accumulator.accumulate([(read_delta(data, num_coordinates=COORDINATES), 1024)]),
    }


def prepare_merge(rng: np.random.Generator) -> Kernels:
    """Prepare the merge of two float32 tensors with 93% zeros."""
    inputs = [(rng.standard_normal(COORDINATES, np.float32) * (rng.random(COORDINATES) < DENSITY)) for _ in range(2)]
    parts, out, dtype = (
        [tensor.view(np.uint8) for tensor in inputs],
        np.empty(4 * COORDINATES, np.uint8),
        ALL_DTYPES["F32"],
    )
    return {
        "combine": lambda: combine(Method.ACTIVE_MEAN, parts, dtype=dtype, out=out, out_dtype=dtype, weights=[1, 1])
    }


SHAPES = {
    **dict.fromkeys(("product", "transposed", "gradient"), f"{OUTPUTS:,} x {INPUTS}, {DENSITY:.0%}, {TOKENS:,} tokens"),
    **dict.fromkeys(("lif_forward", "lif_backward"), f"{LENGTH} x {BATCH} x {OUTPUTS:,}"),
    **dict.fromkeys(("currents_forward", "currents_backward"), f"{LENGTH} x {BATCH} x {CHANNELS}, {DELAYS} delays"),
    "token": "one token of the default classic model",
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
    factories = (prepare_products, prepare_neurons, prepare_currents, prepare_engine, prepare_deltas, prepare_merge)
    kernels: Kernels = {name: kernel for factory in factories for name, kernel in factory(rng).items()}
    serve_steps(
        lambda: {"kernels": {name: time_call(kernel) for name, kernel in kernels.items()}, "shapes": SHAPES}, {}
    )


if __name__ == "__main__":
    main()

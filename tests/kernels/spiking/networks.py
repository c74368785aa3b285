"""Generate random networks for the event kernels and run them on any implementation."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt
from hypothesis import strategies as st

from spikemesh.kernels import native
from spikemesh.kernels.spiking.event_network import (
    NUM_LANES,
    NUM_READOUTS,
    TO_READOUT,
    TO_STREAM,
    EventCopyHead,
    EventMatrix,
    EventNetwork,
    EventNgrams,
    EventPopulation,
    SparseRows,
    build_event_network,
)
from spikemesh.kernels.spiking.events import EventState
from spikemesh.kernels.spiking.events_reference import EventRunner as ReferenceRunner
from spikemesh.kernels.spiking.fast_weights import HEAD_DIM, HEAD_INPUTS
from spikemesh.kernels.spiking.ngrams import LINE, WORD
from spikemesh.kernels.spiking.quantization import QuantizedTensor, WeightDType, quantize_blocks, quantize_rows
from tests.kernels.implementations import using


@dataclass(frozen=True)
class NetworkSpec:
    """The parameters of a random network. Everything else is derived from `seed`."""

    seed: int
    width: int
    sizes: tuple[int | None, ...]
    """Size of each population. None means that it reads the residual stream, as the first one always does."""
    num_input_delays: int
    num_axon_delays: int
    density: float
    dtype: WeightDType
    bursting: float = 0.5
    """Probability that a population bursts."""
    decay: float = 0.98
    """Decay of the copy head per token of distance."""
    num_groups: int = 0
    """The most groups that a block-sparse projection can have, or 0 for lists of synapses."""


specs = st.builds(
    NetworkSpec,
    seed=st.integers(0, 1 << 32),
    width=st.integers(1, 40),
    sizes=st.lists(st.sampled_from([None, 1, 2, 15, 32, 63, 64, 65, 96, 130]), min_size=0, max_size=5).map(
        lambda s: (None, *s)
    ),
    num_input_delays=st.integers(1, 4),
    num_axon_delays=st.integers(1, 5),
    density=st.sampled_from([0.0, 0.05, 0.3, 1.0]),
    dtype=st.sampled_from(WeightDType),
    bursting=st.sampled_from([0.0, 0.5, 1.0]),
    decay=st.sampled_from([0.0, 1e-12, 0.5, 0.98, 1.0]),
)
block_specs = st.builds(
    lambda spec, groups, width: replace(
        spec, num_groups=groups, width=width * groups, sizes=tuple(size and size * groups for size in spec.sizes)
    ),
    specs,
    st.sampled_from([1, 2, 4, 16]),
    st.integers(1, 150),
)


def make_network(spec: NetworkSpec, *, pull: bool = False) -> EventNetwork:
    """Build a network with random connectivity, in which each projection reads a random set of earlier populations."""
    rng = np.random.default_rng(spec.seed)

    def floats(*size: int, scale: float = 1.0) -> npt.NDArray[np.float32]:
        return (rng.standard_normal(size) * scale).astype(np.float32)

    populations: list[EventPopulation] = []
    matrices: list[EventMatrix] = []

    def project(target: int, size: int) -> None:
        """Add a projection from the latest population and some earlier ones."""
        last = len(populations) - 1
        sources = (*(source for source in range(last) if rng.random() < 0.4), last)
        num_inputs = sum(len(populations[source].leak) for source in sources)
        weights: Any
        if spec.num_groups:
            groups = int(np.gcd(size, spec.num_groups >> rng.integers(2) or 1))
            weights = floats(groups, num_inputs // groups, size // groups)
            if spec.dtype is not WeightDType.FLOAT:  # 4-bit networks keep some projections in 8 bits
                weights = quantize_blocks(weights, spec.dtype if rng.random() < 0.7 else WeightDType.INT8)
        else:
            mask = rng.random((size, num_inputs)) < spec.density
            weights = SparseRows.from_dense(floats(size, num_inputs) * mask)
            if spec.dtype is not WeightDType.FLOAT:
                weights = replace(weights, weights=quantize_rows(weights.weights, weights.counts, spec.dtype))
        matrices.append(EventMatrix(sources, target, size, weights))

    for index, own_size in enumerate(spec.sizes):
        fast = own_size is not None and own_size % HEAD_DIM == 0 and bool(rng.random() < 0.7)
        if own_size is not None:
            num_currents = own_size // HEAD_DIM * HEAD_INPUTS if fast else own_size
            project(index, num_currents)
        size = own_size or spec.width
        delays = int(rng.integers(1, spec.num_axon_delays + 1))
        leak, threshold = rng.random(size, np.float32), floats(size, scale=0.5) + np.float32(0.3)
        bursts = bool(rng.random() < spec.bursting)
        slots = rng.permutation(size).astype(np.uint16) if spec.num_groups else None
        populations.append(EventPopulation(leak, threshold, own_size is None, delays, bursts, fast, slots))
        if rng.random() < 0.5:
            project(TO_STREAM, spec.width)
    project(TO_READOUT, NUM_READOUTS)
    ngrams = []
    for order in (LINE, WORD, *range(2, spec.num_input_delays + 1)):
        first, end = np.sort(rng.choice(spec.width + 1, 2, replace=False)).tolist()
        rows: Any = floats(int(rng.integers(2, 50)), end - first)
        if spec.dtype is not WeightDType.FLOAT:
            rows = QuantizedTensor((rows * 20).astype(np.int8), floats(len(rows), scale=0.05))
        ngrams.append(EventNgrams(order, first, rows))
    network = build_event_network(
        populations,
        matrices,
        embedding=floats(256, spec.width),
        delay_mix=floats(spec.num_input_delays, spec.width),
        readout_leak=rng.random(NUM_READOUTS, np.float32),
        bias=floats(NUM_READOUTS),
        ngrams=ngrams,
        copy_head=make_copy_head(spec.decay, rng),
    )
    return network.to_pull() if pull else network


def make_copy_head(decay: float, rng: np.random.Generator) -> EventCopyHead:
    """Build a copy head with a short span, so that test sequences exceed it."""
    max_match, span = (int(size) for size in rng.integers(1, 12, 2))
    weight = rng.random(max_match + 1, np.float32) + np.float32(0.1)
    decay_by_distance = np.float32(decay) ** np.arange(1, span + 1, dtype=np.float32)
    return EventCopyHead(weight, decay_by_distance, float(rng.random(dtype=np.float32)), 0.75)


def run(
    name: str, network: EventNetwork, tokens: npt.NDArray[np.int32], *, num_sequences: int = NUM_LANES
) -> tuple[npt.NDArray[np.float32], EventState]:
    """Run `tokens` [L, lanes] through one implementation. Return the logits [L, lanes, 256] and the final state."""
    state = EventState.initial(network)
    logits = np.full((len(tokens), network.num_lanes, NUM_READOUTS), np.nan, np.float32)
    arguments = backend_arguments(network)
    stepper = ReferenceRunner(*arguments) if name == "numpy" else native.EventRunner(*arguments)
    flat = state.flatten()
    active_lanes = (1 << min(num_sequences, network.num_lanes)) - 1
    for position, (token, out) in enumerate(zip(tokens, logits, strict=True)):
        if name == "numpy":
            stepper.step(position, token, active_lanes, position // 3, *flat, out.reshape(-1))
        else:
            with using(name):
                stepper.step(position, token, active_lanes, position // 3, *flat, out.reshape(-1))
    return logits, state


def backend_arguments(network: EventNetwork) -> list[Any]:
    from spikemesh.kernels.spiking.events import _backend_arguments

    return list(_backend_arguments(network))

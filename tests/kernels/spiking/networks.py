"""Generate random networks for the event kernels and run them on any implementation."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
from hypothesis import strategies as st

from spikemesh.kernels.spiking.event_network import (
    NUM_READOUTS,
    TO_READOUT,
    TO_STREAM,
    EventCopyHead,
    EventNetwork,
    EventNgrams,
    EventPopulation,
    EventProjection,
)
from spikemesh.kernels.spiking.events import EventRunner, EventState
from spikemesh.kernels.spiking.events_reference import ReferenceRunner
from spikemesh.kernels.spiking.fast_weights import HEAD_DIM, HEAD_INPUTS
from spikemesh.kernels.spiking.ngrams import LINE, WORD
from spikemesh.kernels.spiking.quantization import QuantizedTensor, WeightDType, quantize_blocks
from tests.kernels.implementations import using


@dataclass(frozen=True)
class NetworkSpec:
    """The parameters of a random network. Everything else is derived from `seed`."""

    seed: int
    width: int
    sizes: tuple[int | None, ...]
    """Size of each population. None means that it reads the residual stream, as the first one always does."""
    num_input_delays: int
    num_groups: int
    """The most groups that a projection can have."""
    dtype: WeightDType
    bursting: float = 0.5
    """Probability that a population bursts."""
    decay: float = 0.98
    """Decay of the copy head per token of distance."""


@st.composite
def specs(draw: st.DrawFn) -> NetworkSpec:
    groups = draw(st.sampled_from([1, 2, 4, 16]))
    group_sizes = draw(st.lists(st.sampled_from([None, 1, 2, 15, 32, 63, 64, 65, 96, 130]), max_size=5))
    return NetworkSpec(
        seed=draw(st.integers(0, 1 << 32)),
        width=groups * draw(st.integers(1, 150)),
        sizes=(None, *(size and size * groups for size in group_sizes)),
        num_input_delays=draw(st.integers(1, 4)),
        num_groups=groups,
        dtype=draw(st.sampled_from(WeightDType)),
        bursting=draw(st.sampled_from([0.0, 0.5, 1.0])),
        decay=draw(st.sampled_from([0.0, 1e-12, 0.5, 0.98, 1.0])),
    )


def make_network(spec: NetworkSpec) -> EventNetwork:
    """Build a network with random connectivity, in which each projection reads a random set of earlier populations."""
    rng = np.random.default_rng(spec.seed)

    def floats(*size: int, scale: float = 1.0) -> npt.NDArray[np.float32]:
        return (rng.standard_normal(size) * scale).astype(np.float32)

    populations: list[EventPopulation] = []
    projections: list[EventProjection] = []

    def project(target: int, size: int) -> None:
        """Add a projection from the latest population and some earlier ones."""
        last = len(populations) - 1
        sources = (*(source for source in range(last) if rng.random() < 0.4), last)
        num_inputs = sum(len(populations[source].leak) for source in sources)
        groups = int(np.gcd(size, spec.num_groups >> rng.integers(2) or 1))
        blocks: Any = floats(groups, num_inputs // groups, size // groups)
        if spec.dtype is not WeightDType.FLOAT:  # 4-bit networks keep some projections in 8 bits
            blocks = quantize_blocks(blocks, spec.dtype if rng.random() < 0.7 else WeightDType.INT8)
        projections.append(EventProjection(sources, target, size, blocks))

    for index, own_size in enumerate(spec.sizes):
        fast = own_size is not None and own_size % HEAD_DIM == 0 and bool(rng.random() < 0.7)
        if own_size is not None:
            num_currents = own_size // HEAD_DIM * HEAD_INPUTS if fast else own_size
            project(index, num_currents)
        size = own_size or spec.width
        leak, threshold = rng.random(size, np.float32), floats(size, scale=0.5) + np.float32(0.3)
        bursts = bool(rng.random() < spec.bursting)
        slots = rng.permutation(size).astype(np.uint16)
        populations.append(EventPopulation(leak, threshold, own_size is None, slots, bursts, fast))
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
    return EventNetwork(
        populations=tuple(populations),
        projections=tuple(projections),
        embedding=floats(256, spec.width),
        delay_mix=floats(spec.num_input_delays, spec.width),
        readout_leak=rng.random(NUM_READOUTS, np.float32),
        bias=floats(NUM_READOUTS),
        ngrams=tuple(ngrams),
        copy_head=make_copy_head(spec.decay, rng),
    )


def make_copy_head(decay: float, rng: np.random.Generator) -> EventCopyHead:
    """Build a copy head with a short span, so that test sequences exceed it."""
    max_match, span = (int(size) for size in rng.integers(1, 12, 2))
    weight = rng.random(max_match + 1, np.float32) + np.float32(0.1)
    decay_by_distance = np.float32(decay) ** np.arange(1, span + 1, dtype=np.float32)
    return EventCopyHead(weight, decay_by_distance, float(rng.random(dtype=np.float32)), 0.75)


def run(name: str, network: EventNetwork, tokens: list[int]) -> tuple[npt.NDArray[np.float32], EventState]:
    """Run `tokens` [L] through one implementation. Return the logits [L, 256] and the final state."""
    state = EventState.initial(network)
    logits = np.full((len(tokens), NUM_READOUTS), np.nan, np.float32)
    with using(name):
        runner = ReferenceRunner(network) if name == "numpy" else EventRunner(network)
        for position, token in enumerate(tokens):
            runner.step(position, token, state, logits[position], num_generated=position // 3)
    return logits, state

"""Generate random networks for the event kernels and run them on any instruction set."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from hypothesis import strategies as st

from spikemesh.kernels.spiking.event_network import (
    EventBlock,
    EventCopyHead,
    EventInput,
    EventNetwork,
    EventNgrams,
    EventPopulation,
    Floats,
    Weights,
)
from spikemesh.kernels.spiking.events import EventRunner, EventState
from spikemesh.kernels.spiking.fast_weights import HEAD_DIM, HEAD_INPUTS
from spikemesh.kernels.spiking.ngrams import LINE, WORD
from spikemesh.kernels.spiking.quantization import WeightDType, quantize_blocks, quantize_rows
from tests.kernels.implementations import using

VOCAB_SIZE = 256


@dataclass(frozen=True, kw_only=True)
class NetworkSpec:
    """The parameters of a random network. Everything else is derived from `seed`."""

    seed: int = 0
    width: int = 12
    d_ff: int = 30
    num_blocks: int = 2
    num_heads: int = 2
    num_taps: int = 3
    num_groups: int = 2
    dtype: WeightDType = WeightDType.FLOAT
    max_event: int = 127
    gate: bool = True
    norm: bool = True


@st.composite
def specs(draw: st.DrawFn) -> NetworkSpec:
    groups = draw(st.sampled_from([1, 2, 4, 16]))
    return NetworkSpec(
        seed=draw(st.integers(0, 1 << 32)),
        width=groups * draw(st.integers(1, 150)),
        d_ff=groups * draw(st.sampled_from([1, 2, 15, 32, 63, 64, 65, 96, 130])),
        num_blocks=draw(st.integers(1, 2)),
        num_heads=draw(st.integers(0, 2)),
        num_taps=draw(st.integers(1, 4)),
        num_groups=groups,
        dtype=draw(st.sampled_from(WeightDType)),
        max_event=draw(st.sampled_from([1, 6, 127])),
        gate=draw(st.booleans()),
        norm=draw(st.booleans()),
    )


def make_network(spec: NetworkSpec) -> EventNetwork:
    """Build a network with tables of every kind. Its copy head has a short span, so that test sequences exceed it."""
    rng = np.random.default_rng(spec.seed)

    def draw(*shape: int) -> Floats:
        return rng.standard_normal(shape, np.float32)

    def make_matrix(num_inputs: int, num_outputs: int, num_groups: int = spec.num_groups) -> Weights:
        fan_in = num_inputs // num_groups
        weights = draw(num_groups, fan_in, num_outputs // num_groups) / np.float32(fan_in**0.5)
        return weights if spec.dtype is WeightDType.FLOAT else quantize_blocks(weights, spec.dtype)

    def make_population(size: int) -> EventPopulation:
        permutation = rng.permutation(size).astype(np.int32)
        return EventPopulation(rng.random(size, np.float32), rng.random(size, np.float32), permutation)

    def make_input() -> EventInput:
        return EventInput(draw(spec.num_taps, spec.width), make_population(spec.width))

    def make_block() -> EventBlock:
        num_hidden = spec.d_ff + spec.num_heads * HEAD_DIM
        return EventBlock(
            input=make_input(),
            w_in=make_matrix(spec.width, 2 * spec.d_ff if spec.gate else spec.d_ff),
            w_memory=make_matrix(spec.width, spec.num_heads * HEAD_INPUTS, 1) if spec.num_heads else None,
            hidden=make_population(num_hidden),
            w_out=make_matrix(num_hidden, spec.width),
        )

    def make_table(order: int) -> EventNgrams:
        first, end = np.sort(rng.choice(spec.width + 1, 2, replace=False)).tolist()
        rows = draw(int(rng.integers(2, 50)), end - first)
        return EventNgrams(order, first, rows if spec.dtype is WeightDType.FLOAT else quantize_rows(rows))

    return EventNetwork(
        embedding=draw(VOCAB_SIZE, spec.width),
        ngrams=tuple(make_table(order) for order in (LINE, WORD, 2, 3)),
        blocks=tuple(make_block() for _ in range(spec.num_blocks)),
        head_input=make_input(),
        w_head=make_matrix(spec.width, VOCAB_SIZE, 1),
        copy_head=EventCopyHead(rng.random(4, np.float32), rng.random(7, np.float32), prior=0.5, gain=0.75),
        max_event=spec.max_event,
        gate=spec.gate,
        norm_epsilon=1e-6 if spec.norm else None,
    )


def run(instruction_set: str, network: EventNetwork, tokens: list[int]) -> tuple[Floats, EventState]:
    """Return the logits [L, 256] and the final state for `tokens` [L]. Up to two of them count as generated."""
    state = EventState.initial(network)
    logits = np.full((len(tokens), VOCAB_SIZE), np.nan, np.float32)
    with using(instruction_set):
        runner = EventRunner(network)
        for position, token in enumerate(tokens):
            runner.step(position, token, state, logits[position], num_generated=position % 9 // 3)
    return logits, state

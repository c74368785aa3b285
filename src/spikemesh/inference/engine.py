"""An event-driven inference engine that does not need torch.

A model consists of *populations* (layers of spiking neurons) and sparse weight matrices, whose nonzero weights are the
*synapses*. Every matrix takes spikes as its input, so the engine needs no matrix multiplication. For each neuron that
fired, the engine adds the weight of each outgoing synapse to the input of that synapse's target neuron.

In a block-sparse model, a neuron's synapses are one contiguous row of a block. The engine reads the blocks in place, so
a memory-mapped model file needs no other memory. Such models run one text at a time, which is called *push* mode.

Other models are converted to lists of synapses. For them, batches of 8 or more texts use *pull* mode, in which each
target neuron sums over its incoming synapses for 32 texts at once (see `kernels.spiking.events`). A text's logits are
bit-identical in both modes and do not depend on the rest of the batch.

Some models have a *copy head*. It finds earlier occurrences of the most recent bytes, and raises the logits of the
bytes that followed those occurrences. In tensor names, the copy head is called `recall`.

Shapes: B texts in a batch, L tokens (bytes), N neurons in a population.

Example:
    engine = EventEngine(config, tensors)  # the contents of a model file
    session = engine.new_session()
    logits = session.feed(b"def ")  # [256], for the next byte
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.inference.network import Tensors, build_network
from spikemesh.kernels.spiking.event_network import get_values
from spikemesh.kernels.spiking.events import EventRunner, EventState, TracingEventRunner
from spikemesh.models.config import ModelConfig
from spikemesh.models.graph import VOCAB_SIZE
from spikemesh.models.quantization import WeightFormat

__all__ = ["EventEngine", "Session", "Tensors", "TracingSession", "WeightFormat"]

Floats = npt.NDArray[np.float32]

MIN_PULL_BATCH = 8
"""The smallest batch for which pull mode is faster than push mode."""


class EventEngine:
    """A model's weights, as blocks or lists of synapses. The engine is read-only, so threads can share it."""

    def __init__(self, config: ModelConfig, tensors: Tensors, *, weight_format: WeightFormat = "float") -> None:
        """Prepare a model for inference. Blocks and n-gram tables are not copied, so do not modify them afterwards.

        Args:
            tensors: The tensors by name. Each is a dense or compact float32 array, or a `QuantizedTensor`, and may be
                read-only. If a dense matrix has weights outside its blocks, the whole model runs as lists of synapses.
            weight_format: `int8` and `int4` quantize float tensors as a model file does (see `models.quantization`).
                Tensors that are already quantized are used as they are.

        Raises:
            InvalidData: The tensors do not match `config`, or are not finite.
            ValueError: `weight_format` is unknown.
        """
        self.config = config
        self.weight_format: WeightFormat = weight_format
        self._push = EventRunner(build_network(config.graph, tensors, weight_format))
        self._pull: EventRunner | None = None
        self._names = [*config.graph.populations]

    def new_session(self, batch_size: int = 1) -> Session:
        """Start `batch_size` new texts."""
        if batch_size < 1:
            raise ValueError(f"batch_size must be at least 1, got {batch_size}")
        if batch_size < MIN_PULL_BATCH or self.is_block_sparse:
            return Session(self._push, self._names, batch_size)
        if self._pull is None:
            self._pull = EventRunner(self._push.network.to_pull())
        return Session(self._pull, self._names, batch_size)

    def new_tracing_session(self) -> TracingSession:
        """Start one new text, and record which neurons fire at each token."""
        return TracingSession(TracingEventRunner(self._push.network), self._names)

    @property
    def is_block_sparse(self) -> bool:
        """Whether the engine reads blocks. If so, a batch is no faster than its texts one after another."""
        return self._push.network.is_block_sparse

    @property
    def num_synapses(self) -> int:
        """The number of stored synapses. Lists of 4-bit weights include dummy synapses that fill half-used bytes."""
        return sum(self._count_outgoing_synapses())

    @property
    def num_bytes(self) -> int:
        """The bytes of memory that the synapses use. After the first use of pull mode, this includes a second copy."""
        runners = [runner for runner in (self._push, self._pull) if runner is not None]
        list_bytes = sum(synapses.num_bytes for runner in runners for synapses in runner.network.synapses)
        projections = self._push.network.projections
        return list_bytes + sum(get_values(p.blocks).nbytes for p in projections if p.blocks is not None)

    def fan_outs(self) -> dict[str, float]:
        """Return the mean number of outgoing synapses per neuron, by population name."""
        counts = zip(self.config.graph.populations.values(), self._count_outgoing_synapses(), strict=True)
        return {population.name: count / population.size for population, count in counts}

    def _count_outgoing_synapses(self) -> list[int]:
        graph, network = self.config.graph, self._push.network
        if not network.is_block_sparse:
            return [len(synapses.indices) for synapses in network.synapses]
        row_lengths = [graph.compact_shapes[name][2] for name in graph.projections]
        return [
            population.size * sum(row_lengths[i] for i in outgoing)
            for population, outgoing in zip(graph.populations.values(), network.outgoing, strict=True)
        ]


class Session:
    """The recurrent state of a batch of texts. The state does not grow as the texts get longer."""

    def __init__(self, runner: EventRunner, population_names: Sequence[str], batch_size: int) -> None:
        self.batch_size = batch_size
        self.num_tokens = 0
        """The number of tokens processed so far in each text."""
        self._num_generated = 0
        self._runner, self._names = runner, population_names
        lanes = runner.network.num_lanes  # the kernels process the batch in groups of this many texts
        self._group_sizes = [min(lanes, batch_size - start) for start in range(0, batch_size, lanes)]
        self._states = [EventState.initial(runner.network) for _ in self._group_sizes]
        self._tokens = np.zeros((len(self._group_sizes), lanes), np.int32)
        self._logits = np.empty((len(self._group_sizes), lanes, VOCAB_SIZE), np.float32)

    def step(self, tokens: npt.ArrayLike, *, generated: bool = False) -> Floats:
        """Process one token of each text.

        Args:
            tokens: Bytes [B].
            generated: Whether the model produced these tokens. The copy head does not copy from generated text, and
                does not copy the same passage twice. Without these limits, generation would soon get stuck in a loop.

        Returns:
            The logits [B, 256] of the next token. The next call overwrites this array.
        """
        token_array = np.asarray(tokens)
        self._num_generated = self._num_generated + 1 if generated else 0
        if token_array.shape != (self.batch_size,) or not ((token_array >= 0) & (token_array < VOCAB_SIZE)).all():
            raise ValueError(f"expected {self.batch_size} tokens in the range 0..255, got {token_array!s:.100}")
        self._tokens.reshape(-1)[: self.batch_size] = token_array
        for token, state, logits, size in zip(self._tokens, self._states, self._logits, self._group_sizes, strict=True):
            self._runner.step(
                self.num_tokens, token, state, logits, num_sequences=size, num_generated=self._num_generated
            )
        self.num_tokens += 1
        rows: Floats = self._logits.reshape(-1, VOCAB_SIZE)
        return rows[: self.batch_size]

    def feed(self, text: bytes, *, generated: bool = False) -> Floats:
        """Process a non-empty `text` with `step` and return the last logits [256]. The batch size must be 1."""
        if not text:
            raise ValueError("the text must have at least one byte")
        for byte in text:
            logits = self.step([byte], generated=generated)
        last_logits: Floats = logits[0]
        return last_logits

    def rates(self) -> dict[str, float]:
        """Return the mean spikes per neuron and token so far, by population name."""
        network = self._runner.network
        spikes = sum(state.spike_counts for state in self._states)
        steps = max(1, self.num_tokens * self.batch_size)
        return {
            name: float(count) / (steps * len(population.leak))
            for name, count, population in zip(self._names, np.atleast_1d(spikes), network.populations, strict=True)
        }


class TracingSession(Session):
    """A single-text session that records every spike. It runs in NumPy and gives the same logits as a `Session`."""

    def __init__(self, runner: TracingEventRunner, population_names: Sequence[str]) -> None:
        super().__init__(runner, population_names, 1)
        self._tracer = runner
        self._spikes: list[npt.NDArray[np.uint8]] = []
        self._copies: list[tuple[npt.NDArray[Any], npt.NDArray[Any]] | None] = []

    def step(self, tokens: npt.ArrayLike, *, generated: bool = False) -> Floats:
        logits = super().step(tokens, generated=generated)
        self._spikes.append(np.concatenate(self._tracer.last_spikes())[:, 0].astype(np.uint8))
        self._copies.append(self._tracer.last_copies())
        return logits

    def spikes(self) -> dict[str, npt.NDArray[np.uint8]]:
        """Return the spike counts [L, N] so far, by population name."""
        ends = np.cumsum([len(neurons.leak) for neurons in self._tracer.network.populations])
        return dict(zip(self._names, np.split(np.stack(self._spikes), ends[:-1], axis=1), strict=True))

    def copy_logits(self) -> Floats | None:
        """Return the copy head's contributions [L, L], or None if the model has no copy head.

        Entry [t, s] is how much the copy head favored copying the byte at position s to position t + 1. This amount
        was added to that byte's logit.
        """
        if self._tracer.network.copy_head is None:
            return None
        logits = np.zeros((len(self._copies), len(self._copies)), np.float32)
        for position, (row, copies) in enumerate(zip(logits, self._copies, strict=True)):
            if copies is not None:
                distances, added = copies
                row[position - distances] = added
        return logits

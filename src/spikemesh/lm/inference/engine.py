"""An event-driven inference engine that does not need torch.

Every weight matrix of a model takes events as its input. For each neuron that fired, the engine adds one contiguous row
of weights, times the size of the event, to the inputs of the next layer. It reads the matrices in place, so a
memory-mapped model file needs no other memory.

Shapes: L tokens (bytes), N neurons in a population.

Example:
    engine = EventEngine(config, tensors)  # the contents of a model file
    session = engine.new_session()
    logits = session.feed(b"def ")  # [256], for the next byte
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.spiking.event_network import EventCopyHead
from spikemesh.kernels.spiking.events import EventRunner, EventState
from spikemesh.lm.inference.network import build_network
from spikemesh.lm.model.layout import VOCAB_SIZE

if TYPE_CHECKING:
    from spikemesh.lm.model import ModelConfig
    from spikemesh.lm.model.quantization import WeightFormat
    from spikemesh.lm.model.weights import ModelTensors

Floats = npt.NDArray[np.float32]


class EventEngine:
    """A model's weights, prepared for inference. The engine is read-only, so threads can share it."""

    def __init__(self, config: ModelConfig, tensors: ModelTensors, *, weight_format: WeightFormat = "float") -> None:
        """Prepare a model for inference. Matrices and tables are not copied, so do not modify them afterwards.

        Args:
            tensors: The tensors by name, as in `ModelWeights`. They may be read-only.
            weight_format: `int8` and `int4` quantize float tensors as a model file does (see `model.quantization`).
                Tensors that are already quantized are used as they are.

        Raises:
            InvalidData: The tensors do not match `config`, or are not finite.
            ValueError: `weight_format` is unknown.
        """
        self.config = config
        self._runner = EventRunner(build_network(config, tensors, weight_format))
        self._population_names = list(config.layout.populations)

    def new_session(self) -> Session:
        """Start a new text."""
        return Session(self._runner, self._population_names)

    def new_tracing_session(self) -> TracingSession:
        """Start a new text, and record which neurons fire at each token."""
        return TracingSession(self._runner, self._population_names)


class Session:
    """The recurrent state of one text. The state does not grow as the text gets longer."""

    def __init__(self, runner: EventRunner, population_names: Sequence[str]) -> None:
        self.num_tokens = 0
        """The number of tokens processed so far."""
        self._num_generated = 0
        self._runner = runner
        self._names = population_names
        self._state = EventState.initial(runner.network)
        self._logits = np.empty(VOCAB_SIZE, np.float32)

    def step(self, token: int, *, generated: bool = False) -> Floats:
        """Process one token.

        Args:
            token: A byte.
            generated: Whether the model produced this token. The copy head does not copy from generated text, and
                does not copy the same passage twice. Without these limits, generation would soon get stuck in a loop.

        Returns:
            The logits [256] of the next token. The next call overwrites this array.
        """
        if not 0 <= token < VOCAB_SIZE:
            raise ValueError(f"expected a token in the range 0..255, got {token}")
        self._num_generated = self._num_generated + 1 if generated else 0
        self._runner.step(self.num_tokens, token, self._state, self._logits, num_generated=self._num_generated)
        self.num_tokens += 1
        return self._logits

    def feed(self, text: bytes, *, generated: bool = False) -> Floats:
        """Process a non-empty `text` with `step`, and return the last logits [256]."""
        if not text:
            raise ValueError("the text must have at least one byte")
        for byte in text:
            self.step(byte, generated=generated)
        return self._logits

    def rates(self) -> dict[str, float]:
        """Return the mean fraction of neurons that fired per token so far, by population name."""
        sizes = np.array(self._runner.network.population_sizes)
        rates = self._state.spike_counts / (max(1, self.num_tokens) * sizes)
        return dict(zip(self._names, rates.tolist(), strict=True))


class TracingSession(Session):
    """A session that records every event. It gives the same logits as a `Session`."""

    def __init__(self, runner: EventRunner, population_names: Sequence[str]) -> None:
        super().__init__(runner, population_names)
        self._levels: list[npt.NDArray[np.uint8]] = []
        self._copy_logits: list[Floats] = []

    def step(self, token: int, *, generated: bool = False) -> Floats:
        logits = super().step(token, generated=generated)
        self._levels.append(self._state.levels.copy())
        copy_head = self._runner.network.copy_head
        if copy_head is not None:
            self._copy_logits.append(self._compute_copy_logits(copy_head))
        return logits

    def _compute_copy_logits(self, copy_head: EventCopyHead) -> Floats:
        """Return what the match at each distance added to a logit at the latest step, nearest first."""
        num_distances = min(self.num_tokens - 1, len(copy_head.decay))
        lengths = self._state.match_lengths[:num_distances]
        longest_ignored = lengths[: self._num_generated].max(initial=0)
        scores = copy_head.weight[lengths].astype(np.float64) * copy_head.decay[:num_distances]
        scores[lengths <= longest_ignored] = 0
        logits: Floats = (copy_head.gain * scores / (copy_head.prior + scores.sum())).astype(np.float32)
        return logits

    def spikes(self) -> dict[str, npt.NDArray[np.uint8]]:
        """Return the events [L, N] so far, by population name. They count units, from 0 to the model's `max_event`."""
        ends = np.cumsum(self._runner.network.population_sizes)
        levels = np.split(np.stack(self._levels), ends[:-1], axis=1)
        return dict(zip(self._names, levels, strict=True))

    def copy_logits(self) -> Floats | None:
        """Return the copy head's additions to the logits [L, L], or None if the model has no copy head.

        Entry [t, s] is how much the copy head favored copying the byte at position s to position t + 1. This amount
        was added to that byte's logit.
        """
        if self._runner.network.copy_head is None:
            return None
        logits = np.zeros((self.num_tokens, self.num_tokens), np.float32)
        for position, by_distance in enumerate(self._copy_logits):
            logits[position, position - np.arange(len(by_distance))] = by_distance
        return logits

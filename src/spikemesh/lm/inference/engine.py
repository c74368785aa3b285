"""An event-driven inference engine that does not need torch.

Every weight matrix of a model takes spikes as its input, so the engine needs no matrix multiplication. For each neuron
that fired, it adds one contiguous row of a block to the inputs of the next layer. It reads the blocks in place, so a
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

from spikemesh.kernels.spiking.events import EventRunner, EventState
from spikemesh.kernels.spiking.events_reference import Copies, ReferenceRunner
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
        """Prepare a model for inference. Blocks and n-gram tables are not copied, so do not modify them afterwards.

        Args:
            tensors: The tensors by name, as in `ModelWeights`. They may be read-only.
            weight_format: `int8` and `int4` quantize float tensors as a model file does (see `model.quantization`).
                Tensors that are already quantized are used as they are.

        Raises:
            InvalidData: The tensors do not match `config`, or are not finite.
            ValueError: `weight_format` is unknown.
        """
        self.config = config
        self._runner = EventRunner(build_network(config.layout, tensors, weight_format))
        self._population_names = list(config.layout.populations)

    def new_session(self) -> Session:
        """Start a new text."""
        return Session(self._runner, self._population_names)

    def new_tracing_session(self) -> TracingSession:
        """Start a new text, and record which neurons fire at each token."""
        return TracingSession(ReferenceRunner(self._runner.network), self._population_names)


class Session:
    """The recurrent state of one text. The state does not grow as the text gets longer."""

    def __init__(self, runner: EventRunner | ReferenceRunner, population_names: Sequence[str]) -> None:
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
        """Return the mean spikes per neuron and token so far, by population name."""
        sizes = np.array([len(population.leak) for population in self._runner.network.populations])
        rates = self._state.spike_counts / (max(1, self.num_tokens) * sizes)
        return dict(zip(self._names, rates.tolist(), strict=True))


class TracingSession(Session):
    """A session that records every spike. It runs in NumPy and gives the same logits as a `Session`."""

    _runner: ReferenceRunner

    def __init__(self, runner: ReferenceRunner, population_names: Sequence[str]) -> None:
        super().__init__(runner, population_names)
        self._spikes: dict[str, list[npt.NDArray[np.uint8]]] = {name: [] for name in population_names}
        self._copies: list[Copies] = []

    def step(self, token: int, *, generated: bool = False) -> Floats:
        logits = super().step(token, generated=generated)
        for name, spikes in zip(self._names, self._runner.spikes, strict=True):
            self._spikes[name].append(spikes)
        if self._runner.copies is not None:
            self._copies.append(self._runner.copies)
        return logits

    def spikes(self) -> dict[str, npt.NDArray[np.uint8]]:
        """Return the spike counts [L, N] so far, by population name."""
        return {name: np.stack(spikes) for name, spikes in self._spikes.items()}

    def copy_logits(self) -> Floats | None:
        """Return the copy head's additions to the logits [L, L], or None if the model has no copy head.

        Entry [t, s] is how much the copy head favored copying the byte at position s to position t + 1. This amount
        was added to that byte's logit.
        """
        if self._runner.network.copy_head is None:
            return None
        logits = np.zeros((self.num_tokens, self.num_tokens), np.float32)
        for position, copies in enumerate(self._copies):
            logits[position, position - copies.distances] = copies.logits
        return logits

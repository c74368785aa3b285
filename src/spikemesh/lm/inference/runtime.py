"""Run a model with the C runtime (`runtime/spikemesh.h`), without torch.

A `Runtime` holds the weights as a model file, and a `Session` holds the state of one text. C finds the tensors through
the file's *index*, a table of offsets. A *population* is a layer of neurons, and an *event* is what a neuron sends when
it fires. The *copy head* raises the logits of bytes that followed earlier occurrences of the latest bytes.

Example:
    runtime = Runtime(read_model_file(path))
    session = runtime.new_session()
    logits = session.feed(b"def ")  # [256], for the next byte
"""

from __future__ import annotations

import mmap
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.kernels import native
from spikemesh.lm.model.config import ModelConfig
from spikemesh.lm.model.layout import VOCAB_SIZE
from spikemesh.lm.model.quantization import WeightFormat
from spikemesh.lm.model.runtime_file import build_runtime_file, find_runtime_file
from spikemesh.lm.model.weights import Floats, ModelWeights

BLOCK_BYTES = 128
"""The most text to pass to C at once. Python can handle Ctrl-C and report progress only between calls."""


class Runtime:
    """A model that is ready for inference. It is read-only, so threads can share it."""

    def __init__(self, weights: ModelWeights, *, weight_format: WeightFormat = "float") -> None:
        """Use the file that `weights` were mapped from if its index is correct, and otherwise build one in memory.

        Args:
            weights: The model.
            weight_format: `int8` and `int4` quantize a float model as a model file does. A model that is already
                quantized is used as it is.

        Raises:
            InvalidData: The tensors do not match the config, or are not finite.
            ValueError: `weight_format` is unknown.
        """
        if weights.weight_format != "float":
            weight_format = weights.weight_format
        self.config = weights.config
        mapped_file = find_runtime_file(weights) if weight_format == weights.weight_format else None
        self._file = mapped_file or build_runtime_file(weights, weight_format)

    def new_session(self) -> Session:
        """Start a new text."""
        return Session(self.config, self._file)


@dataclass(kw_only=True)
class Sampler:
    """How to choose bytes. `sampling.sample` describes the options. Each choice advances `random_state`."""

    temperature: float
    top_k: int = 0
    top_p: float = 1.0
    random_state: int = 0


class Statistics(NamedTuple):
    """What a session has done since its text began."""

    num_steps: int
    """The bytes that it has read."""
    num_synaptic_operations: int
    """One for each weight that an event has reached."""
    num_weight_bytes: int
    """The size of those weights."""
    num_memory_bytes: int
    """All memory that it has allocated. This does not grow with the text."""


class Session:
    """The recurrent state of one text. A method raises `RuntimeError` while another thread is using the session."""

    def __init__(self, config: ModelConfig, file: bytes | mmap.mmap) -> None:
        self._populations = config.layout.populations
        self._native = native.Session(file)

    def reset(self) -> None:
        """Start a new text."""
        self._native.reset()

    def step(self, byte: int, *, generated: bool = False) -> Floats:
        """Read one byte. See `feed`."""
        return self.feed(bytes([byte]), generated=generated)

    def feed(self, text: bytes, *, generated: bool = False) -> Floats:
        """Read a non-empty `text`, and return the logits [256] of the next byte.

        Args:
            text: The bytes to read.
            generated: Whether the model produced them. The copy head does not copy from generated text, and does not
                copy the same passage twice. Without these limits, generation would soon get stuck in a loop.
        """
        if not text:
            raise ValueError("the text must have at least one byte")
        logits = np.empty(VOCAB_SIZE, np.float32)
        for start in range(0, len(text), BLOCK_BYTES):
            self._native.feed(bytes(text[start : start + BLOCK_BYTES]), generated, logits)
        return logits

    def score(self, text: bytes) -> float:
        """Predict and then read each byte of `text`. Return the total loss in nats."""
        return float(self._native.score(text))

    def sample(self, sampler: Sampler) -> int:
        """Choose the next byte among those that keep the text valid UTF-8, without reading it."""
        top_k = min(sampler.top_k, VOCAB_SIZE)
        top_p = max(sampler.top_p, 1e-30)  # A smaller value could round to 0 in float32, which C reads as no limit.
        state = sampler.random_state % (1 << 64)
        byte, sampler.random_state = self._native.sample(sampler.temperature, top_k, top_p, state)
        return int(byte)

    @property
    def statistics(self) -> Statistics:
        return Statistics(**self._native.get_statistics())

    def rates(self) -> dict[str, float]:
        """Return the mean fraction of neurons that fired per byte so far, by population name."""
        num_steps = max(1, self.statistics.num_steps)
        return {
            name: self._native.count_events(index) / (num_steps * size)
            for index, (name, size) in enumerate(self._populations.items())
        }

    def get_events(self) -> dict[str, npt.NDArray[np.uint8]]:
        """Return what each neuron sent at the latest step, from 0 to `max_event`, by population name."""
        return {
            name: np.frombuffer(self._native.get_events(index), np.uint8)
            for index, name in enumerate(self._populations)
        }

    def get_copy_logits(self) -> Floats:
        """Return, for each byte read so far, how much the copy head favors copying it next. This adds to its logit."""
        by_age = np.empty(self.statistics.num_steps, np.float32)
        self._native.get_copy_logits(by_age)
        return by_age[::-1]

"""Run a model with the C runtime (`runtime/spikemesh.h`), without torch.

A `Runtime` holds the weights as a model file, and a `Session` holds the state of one text. C finds the tensors through
the file's index.

Example:
    runtime = Runtime(read_model_file(path))
    session = runtime.new_session()
    session.step(END_OF_TEXT)
    logits = session.feed(runtime.config.tokenizer.encode("import os"))  # [vocab_size], for the next token
"""

from __future__ import annotations

import mmap
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.kernels import native
from spikemesh.models.spiking.model.config import ModelConfig
from spikemesh.models.spiking.model.quantization import WeightFormat
from spikemesh.models.spiking.model.runtime_file import build_runtime_file, find_runtime_file
from spikemesh.models.spiking.model.weights import Floats, ModelWeights

BLOCK_TOKENS = 64
"""The most tokens to pass to C at once. Python can handle Ctrl-C and report progress only between calls."""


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
    """How to choose tokens. `sampling.sample` describes the options. Each choice advances `random_state`."""

    temperature: float
    top_k: int = 0
    top_p: float = 1.0
    random_state: int = 0
    prefix: bytes = b""
    """The next token must begin with these bytes. Each choice clears them. See `Session.split_prompt`."""


class Statistics(NamedTuple):
    """What a session has done since its text began."""

    num_steps: int
    """The tokens that it has read."""
    num_synaptic_operations: int
    """One for each weight that an event has reached."""
    num_weight_bytes: int
    """The size of those weights."""
    num_memory_bytes: int
    """All memory that it has allocated. This does not grow with the text."""


class Session:
    """The recurrent state of one text. A method raises `RuntimeError` while another thread is using the session."""

    def __init__(self, config: ModelConfig, file: bytes | mmap.mmap) -> None:
        self.config = config
        self._populations = config.layout.populations
        self._native = native.Session(file)

    def reset(self) -> None:
        """Start a new text."""
        self._native.reset()

    def split_prompt(self, prompt: bytes) -> int:
        """Start a new text, and return how many bytes of `prompt` to read. Make the rest the sampler's `prefix`.

        A prompt may end in a blank or within a word, where the model has never seen a token end. The model judges where
        the prompt's last token most probably begins. This is known as token healing.
        """
        return int(self._native.split_prompt(prompt))

    def step(self, token: int, *, generated: bool = False) -> Floats:
        """Read one token. See `feed`."""
        return self.feed([token], generated=generated)

    def feed(self, tokens: npt.ArrayLike, *, generated: bool = False) -> Floats:
        """Read at least one token, and return the logits [vocab_size] of the next one.

        Args:
            tokens: The tokens to read.
            generated: Whether the model produced them. The copy head does not copy long passages from generated text,
                and does not copy the same passage twice. Without these limits, generation would soon loop.

        Raises:
            ValueError: If there is no token, or if one is outside the vocabulary.
        """
        ids = self._check_tokens(tokens)
        if len(ids) == 0:
            raise ValueError("expected at least one token")
        logits = np.empty(self.config.vocab_size, np.float32)
        for start in range(0, len(ids), BLOCK_TOKENS):
            self._native.feed(ids[start : start + BLOCK_TOKENS], generated, logits)
        return logits

    def score(self, tokens: npt.ArrayLike) -> float:
        """Predict and then read each of `tokens`. Return the total loss in nats."""
        return float(self._native.score(self._check_tokens(tokens)))

    def _check_tokens(self, tokens: npt.ArrayLike) -> npt.NDArray[np.uint16]:
        ids = np.asarray(tokens)
        vocab_size = self.config.vocab_size
        if ids.ndim != 1 or (ids.size and not (ids.dtype.kind in "iu" and 0 <= ids.min() <= ids.max() < vocab_size)):
            raise ValueError(f"expected a sequence of tokens from 0 to {vocab_size - 1}. The tokenizer encodes text")
        return ids.astype(np.uint16)

    def sample(self, sampler: Sampler) -> int:
        """Choose the next token among those that keep the text valid UTF-8, without reading it."""
        top_k = min(sampler.top_k, self.config.vocab_size)
        top_p = max(sampler.top_p, 1e-30)  # A smaller value could round to 0 in float32, which C reads as no limit.
        state = sampler.random_state % (1 << 64)
        token, sampler.random_state = self._native.sample(sampler.temperature, top_k, top_p, state, sampler.prefix)
        sampler.prefix = b""
        return int(token)

    @property
    def statistics(self) -> Statistics:
        return Statistics(**self._native.get_statistics())

    def rates(self) -> dict[str, float]:
        """Return the mean fraction of neurons that fired per token so far, by population name."""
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
        """Return, for each token read so far, how much the copy head favors copying it next. This adds to its logit."""
        by_age = np.empty(self.statistics.num_steps, np.float32)
        self._native.get_copy_logits(by_age)
        return by_age[::-1]

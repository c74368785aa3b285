"""Guess a worker's speed and the size of a token, for a plan or an estimate that has no measurement."""

from __future__ import annotations

import numpy as np

from spikemesh.lm.tokenizer import BYTE_VOCAB_SIZE
from spikemesh.lm.train.config import SMALL_MODEL_PARAMETERS

PROSE_BYTES_PER_TOKEN = {BYTE_VOCAB_SIZE: 1.0, 1024: 2.8, 4096: 3.7, 8192: 4.0, 16384: 4.2}
"""The mean size of a token in simple English prose, by the size of the vocabulary. A larger one gains little more."""

GPU_FLOP_PER_S = 1e13
CORE_FLOP_PER_S = 1e10
TYPICAL_CORES = 4
"""Round numbers for a worker's machine, which nobody has measured."""


def estimate_bytes_per_token(vocab_size: int) -> float:
    """Estimate the mean size of a token in English prose."""
    known_sizes = np.log([*PROSE_BYTES_PER_TOKEN])
    return float(np.interp(np.log(vocab_size), known_sizes, [*PROSE_BYTES_PER_TOKEN.values()]))


def guess_flop_per_s(num_parameters: int) -> float:
    """Guess the speed of the device that a worker would choose for a model."""
    return GPU_FLOP_PER_S if num_parameters >= SMALL_MODEL_PARAMETERS else TYPICAL_CORES * CORE_FLOP_PER_S


def guess_tokens_per_s(num_parameters: int, flop_per_s: float) -> float:
    """Apply the rule of thumb that training takes 6 FLOP per parameter and token (Kaplan et al. 2020)."""
    tokens_per_s = flop_per_s / (6 * num_parameters)
    return float(f"{tokens_per_s:.2g}")  # Two digits are plenty for a guess.

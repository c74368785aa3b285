"""Models whose output a test knows in advance, and a tokenizer with awkward tokens for them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.lm.tokenizer import Tokenizer
from spikemesh.models.spiking.model import ModelConfig, ModelWeights
from spikemesh.models.spiking.model.layout import EMBEDDING
from testbed.runtime.tokenizer import make_tokenizer

WORDS = [word.encode() for word in (" the", " time", " upon", " saw", " self", " name", "def", "aaaa", " Zoë", " €")]
CUT_CHARACTERS = [b"a\xe6", b"\x98\xa5\xe7", b"\xa0a", b"\xf0\x9f", b"\x80\x80\x80", b"\xed\xa0", b"a\xff"]
"""Tokens that begin or end within a UTF-8 character. The last two occur in no valid text."""
TOKENIZER = make_tokenizer([*WORDS, *CUT_CHARACTERS, b" " * 32])
WITH_MERGES: dict[str, Any] = {"merges": TOKENIZER.to_base64(), "vocab_size": len(TOKENIZER) + 5}
"""Fields of a `ModelConfig`. The last IDs are unused."""


def make_bigram_model(tokenizer: Tokenizer, logits: npt.NDArray[np.float64]) -> ModelWeights:
    """Return a model that predicts `logits[token]` after each token, for `logits` [V, V].

    Its block adds nothing to the stream, and each token makes one neuron of the output layer send a spike.
    """
    size = len(logits)
    plain = {"conv_size": 1, "density": 1.0, "max_event": 1, "gate": False, "norm": False, "copy_length": 0}
    config = ModelConfig(vocab_size=size, merges=tokenizer.to_base64(), d_model=size, d_ff=1, **plain)
    weights = ModelWeights.from_flat(config, np.zeros(config.layout.num_parameters, np.float32))
    weights.arrays[EMBEDDING][:] = np.eye(size)
    weights.arrays["head.conv.weight"][:] = 1
    weights.arrays["head.input.threshold"][:] = 0.5
    weights.arrays["head.w_out.weight"][0] = logits
    return weights


def make_constant_model(tokenizer: Tokenizer, logits: npt.NDArray[np.float64]) -> ModelWeights:
    """Return a model that always predicts `logits` [V]."""
    return make_bigram_model(tokenizer, np.tile(logits, (len(logits), 1)))


def make_reciting_model(tokenizer: Tokenizer, successors: Mapping[bytes, bytes]) -> ModelWeights:
    """Return a model that is sure which token follows each key, where b"" is the end-of-text token.

    After any other token, it writes question marks.
    """
    logits = np.zeros((len(tokenizer), len(tokenizer)))
    for token, token_bytes in enumerate(tokenizer.token_bytes):
        logits[token, tokenizer.token_bytes.index(successors.get(token_bytes, b"?"))] = 30
    return make_bigram_model(tokenizer, logits)

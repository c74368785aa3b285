"""What the torch layers share with code that must work without torch, such as the model config and `lm.inference`.

That is the *shuffle*, the fixed permutation of a block-sparse layer's inputs, and the constants of the norm and the
*copy head*. The copy head finds *matches*, which are earlier occurrences of the latest bytes, and raises the logits of
the bytes that followed them.
"""

from __future__ import annotations

import hashlib

import numpy as np
import numpy.typing as npt

NORM_EPSILON = 1e-6
"""Added to the mean square in the RMS norm, so that an input of zeros gives zeros."""
COPY_GAIN_SCALE = 8.0
"""The copy head's output is scaled by this constant times a learned `gain`.

A small change of `gain` thus has a large effect, so the output's scale adapts quickly at an ordinary learning rate.
"""
COPY_WINDOW = 4096
"""How many tokens back the copy head searches for matches."""
MAX_MATCH_LOGIT = 40.0
"""The copy head weights each match by exp(a learned value). Clamping that value to this maximum prevents overflow."""
MIN_LOG_PRIOR = -20.0
"""The lower bound of the copy head's learned `prior`.

The head divides by `exp(prior) + total weight of the matches`. The bound prevents 0 / 0 when there is no match.
"""


def sample_permutation(size: int, *, seed: int = 0, name: str = "") -> npt.NDArray[np.int64]:
    """Sample a random permutation of `range(size)`. The same `seed` and `name` give the same result on any machine."""
    # A standardized hash, because the random generators of NumPy and torch may change between releases.
    random_bytes = hashlib.shake_128(f"{seed}:{name}".encode()).digest(8 * size)
    return np.argsort(np.frombuffer(random_bytes, "<u8"), kind="stable")

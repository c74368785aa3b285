"""What the torch layers share with code that must work without torch, such as the model config and `inference`.

That is the shuffle of a block-sparse layer's inputs, and the constants of the norm and the copy head.
"""

from __future__ import annotations

import hashlib

import numpy as np
import numpy.typing as npt

NORM_EPSILON = 1e-6
"""Added to the mean square in the RMS norm, so that an input of zeros gives zeros."""
COPY_WINDOW = 1024
"""How many tokens the copy head looks back."""
COPY_CHUNK_TOKENS = 256
"""The tokens per sequence that the copy head's torch implementation processes at once, which bounds its memory."""
MAX_COPY_EXPONENT = 30.0
"""The copy head multiplies two exponentials. Limiting both exponents to this keeps the product finite in float32."""


def sample_permutation(size: int, *, seed: int = 0, name: str = "") -> npt.NDArray[np.int64]:
    """Sample a random permutation of `range(size)`. The same `seed` and `name` give the same result on any machine."""
    # A standardized hash, because the random generators of NumPy and torch may change between releases.
    random_bytes = hashlib.shake_128(f"{seed}:{name}".encode()).digest(8 * size)
    return np.argsort(np.frombuffer(random_bytes, "<u8"), kind="stable")

"""Forward and backward kernels of the copy head.

The copy head finds earlier positions that match the most recent bytes, and raises the logits of the bytes that followed
them. These functions require the compiled kernels. `snn/copy_head.py` has the equations and the torch reference
implementation.

Shapes: T tokens of history, L most recent tokens (which get an output), B batch, K maximum match length, D distances.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import flat_view, native

Floats = npt.NDArray[np.float32]
Tokens = npt.NDArray[np.int64]


def copy_head_forward(
    tokens: Tokens, weight: Floats, decay: Floats, prior: float, gain: float, *, logits: Floats
) -> None:
    """Write the copy head's contribution to the logits.

    Args:
        tokens: Token history [T, B], with -1 as padding before the start of a sequence.
        weight: Weight of a match by its length [K + 1].
        decay: Factor on that weight by the match's distance [D].
        prior: Added to the total weight before normalizing.
        gain: Scales the normalized weights.
        logits: Output [L, B, 256].
    """
    native.copy_head_forward(
        flat_view(tokens), weight, decay, prior, gain, flat_view(logits), tokens.shape[1], logits.shape[0]
    )


def copy_head_backward(
    tokens: Tokens, weight: Floats, decay: Floats, prior: float, gain: float, grad: Floats
) -> tuple[Floats, Floats, Floats]:
    """Given the gradient of the logits, return those of `weight`, `decay` and the pair (prior, gain)."""
    gradients = np.empty_like(weight), np.empty_like(decay), np.empty(2, np.float32)
    native.copy_head_backward(
        flat_view(tokens), weight, decay, prior, gain, flat_view(grad), *gradients, tokens.shape[1], grad.shape[0]
    )
    return gradients

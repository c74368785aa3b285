"""Forward and backward kernels of the copy head, a layer that predicts bytes by copying from earlier in the text.

A *match* is an earlier position where the text ended in the same bytes as it does now. A match that is n bytes long and
lies d tokens back has the score `weight[n] * decay[d - 1]`, and it votes for the byte that followed it:

    logit[x] = gain * (total score of the matches that vote for byte x) / (prior + total score of all matches)

`lm/layers/copy_head.py` has the torch reference implementation.

Shapes: T tokens of history, L tokens that get logits (the last L of the history), B batch, K maximum match length,
D maximum distance of a match.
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
    """Write the copy head's share of the logits.

    Args:
        tokens: Token history [T, B], with -1 as padding before the start of a sequence.
        weight: Score of a match for each length from 0 to K, shape [K + 1].
        decay: Factor on that score for each distance from 1 to D, shape [D].
        prior: Constant in the denominator. It keeps the logits small while the matches are weak.
        gain: Output scale. No value written to `logits` exceeds it in magnitude.
        logits: Output [L, B, 256].
    """
    native.copy_head_forward(
        flat_view(tokens), weight, decay, prior, gain, flat_view(logits), tokens.shape[1], logits.shape[0]
    )


def copy_head_backward(
    tokens: Tokens, weight: Floats, decay: Floats, prior: float, gain: float, grad: Floats
) -> tuple[Floats, Floats, Floats]:
    """Backpropagate `grad` [L, B, 256], the gradient of the logits.

    Returns:
        The gradient of `weight`, the gradient of `decay`, and a two-element array with the gradients of `prior` and
        `gain`.
    """
    gradients = np.empty_like(weight), np.empty_like(decay), np.empty(2, np.float32)
    native.copy_head_backward(
        flat_view(tokens), weight, decay, prior, gain, flat_view(grad), *gradients, tokens.shape[1], grad.shape[0]
    )
    return gradients

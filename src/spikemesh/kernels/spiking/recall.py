"""`recall_forward` and `recall_backward`: what followed earlier, where a text agreed with its last bytes.

Compiled code only; `snn/copy_head.py` has the equations, and its twin in torch.

Letters: T tokens that are known, L last ones of them for which something is recalled, B batch, K bytes that are
compared, D distances. `weight` is [K + 1], of a place where so many bytes agree; `decayed` is [D].
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import native

Floats = npt.NDArray[np.float32]
Tokens = npt.NDArray[np.int64]


def recall_forward(
    tokens: Tokens, weight: Floats, decayed: Floats, prior: float, gain: float, *, recalled: Floats
) -> None:
    """Tokens [T, B], -1 for none before a text begins -> `recalled` [L, B, 256]."""
    native.recall_forward(
        _flat(tokens), weight, decayed, prior, gain, _flat(recalled), tokens.shape[1], recalled.shape[0]
    )


def recall_backward(
    tokens: Tokens, weight: Floats, decayed: Floats, prior: float, gain: float, grad: Floats
) -> tuple[Floats, Floats, Floats]:
    """From the gradient of `recalled`, those of `weight`, of `decayed`, and of prior and gain [2]."""
    gradients = np.empty_like(weight), np.empty_like(decayed), np.empty(2, np.float32)
    native.recall_backward(
        _flat(tokens), weight, decayed, prior, gain, _flat(grad), *gradients, tokens.shape[1], grad.shape[0]
    )
    return gradients


def _flat(array: npt.NDArray[np.float32] | npt.NDArray[np.int64]) -> npt.NDArray[np.float32 | np.int64]:
    """A view: what is written to it is written to the array."""
    if not array.flags.c_contiguous:
        raise ValueError(f"expected contiguous arrays, got shape {array.shape}, strides {array.strides}")
    return array.reshape(-1)

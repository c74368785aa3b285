"""Forward and backward kernels of the copy head, a layer that raises the logits of a document's recent tokens.

Each recent token votes for itself with the strength `weight[n] * decay[age]`, where n is its *match length*. With
`votes[x]` as the total for the token x:

    output[x] = logit[x] + gain * log(1 + votes[x] * exp(-damping * logit[x]))

`models/spiking/layers/copy_head.py` explains this, and has the torch reference implementation.

Shapes: T tokens of history, L tokens that get logits (the last L of the history), B batch, V vocabulary, K maximum
match length, W window.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import flat_view, native

Floats = npt.NDArray[np.float32]
Tokens = npt.NDArray[np.int64]


class CopyFactors(NamedTuple):
    """The learned numbers of a copy head, or their gradients."""

    weight: Floats
    """The strength of a vote for each match length from 0 to K, as [K + 1]."""
    decay: Floats
    """The factor on that strength for each age from 0 on, as [W]. Older tokens do not vote."""
    gain: float
    damping: float


def copy_head_forward(logits: Floats, tokens: Tokens, factors: CopyFactors, *, output: Floats) -> None:
    """Write the raised `logits` [L, B, V] to `output`, given the history `tokens` [T, B]."""
    _, batch_size, vocab_size = logits.shape
    native.copy_head_forward(flat_view(logits), flat_view(tokens), *factors, flat_view(output), batch_size, vocab_size)


def copy_head_backward(
    logits: Floats, tokens: Tokens, factors: CopyFactors, grad_output: Floats, *, grad_logits: Floats
) -> CopyFactors:
    """Backpropagate `grad_output` [L, B, V]. Write the gradient of `logits`, and return those of `factors`."""
    _, batch_size, vocab_size = logits.shape
    grad_weight = np.empty_like(factors.weight)
    grad_decay = np.empty_like(factors.decay)
    grad_scalars = np.empty(2, np.float32)
    inputs = flat_view(logits), flat_view(tokens), *factors, flat_view(grad_output)
    outputs = flat_view(grad_logits), grad_weight, grad_decay, grad_scalars
    native.copy_head_backward(*inputs, *outputs, batch_size, vocab_size)
    return CopyFactors(grad_weight, grad_decay, *grad_scalars.tolist())

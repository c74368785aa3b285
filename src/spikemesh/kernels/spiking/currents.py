"""Compute a spiking model's input currents: an embedding lookup fused with a depthwise causal convolution.

    u[t] = sum over k of mix[k] * embedding[token[t-k]]

The torch reference implementation is `SpikingLM.input_currents`, whose forward pass gives bit-identical results. All
float arrays are contiguous float32.

Shapes: L tokens, B batch, K convolution size, V vocabulary size, D channels.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import flat_view, native

Floats = npt.NDArray[np.float32]
Tokens = npt.NDArray[np.int64]


def currents_forward(history: Tokens, embedding: Floats, mix: Floats, *, u: Floats, num_threads: int = 1) -> None:
    """Write the input currents to `u` [D, L, B].

    Args:
        history: Token IDs [K - 1 + L, B]: the K - 1 tokens before the input, followed by the L input tokens. Negative
            values are padding and contribute nothing.
        embedding: Token embeddings [V, D].
        mix: Convolution kernel [K, D]. `mix[k]` multiplies the embedding of the token k steps back.

    Raises:
        ValueError: If a token ID is V or larger, or the shapes do not match.
    """
    arrays = flat_view(history), flat_view(embedding), flat_view(mix), flat_view(u)
    native.currents_forward(*arrays, *_sizes(history, mix), num_threads)


def currents_backward(
    history: Tokens,
    embedding: Floats,
    mix: Floats,
    grad_u: Floats,
    *,
    grad_embedding: Floats,
    grad_mix: Floats,
    num_threads: int = 1,
) -> None:
    """Given `grad_u` [D, L, B], write the gradients `grad_embedding` [V, D] and `grad_mix` [K, D]."""
    arrays = flat_view(history), *map(flat_view, (embedding, mix, grad_u, grad_embedding, grad_mix))
    native.currents_backward(*arrays, *_sizes(history, mix), num_threads)


def _sizes(history: Tokens, mix: Floats) -> tuple[int, int]:
    return mix.shape[0], history.shape[1]

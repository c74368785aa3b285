"""Turn a model's predictions into the cross-entropy of each token.

Shape letters: B is the batch size, L the sequence length and V the vocabulary's size.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from spikemesh.lm.train.compiling import compile_function
from spikemesh.lm.train.modules import Forward, RecurrentState
from spikemesh.lm.train.pass_memory import LOSS_CHUNK_LOGITS

IGNORED_TARGET = -100
"""The default `ignore_index` of `F.cross_entropy`."""


class Losses(NamedTuple):
    """A model's `Output` with the cross-entropy [B, L] in place of the logits. All losses are float32."""

    nats: Tensor
    state: RecurrentState | None
    terms: Mapping[str, Tensor]


Objective = Callable[[Tensor, RecurrentState | None], Losses]
"""Predicts each token of sequences [B, L + 1] from those before it, from a state or None."""


def split_targets(sequences: Tensor) -> tuple[Tensor, Tensor]:
    """Return the inputs and the targets [B, L] of `sequences` [B, L + 1]. A masked token is read, but is no target."""
    ids = torch.maximum(sequences, ~sequences)
    return ids[:, :-1], sequences[:, 1:].masked_fill(sequences[:, 1:] < 0, IGNORED_TARGET)


def compute_losses(
    forward: Forward,
    sequences: Tensor,
    state: RecurrentState | None = None,
    *,
    in_chunks: bool = False,
    is_compiled: bool = False,
) -> Losses:
    """Compute the `Objective` of any model. `cross_entropy` explains the options."""
    tokens, targets = split_targets(sequences)
    output = forward(tokens, state)
    terms = {name: term.float() for name, term in output.losses.items()}  # The loss scale would overflow fp16.
    nats = cross_entropy(output.logits, targets, in_chunks=in_chunks, is_compiled=is_compiled)
    return Losses(nats, output.state, terms)


def cross_entropy(logits: Tensor, targets: Tensor, *, in_chunks: bool = False, is_compiled: bool = False) -> Tensor:
    """Return the loss [B, L] of each of the `targets` [B, L] in nats.

    Args:
        in_chunks: Whether to save memory by computing the probabilities of a few tokens at a time, and again in the
            backward pass. `F.linear_cross_entropy` would save more, but only if the logits come from a linear layer.
        is_compiled: Whether to use `torch.compile`, which never stores the logits in float32.
    """
    compute = compile_function(_flat_cross_entropy) if is_compiled else _flat_cross_entropy
    is_time_major = logits.stride(1) > logits.stride(0)
    if is_time_major:  # Flattening the logits in the order of their memory needs no copy.
        logits = logits.transpose(0, 1)
        targets = targets.T
    if in_chunks and logits.numel() > LOSS_CHUNK_LOGITS:
        chunk_tokens = LOSS_CHUNK_LOGITS // logits.shape[2]
        logit_chunks = torch.split(logits.flatten(0, 1), chunk_tokens)
        chunks = zip(logit_chunks, torch.split(targets.flatten(), chunk_tokens), strict=True)
        nats = torch.cat(
            [checkpoint(compute, *chunk, use_reentrant=False, preserve_rng_state=False) for chunk in chunks]
        )
    else:
        nats = compute(logits.flatten(0, 1), targets.flatten())
    nats = nats.view(targets.shape)
    return nats.T if is_time_major else nats


def _flat_cross_entropy(logits: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(logits.float(), targets, reduction="none")

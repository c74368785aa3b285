"""The parts of a training step: the next-byte loss, gradient clipping and the optimizer's step.

The caller passes in the learning rate. The schedule follows the progress of the whole distributed run instead of this
process's step count, so a worker that joins late uses the same learning rate as the others.

Shape letters: B is the batch size and L is the sequence length.
"""

from __future__ import annotations

import math
from itertools import pairwise

import torch
import torch.nn.functional as F
from torch import Tensor

from spikemesh.lm.model import FusedModel, ModelState, SpikingLM
from spikemesh.lm.train.adamw import AdamW
from spikemesh.lm.train.config import TrainConfig


def clip_and_step(model: SpikingLM, optimizer: AdamW, grad_norm: Tensor, lr: float, train_config: TrainConfig) -> None:
    """Clip the gradients, whose norm is `grad_norm`, and step the optimizer. Discard gradients that are not finite."""
    if not math.isfinite(grad_norm):
        model.zero_grad()
        return
    # `clip_grads_with_norm_` would copy this factor to the device, and multiply by it even if it is 1.
    factor = float(train_config.grad_clip / (grad_norm + 1e-6))
    if factor < 1:
        torch._foreach_mul_([values.grad for values in model.parameters() if values.grad is not None], factor)
    with torch.no_grad():
        optimizer.step(lr)


def next_byte_loss(model: SpikingLM | FusedModel, sequences: Tensor) -> Tensor:
    """Return the mean next-byte cross-entropy of `sequences` [B, L + 1], in nats."""
    sequences = _upload(sequences, model.device)
    logits, _ = model(sequences[:, :-1])
    return F.cross_entropy(logits.flatten(0, 1), sequences[:, 1:].flatten())


def tbptt_loss(
    model: SpikingLM | FusedModel, sequences: Tensor, resets: Tensor, state: ModelState | None
) -> tuple[Tensor, ModelState]:
    """Compute the next-byte loss for truncated backpropagation through time (TBPTT).

    The model continues from its recurrent state after the preceding sequences.

    Args:
        model: The model to run.
        sequences: Tokens [B, L + 1].
        resets: A mask [B, L]. If entry [b, t] is true, the state of row b is reset before it reads token t.
        state: The state after the preceding sequences, or None for the initial state.

    Returns:
        The mean loss in nats, and the final state, detached from the autograd graph.
    """
    sequences = _upload(sequences, model.device)
    logits, state = forward_with_resets(model, sequences[:, :-1], resets, state)
    return F.cross_entropy(logits.flatten(0, 1), sequences[:, 1:].flatten()), state.detach()


def forward_with_resets(
    model: SpikingLM | FusedModel, tokens: Tensor, resets: Tensor, state: ModelState | None
) -> tuple[Tensor, ModelState]:
    """Run `model(tokens, state)`, resetting a row's state before each token where `resets` [B, L] is true.

    The forward pass is split at every position where any row resets, so batches with many short documents are slower.
    """
    state = model.initial_state(len(tokens)) if state is None else state
    boundaries = {0, tokens.shape[1], *resets.any(0).nonzero().flatten().tolist()}
    resets = _upload(resets, tokens.device)
    segment_logits = []
    for start, stop in pairwise(sorted(boundaries)):
        logits, state = model(tokens[:, start:stop], state.reset_rows(resets[:, start]))
        segment_logits.append(logits)
    return torch.cat(segment_logits, 1), state


def _upload(x: Tensor, device: torch.device) -> Tensor:
    """Copy a tensor to the device. On CUDA, do not wait for the work that is queued there."""
    if device.type == "cuda" and x.is_cpu:
        x = x.pin_memory()
    return x.to(device, non_blocking=device.type in ("cuda", "meta"))

"""The parts of a training step: the next-token loss, gradient clipping and the optimizer's step.

The caller passes in the learning rate. The schedule follows the progress of the whole distributed run instead of this
process's step count, so a worker that joins late uses the same learning rate as the others.

Shape letters: B is the batch size and L is the sequence length.
"""

from __future__ import annotations

import math

import torch
import torch.nn.functional as F
from torch import Tensor

from spikemesh.lm.model import FusedModel, ModelState, SpikingLM
from spikemesh.lm.train.config import TrainConfig
from spikemesh.lm.train.optimizer import InnerOptimizer


def clip_and_step(
    model: SpikingLM, optimizer: InnerOptimizer, grad_norm: Tensor, lr: float, train_config: TrainConfig
) -> None:
    """Clip the gradients, whose norm is `grad_norm`, and step the optimizer. Discard gradients that are not finite."""
    if not math.isfinite(grad_norm):
        model.zero_grad()
        return
    # `clip_grads_with_norm_` would copy this factor to the device, and multiply by it even if it is 1.
    factor = float(train_config.grad_clip / (grad_norm + 1e-6))
    if factor < 1:
        torch._foreach_mul_([values.grad for values in model.parameters() if values.grad is not None], factor)
    optimizer.step(lr)


def next_token_loss(
    model: SpikingLM | FusedModel, sequences: Tensor, state: ModelState | None = None
) -> tuple[Tensor, ModelState]:
    """Compute the cross-entropy of predicting each token of `sequences` [B, L + 1] from those before it.

    Args:
        model: The model to run.
        sequences: The tokens, on any device.
        state: The state after the preceding sequences, or None for the initial state.

    Returns:
        The mean loss in nats per token, and the final state, detached from the autograd graph.
    """
    sequences = upload(sequences, model.device)
    logits, state = model(sequences[:, :-1], state)
    # In memory, time is the outer axis of the logits. Flattening them in that order needs no copy.
    loss = F.cross_entropy(logits.transpose(0, 1).flatten(0, 1), sequences[:, 1:].T.flatten())
    return loss, state.detach()


def upload(x: Tensor, device: torch.device) -> Tensor:
    """Copy a tensor to the device. On CUDA, do not wait for the work that is queued there."""
    if device.type == "cuda" and x.is_cpu:
        x = x.pin_memory()
    return x.to(device, non_blocking=device.type in ("cuda", "meta"))

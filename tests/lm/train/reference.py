"""A plain training step on a given batch, without micro-batches, loss scaling or carried state."""

from __future__ import annotations

from torch import Tensor, nn

from spikemesh.lm.train import InnerOptimizer, TrainConfig
from spikemesh.lm.train.step import clip_and_step, next_token_loss
from spikemesh.models.spiking.model import SpikingLM


def train_step(
    model: SpikingLM, optimizer: InnerOptimizer, sequences: Tensor, lr: float, train_config: TrainConfig
) -> float:
    """Take one optimizer step on `sequences` [B, L + 1], and return their loss in nats per token."""
    loss, _ = next_token_loss(model, sequences)
    loss.backward()
    grad_norm = nn.utils.get_total_norm([values.grad for values in model.parameters() if values.grad is not None])
    clip_and_step(model, optimizer, grad_norm, lr, train_config)
    return loss.item()

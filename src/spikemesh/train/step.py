"""One step of a worker's local training: the next-byte loss, gradient clipping and AdamW.

The caller passes in the learning rate. The schedule follows the progress of the whole distributed run instead of this
process's step count, so a worker that joins late uses the same learning rate as the others.

Shape letters: B is the batch size and L is the sequence length.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.optim.adamw import adamw

from spikemesh.models import Graph, ModelState, SpikingLM
from spikemesh.models.graph import READOUT, STREAM
from spikemesh.train.config import TrainConfig


@dataclass(frozen=True)
class StepResult:
    """The mean loss in nats per byte, the gradient norm before clipping, and the number of tokens in the batch."""

    loss: float
    grad_norm: float
    num_tokens: int


class AdamW:
    """AdamW (Loshchilov and Hutter 2019) with per-tensor learning rates, using PyTorch's fused kernel.

    This class replaces `torch.optim.AdamW`, whose constructor imports PyTorch's compiler (140 MB and one second).
    """

    def __init__(self, model: SpikingLM, train_config: TrainConfig) -> None:
        self._train_config, self._parameters = train_config, dict(sorted(model.named_parameters()))
        self._groups: dict[_ParamGroup, list[str]] = {}
        for name in self._parameters:
            self._groups.setdefault(_get_param_group(name, model.graph, train_config), []).append(name)
        self.exp_avg = {name: torch.zeros_like(values) for name, values in self._parameters.items()}
        self.exp_avg_sq = {name: torch.zeros_like(values) for name, values in self._parameters.items()}
        """The first and second moments of the gradient, by parameter name."""
        self.num_steps = 0
        self.in_swarm = False
        """Whether other workers train too. While True, a nonzero `swarm_beta1` in the config replaces `beta1`."""

    @property
    def lr_multipliers(self) -> dict[str, float]:
        """The factor by which each parameter's learning rate differs from the `lr` passed to `step`."""
        return {name: group.lr_multiplier for group, names in self._groups.items() for name in names}

    def reset(self) -> None:
        """Clear the moments and the step count."""
        for moment in (*self.exp_avg.values(), *self.exp_avg_sq.values()):
            moment.zero_()
        self.num_steps = 0

    def step(self, lr: float) -> None:
        """Update the parameters from their gradients, and then clear the gradients."""
        for group, names in self._groups.items():
            params_with_grad = {
                name: self._parameters[name] for name in names if self._parameters[name].grad is not None
            }
            adamw(
                [*params_with_grad.values()],
                [values.grad for values in params_with_grad.values() if values.grad is not None],
                [self.exp_avg[name] for name in params_with_grad],
                [self.exp_avg_sq[name] for name in params_with_grad],
                [],
                [torch.tensor(float(self.num_steps), device=values.device) for values in params_with_grad.values()],
                fused=True,
                amsgrad=False,
                beta1=(self.in_swarm and self._train_config.swarm_beta1) or self._train_config.beta1,
                beta2=self._train_config.beta2,
                lr=lr * group.lr_multiplier,
                weight_decay=group.weight_decay,
                eps=1e-8,
                maximize=False,
            )
        self.num_steps += 1
        for values in self._parameters.values():
            values.grad = None


class _ParamGroup(NamedTuple):
    """The optimizer options that a group of parameters shares."""

    lr_multiplier: float
    weight_decay: float


def _get_param_group(name: str, graph: Graph, train_config: TrainConfig) -> _ParamGroup:
    """Return the learning-rate multiplier and the weight decay of the parameter `name`.

    Only projections (the weight matrices between layers) have weight decay. The projection that targets `READOUT` is
    the output head.
    """
    if name == graph.embedding_name or name in {table.name for table in graph.ngrams}:
        return _ParamGroup(train_config.embedding_lr_mult, 0.0)
    if name not in graph.projections:
        return _ParamGroup(1.0, 0.0)
    projection = graph.projections[name]
    multiplier = train_config.head_lr_mult if projection.target == READOUT else 1.0
    if projection.target == STREAM:
        multiplier /= graph.num_layers**train_config.depth_lr_exponent
    if train_config.lr_base_fan_in:
        multiplier *= train_config.lr_base_fan_in / projection.fan_in
    return _ParamGroup(multiplier, train_config.weight_decay)


def train_step(
    model: SpikingLM, optimizer: AdamW, sequences: Tensor, lr: float, train_config: TrainConfig
) -> StepResult:
    """Take one optimizer step on the next-byte loss of `sequences` [B, L + 1]."""
    loss = next_byte_loss(model, sequences)
    return backward_and_step(model, optimizer, loss, lr, train_config, sequences[:, 1:].numel())


def backward_and_step(
    model: SpikingLM, optimizer: AdamW, loss: Tensor, lr: float, train_config: TrainConfig, num_tokens: int
) -> StepResult:
    """Backpropagate `loss`, clip the gradients and step the optimizer. `loss` is a mean over `num_tokens` tokens."""
    loss.backward()  # type: ignore[no-untyped-call]
    grad_norm = nn.utils.get_total_norm([values.grad for values in model.parameters() if values.grad is not None])
    clip_and_step(model, optimizer, grad_norm, lr, train_config)
    return StepResult(loss.item(), float(grad_norm), num_tokens)


def clip_and_step(model: SpikingLM, optimizer: AdamW, grad_norm: Tensor, lr: float, train_config: TrainConfig) -> None:
    """Clip the gradients, whose norm is `grad_norm`, and step the optimizer. Discard gradients that are not finite."""
    if not math.isfinite(grad_norm):
        model.zero_grad()
        return
    nn.utils.clip_grads_with_norm_(model.parameters(), train_config.grad_clip, grad_norm)
    with torch.no_grad():
        optimizer.step(lr)


def next_byte_loss(model: SpikingLM, sequences: Tensor) -> Tensor:
    """Return the mean next-byte cross-entropy of `sequences` [B, L + 1], in nats."""
    sequences = sequences.to(model.delay_mix.device)
    logits, _ = model(sequences[:, :-1])
    return F.cross_entropy(logits.flatten(0, 1), sequences[:, 1:].flatten())


def tbptt_loss(
    model: SpikingLM, sequences: Tensor, resets: Tensor, state: ModelState | None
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
    sequences = sequences.to(model.delay_mix.device)
    logits, state = forward_with_resets(model, sequences[:, :-1], resets, state)
    return F.cross_entropy(logits.flatten(0, 1), sequences[:, 1:].flatten()), state.detach()


def forward_with_resets(
    model: SpikingLM, tokens: Tensor, resets: Tensor, state: ModelState | None
) -> tuple[Tensor, ModelState]:
    """Run `model(tokens, state)`, resetting a row's state before each token where `resets` [B, L] is true.

    The forward pass is split at every position where any row resets, so batches with many short documents are slower.
    """
    state = model.initial_state(len(tokens)) if state is None else state
    boundaries = {0, tokens.shape[1], *resets.any(0).nonzero().flatten().tolist()}
    resets = resets.to(tokens.device)
    segment_logits = []
    for start, stop in pairwise(sorted(boundaries)):
        logits, state = model(tokens[:, start:stop], state.reset_rows(resets[:, start]))
        segment_logits.append(logits)
    return torch.cat(segment_logits, 1), state

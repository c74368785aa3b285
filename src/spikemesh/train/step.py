"""The inner loop: plain PyTorch, one step on one screen.

What is different here: the learning rate follows the *run's* progress, handed in from outside, not this process's
step count, so that a volunteer that joins late trains at the rate the others train at.

Shapes: B batch, L token.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.optim.adamw import adamw

from spikemesh.models import Graph, ModelState, SpikingLM
from spikemesh.models.graph import READOUT
from spikemesh.train.config import TrainConfig


@dataclass(frozen=True)
class StepResult:
    """One inner step: mean loss in nats per byte, the gradient's norm before clipping, bytes trained on."""

    loss: float
    grad_norm: float
    num_tokens: int


class AdamW:
    """AdamW (Loshchilov & Hutter 2019) over a model's parameters, in torch's fused kernel.

    The class of torch loads its compiler when it is made, which costs each volunteer 140 MB and a second.
    """

    def __init__(self, model: SpikingLM, recipe: TrainConfig) -> None:
        self._recipe, self._parameters = recipe, dict(sorted(model.named_parameters()))
        self._groups: dict[_Group, list[str]] = {}
        for name in self._parameters:
            self._groups.setdefault(_group(name, model.graph, recipe), []).append(name)
        self.first = {name: torch.zeros_like(values) for name, values in self._parameters.items()}
        self.second = {name: torch.zeros_like(values) for name, values in self._parameters.items()}
        """Moments of the gradient, by parameter."""
        self.num_steps = 0
        self.is_shared = False
        """Others move the weights too (decision 033)."""

    @property
    def rate_scales(self) -> dict[str, float]:
        """By parameter: its learning rate, relative to that of a step."""
        return {name: group.rate_scale for group, names in self._groups.items() for name in names}

    def step(self, rate: float) -> None:
        """By the gradients that are there, which are gone then."""
        for group, names in self._groups.items():
            held = {name: self._parameters[name] for name in names if self._parameters[name].grad is not None}
            adamw(
                [*held.values()],
                [values.grad for values in held.values() if values.grad is not None],
                [self.first[name] for name in held],
                [self.second[name] for name in held],
                [],
                [torch.tensor(float(self.num_steps), device=values.device) for values in held.values()],
                fused=True,
                amsgrad=False,
                beta1=(self.is_shared and self._recipe.shared_beta1) or self._recipe.beta1,
                beta2=self._recipe.beta2,
                lr=rate * group.rate_scale,
                weight_decay=group.weight_decay,
                eps=1e-8,
                maximize=False,
            )
        self.num_steps += 1
        for values in self._parameters.values():
            values.grad = None


class _Group(NamedTuple):
    """Parameters that are stepped alike."""

    rate_scale: float
    weight_decay: float


def _group(name: str, graph: Graph, recipe: TrainConfig) -> _Group:
    if name == graph.embedding or name in {table.name for table in graph.ngrams}:
        return _Group(recipe.embedding_rate_scale, 0.0)
    if name not in graph.projections:
        return _Group(1.0, 0.0)
    projection = graph.projections[name]
    scale = recipe.head_rate_scale if projection.target == READOUT else 1.0
    if recipe.learning_rate_fan_in:
        scale *= recipe.learning_rate_fan_in / projection.fan_in
    return _Group(scale, recipe.weight_decay)


def train_step(model: SpikingLM, optimiser: AdamW, windows: Tensor, rate: float, recipe: TrainConfig) -> StepResult:
    """Predict every next byte of `windows` [B, L + 1] and take one step at learning rate `rate`."""
    return descend(model, optimiser, next_byte_loss(model, windows), rate, recipe, windows[:, 1:].numel())


def descend(
    model: SpikingLM, optimiser: AdamW, loss: Tensor, rate: float, recipe: TrainConfig, num_tokens: int
) -> StepResult:
    """One step down the `loss`, a mean over `num_tokens`."""
    loss.backward()  # type: ignore[no-untyped-call]
    grad_norm = nn.utils.clip_grad_norm_(model.parameters(), recipe.grad_clip)
    with torch.no_grad():
        optimiser.step(rate)
    return StepResult(loss.item(), float(grad_norm), num_tokens)


def next_byte_loss(model: SpikingLM, windows: Tensor) -> Tensor:
    """Mean cross-entropy, in nats, of every byte of `windows` [B, L + 1] given the bytes before it."""
    windows = windows.to(model.delay_mix.device)
    logits, _ = model(windows[:, :-1])
    return F.cross_entropy(logits.flatten(0, 1), windows[:, 1:].flatten())


def carried_loss(
    model: SpikingLM, windows: Tensor, begins: Tensor, state: ModelState | None
) -> tuple[Tensor, ModelState]:
    """As `next_byte_loss`, given also what came before the windows, as `state` has it; and the state behind them."""
    windows = windows.to(model.delay_mix.device)
    logits, state = read_documents(model, windows[:, :-1], begins, state)
    return F.cross_entropy(logits.flatten(0, 1), windows[:, 1:].flatten()), state.detached()


def read_documents(
    model: SpikingLM, tokens: Tensor, begins: Tensor, state: ModelState | None
) -> tuple[Tensor, ModelState]:
    """As `model(tokens, state)`, but a row is at rest again where `begins` [B, L] says that a document does.

    All rows are read up to the next place where one of them begins, so many short documents take longer.
    """
    begins = begins.to(tokens.device)
    state = model.initial_state(len(tokens)) if state is None else state
    places = {0, tokens.shape[1], *begins.any(0).nonzero().flatten().tolist()}
    parts = []
    for start, stop in pairwise(sorted(places)):
        logits, state = model(tokens[:, start:stop], state.rested(begins[:, start]))
        parts.append(logits)
    return torch.cat(parts, 1), state

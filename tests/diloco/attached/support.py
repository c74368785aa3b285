"""A small model with an ordinary training loop, for tests of `spikemesh.attach`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

import spikemesh
from testbed import hang

LOOPBACK = {"bind": "127.0.0.1:0"}
INPUTS = torch.randn(32, 8, generator=torch.Generator().manual_seed(1))
TARGETS = INPUTS[:, :2].sin()


def make_model(seed: int = 0, *, width: int = 32, batch_norm: bool = False) -> nn.Sequential:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(8, width), nn.BatchNorm1d(width) if batch_norm else nn.Tanh(), nn.Linear(width, 2))


class Loop:
    """A model and its optimizer, which is AdamW by default."""

    def __init__(self, model: nn.Module | None = None, optimizer: Any = None, *, lr: float = 1e-2) -> None:
        self.model = make_model() if model is None else model
        self.optimizer = optimizer or torch.optim.AdamW(self.model.parameters(), lr=lr)

    def attach(self, run: str | Path, **options: Any) -> spikemesh.Swarm:
        options = {"sync_every": 3, "options": LOOPBACK, "exit_timeout_s": hang.HANG_S, **options}
        return spikemesh.attach(self.model, self.optimizer, run, **options)

    def compute_loss(self) -> Tensor:
        outputs = self.model(INPUTS.to(next(self.model.parameters()).dtype))
        return (outputs.float() - TARGETS).square().mean()

    def train(self, num_steps: int = 1) -> None:
        def closure() -> Tensor:
            self.optimizer.zero_grad()
            (loss := self.compute_loss()).backward()
            return loss

        for _ in range(num_steps):
            self.optimizer.step(closure)

    def idle(self, num_steps: int = 1) -> None:
        """Take steps that change nothing, so that the node can do its work."""
        self.optimizer.zero_grad()
        for _ in range(num_steps):
            self.optimizer.step()

    def idle_until(self, condition: Callable[[], bool]) -> None:
        hang.wait_until(condition, lambda: "the loop is idling", self.idle)

    @property
    def weights(self) -> Tensor:
        return torch.cat([parameter.detach().float().flatten() for parameter in self.model.parameters()])


def get_relative_error(actual: Tensor, expected: Tensor) -> float:
    return float((actual - expected).norm() / expected.norm())

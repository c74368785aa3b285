"""A small recurrent family with awkward parameters: a scalar, a transposed, a frozen and an unused one."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from spikemesh.lm.family import Family

WIDTH = 16


class Gru(nn.Module):
    def __init__(self, vocab_size: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(vocab_size, WIDTH)
        self.gru = nn.GRU(WIDTH, WIDTH, batch_first=True)
        self.scalar = nn.Parameter(torch.tensor(1.0))
        self.transposed = nn.Parameter(0.2 * torch.randn(vocab_size, WIDTH).T)
        self.frozen = nn.Parameter(torch.eye(WIDTH), requires_grad=False)
        self.unused = nn.Parameter(torch.ones(3))

    def forward(self, tokens: Tensor, state: list[Tensor] | None) -> tuple[Tensor, list[Tensor]]:
        outputs, hidden = self.gru(self.embedding(tokens), None if state is None else state[0][None])
        return self.scalar * outputs @ self.frozen @ self.transposed, [hidden[0]]


class GruFamily(Family):
    is_recurrent = True

    def build(self) -> nn.Module:
        return Gru(self.vocab_size)

"""A small family that is not the spiking model. It has tied weights, a buffer and dropout, and is not recurrent."""

from __future__ import annotations

from typing import ClassVar

import torch
from torch import Tensor, nn

import spikemesh

WIDTH = 8
SEQ_LEN = 16


class Module(nn.Module):
    def __init__(self, vocab_size: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(vocab_size, WIDTH)
        self.register_buffer("lengths", torch.arange(1.0, SEQ_LEN + 1)[:, None])  # A longer context is an error.
        self.dropout = nn.Dropout(0.5)
        self.head = nn.Linear(WIDTH, vocab_size)
        self.head.weight = self.embedding.weight

    def forward(self, tokens: Tensor) -> Tensor:
        means = self.embedding(tokens).cumsum(1) / self.lengths[: tokens.shape[1]]
        return self.head(self.dropout(torch.tanh(means)))


class Tied(spikemesh.Family):
    defaults: ClassVar = {"train.seq_len": SEQ_LEN, "train.batch_size": 4}

    def build(self) -> nn.Module:
        return Module(self.vocab_size)

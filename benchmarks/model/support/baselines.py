"""What spiking models are held against: dense ones as people train them, of as many weights as `nano`."""

from __future__ import annotations

from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor, nn

VOCAB = 256
MAX_TOKENS = 4096


@dataclass(frozen=True, kw_only=True)
class Shape:
    """Of a transformer."""

    width: int = 64
    hidden: int = 184
    num_layers: int = 4
    num_heads: int = 4


class LSTM(nn.Module):
    """`forward(tokens [B, L]) -> logits [B, L, 256]`: one layer (Hochreiter & Schmidhuber 1997), as torch starts it."""

    def __init__(self, width: int, hidden: int, *, seed: int) -> None:
        super().__init__()
        with torch.random.fork_rng():
            torch.manual_seed(seed)
            self.embedding = nn.Embedding(VOCAB, width)
            self.cells = nn.LSTM(width, hidden, batch_first=True)
            self.head = nn.Linear(hidden, VOCAB, bias=False)

    def forward(self, tokens: Tensor) -> Tensor:
        logits: Tensor = self.head(self.cells(self.embedding(tokens))[0])
        return logits


class Transformer(nn.Module):
    """`forward(tokens [B, L]) -> logits [B, L, 256]`.

    Pre-norm with RMSNorm (Zhang & Sennrich 2019), rotary positions (Su et al. 2021), SwiGLU (Shazeer 2020), no biases.
    It starts as torch does it: an embedding of 0.02, as in larger models, was up to 0.07 nats per byte worse.
    """

    def __init__(self, shape: Shape, *, seed: int) -> None:
        super().__init__()
        with torch.random.fork_rng():
            torch.manual_seed(seed)
            self.embedding = nn.Embedding(VOCAB, shape.width)
            self.layers = nn.ModuleList(_Layer(shape) for _ in range(shape.num_layers))
            self.norm = nn.RMSNorm(shape.width)
            self.head = nn.Linear(shape.width, VOCAB, bias=False)

    def multiplications(self, length: int) -> int:
        """For each token of a text of so many, on average: every weight of a matrix, and each token heard so far."""
        weights = sum(layer.weight.numel() for layer in self.modules() if isinstance(layer, nn.Linear))
        return weights + len(self.layers) * self.embedding.embedding_dim * (length + 1)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embedding(tokens)
        for layer in self.layers:
            x = layer(x)
        logits: Tensor = self.head(self.norm(x))
        return logits


class _Layer(nn.Module):
    angles: Tensor

    def __init__(self, shape: Shape) -> None:
        super().__init__()
        width, hidden = shape.width, shape.hidden
        self.num_heads = shape.num_heads
        self.before_attention, self.before_hidden = nn.RMSNorm(width), nn.RMSNorm(width)
        self.queries_keys_values = nn.Linear(width, 3 * width, bias=False)
        self.out = nn.Linear(width, width, bias=False)
        self.up, self.down = nn.Linear(width, 2 * hidden, bias=False), nn.Linear(hidden, width, bias=False)
        size = width // shape.num_heads
        frequencies = 10_000.0 ** -(torch.arange(0, size, 2) / size)
        self.register_buffer("angles", torch.outer(torch.arange(MAX_TOKENS), frequencies), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        batch, length, width = x.shape
        parts = self.queries_keys_values(self.before_attention(x)).view(batch, length, 3, self.num_heads, -1)
        queries, keys, values = parts.permute(2, 0, 3, 1, 4)
        heard = F.scaled_dot_product_attention(self._turned(queries), self._turned(keys), values, is_causal=True)
        x = x + self.out(heard.transpose(1, 2).reshape(batch, length, width))
        up, gate = self.up(self.before_hidden(x)).chunk(2, -1)
        result: Tensor = x + self.down(up * F.silu(gate))
        return result

    def _turned(self, x: Tensor) -> Tensor:
        angles = self.angles[: x.shape[2]]
        first, second = x.chunk(2, -1)
        cos, sin = angles.cos(), angles.sin()
        return torch.cat([first * cos - second * sin, first * sin + second * cos], -1)

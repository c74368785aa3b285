"""A standard transformer, which maps tokens [batch, length] to next-byte logits [batch, length, 256]."""

from __future__ import annotations

from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor, nn

VOCAB = 256
MAX_TOKENS = 4096
ROPE_BASE = 10_000.0


@dataclass(frozen=True, kw_only=True)
class Shape:
    """The dimensions of a transformer. The defaults give it 240,000 parameters."""

    width: int = 64
    hidden: int = 184
    num_layers: int = 4
    num_heads: int = 4


class Transformer(nn.Module):
    """A pre-norm decoder without biases.

    It uses RMSNorm (Zhang & Sennrich 2019), rotary position embeddings (Su et al. 2021) and SwiGLU (Shazeer 2020). It
    keeps torch's default initialization, because an embedding scale of 0.02, as in larger models, was up to 0.07 nats
    per byte worse.
    """

    def __init__(self, shape: Shape, *, seed: int) -> None:
        super().__init__()
        with torch.random.fork_rng():
            torch.manual_seed(seed)
            self.embedding = nn.Embedding(VOCAB, shape.width)
            self.layers = nn.ModuleList(_Layer(shape) for _ in range(shape.num_layers))
            self.norm = nn.RMSNorm(shape.width)
            self.head = nn.Linear(shape.width, VOCAB, bias=False)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.decode(self.embedding(tokens))

    def decode(self, x: Tensor) -> Tensor:
        """Map embeddings [batch, length, width] to logits."""
        for layer in self.layers:
            x = layer(x)
        logits: Tensor = self.head(self.norm(x))
        return logits


class _Layer(nn.Module):
    angles: Tensor

    def __init__(self, shape: Shape) -> None:
        super().__init__()
        width = shape.width
        hidden = shape.hidden
        self.num_heads = shape.num_heads
        self.attention_norm = nn.RMSNorm(width)
        self.mlp_norm = nn.RMSNorm(width)
        self.qkv = nn.Linear(width, 3 * width, bias=False)
        self.out = nn.Linear(width, width, bias=False)
        self.up = nn.Linear(width, 2 * hidden, bias=False)
        self.down = nn.Linear(hidden, width, bias=False)
        head_size = width // shape.num_heads
        frequencies = ROPE_BASE ** -(torch.arange(0, head_size, 2) / head_size)
        self.register_buffer("angles", torch.outer(torch.arange(MAX_TOKENS), frequencies), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        batch, length, width = x.shape
        parts = self.qkv(self.attention_norm(x)).view(batch, length, 3, self.num_heads, -1)
        queries, keys, values = parts.permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(self._rotate(queries), self._rotate(keys), values, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).reshape(batch, length, width))
        up, gate = self.up(self.mlp_norm(x)).chunk(2, -1)
        result: Tensor = x + self.down(up * F.silu(gate))
        return result

    def _rotate(self, x: Tensor) -> Tensor:
        angles = self.angles[: x.shape[2]]
        first, second = x.chunk(2, -1)
        cos = angles.cos()
        sin = angles.sin()
        return torch.cat([first * cos - second * sin, first * sin + second * cos], -1)

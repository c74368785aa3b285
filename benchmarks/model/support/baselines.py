"""A Llama-style transformer, which maps tokens [batch, length] to next-token logits [batch, length, vocabulary]."""

from __future__ import annotations

from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from spikemesh.lm.tokenizer import BYTE_VOCAB_SIZE

MAX_TOKENS = 4096
ROPE_BASE = 10_000.0


@dataclass(frozen=True, kw_only=True)
class Shape:
    """The dimensions of a transformer. With the defaults, it reads bytes and has 240,000 parameters.

    Attributes:
        qk_norm: Whether to normalize each head's queries and keys, which allows a higher learning rate.
    """

    vocab_size: int = BYTE_VOCAB_SIZE
    width: int = 64
    hidden: int = 184
    num_layers: int = 4
    num_heads: int = 4
    qk_norm: bool = False

    @property
    def head_size(self) -> int:
        return self.width // self.num_heads


class Transformer(nn.Module):
    """A pre-norm decoder without biases.

    It uses RMSNorm (Zhang & Sennrich 2019), rotary position embeddings (Su et al. 2021) and SwiGLU (Shazeer 2020). It
    keeps torch's default initialization, because an embedding scale of 0.02, as in larger models, was up to 0.07 nats
    per byte worse.
    """

    def __init__(self, shape: Shape) -> None:
        super().__init__()
        self.shape = shape
        self.embedding = nn.Embedding(shape.vocab_size, shape.width)
        self.layers = nn.ModuleList(_Layer(shape) for _ in range(shape.num_layers))
        self.norm = nn.RMSNorm(shape.width)
        self.head = nn.Linear(shape.width, shape.vocab_size, bias=False)

    def forward(self, tokens: Tensor) -> Tensor:
        logits: Tensor = self.head(self.compute_features(tokens))
        return logits

    def compute_features(self, tokens: Tensor) -> Tensor:
        """Return the input of the output layer [batch, length, width]."""
        x = self.embedding(tokens)
        for layer in self.layers:
            x = layer(x)
        features: Tensor = self.norm(x)
        return features


class _Layer(nn.Module):
    cos: Tensor
    sin: Tensor

    def __init__(self, shape: Shape) -> None:
        super().__init__()
        width = shape.width
        hidden = shape.hidden
        head_size = shape.head_size
        self.num_heads = shape.num_heads
        self.attention_norm = nn.RMSNorm(width)
        self.mlp_norm = nn.RMSNorm(width)
        self.query_norm = nn.RMSNorm(head_size) if shape.qk_norm else nn.Identity()
        self.key_norm = nn.RMSNorm(head_size) if shape.qk_norm else nn.Identity()
        self.qkv = nn.Linear(width, 3 * width, bias=False)
        self.out = nn.Linear(width, width, bias=False)
        self.up = nn.Linear(width, 2 * hidden, bias=False)
        self.down = nn.Linear(hidden, width, bias=False)
        frequencies = ROPE_BASE ** -(torch.arange(0, head_size, 2) / head_size)
        angles = torch.outer(torch.arange(MAX_TOKENS), frequencies).unsqueeze(1)
        self.register_buffer("cos", angles.cos(), persistent=False)
        self.register_buffer("sin", angles.sin(), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        batch, length, width = x.shape
        queries, keys, values = self.qkv(self.attention_norm(x)).view(batch, length, 3, self.num_heads, -1).unbind(2)
        queries = self._rotate(self.query_norm(queries))
        keys = self._rotate(self.key_norm(keys))
        by_head = [part.transpose(1, 2) for part in (queries, keys, values)]
        attended = F.scaled_dot_product_attention(*by_head, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).reshape(batch, length, width))
        up, gate = self.up(self.mlp_norm(x)).chunk(2, -1)
        result: Tensor = x + self.down(up * F.silu(gate))
        return result

    def _rotate(self, x: Tensor) -> Tensor:
        """Apply the position embedding to queries or keys [batch, length, heads, head size]."""
        first, second = x.chunk(2, -1)
        cos = self.cos[: x.shape[1]]
        sin = self.sin[: x.shape[1]]
        return torch.cat([first * cos - second * sin, first * sin + second * cos], -1)

"""A spiking transformer with snnTorch neurons, as a model family that volunteers can train.

    spikemesh init my-run --model spiking_transformer.py
    spikemesh join my-run

Each token is one time step. In a block, both attention and the hidden layer read the spikes of LIF neurons.

Shapes: B batch, L tokens, D width, V vocabulary.
"""

from typing import Annotated, ClassVar

import snntorch
import torch
import torch.nn.functional as F
from msgspec import Meta
from torch import nn

import spikemesh


class Neurons(nn.Module):
    """Turns currents [B, L, D] into binary spikes [B, L, D]."""

    def __init__(self, beta):
        super().__init__()
        self.lif = snntorch.Leaky(beta=beta, threshold=0.5)

    def forward(self, currents):
        potentials = torch.zeros_like(currents[:, 0])  # Every sequence starts at rest.
        all_spikes = []
        for current in currents.unbind(dim=1):
            spikes, potentials = self.lif(current, potentials)
            all_spikes.append(spikes)
        return torch.stack(all_spikes, dim=1)


class Block(nn.Module):
    def __init__(self, config):
        super().__init__()
        width = config.d_model
        self.num_heads = config.num_heads
        self.qkv = nn.Sequential(nn.LayerNorm(width), Neurons(config.beta), nn.Linear(width, 3 * width))
        self.attention_out = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width),
            Neurons(config.beta),
            nn.Linear(width, 4 * width),
            Neurons(config.beta),
            nn.Linear(4 * width, width),
        )

    def forward(self, x):
        heads = self.qkv(x).unflatten(2, (3 * self.num_heads, -1)).transpose(1, 2)
        queries, keys, values = heads.chunk(3, dim=1)
        attended = F.scaled_dot_product_attention(queries, keys, values, is_causal=True)
        x = x + self.attention_out(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class SpikingTransformer(spikemesh.Family):
    class Config(spikemesh.FamilyConfig):
        """The options for `--set model.NAME=VALUE`. Their bounds protect the volunteers' memory."""

        d_model: Annotated[int, Meta(ge=1, le=2048)] = 128
        num_layers: Annotated[int, Meta(ge=1, le=24)] = 2
        num_heads: Annotated[int, Meta(ge=1, le=32)] = 4
        beta: Annotated[float, Meta(ge=0, le=1)] = 0.3

    defaults: ClassVar = {"model.vocab_size": 1024, "train.seq_len": 64, "train.batch_size": 16}

    def build(self):
        """Map tokens [B, L] to logits [B, L, V]. The neurons' leak encodes the order, so there are no positions."""
        config = self.config
        return nn.Sequential(
            nn.Embedding(config.vocab_size, config.d_model),
            *[Block(config) for _ in range(config.num_layers)],
            nn.LayerNorm(config.d_model),
            nn.Linear(config.d_model, config.vocab_size),
        )

"""The layers of the spiking language model, which `module.py` stacks: the embedding, the block and the output head.

A block adds to the residual stream u:

    a    = LIF(conv(norm(u)))
    x, g = W_in a
    h    = LIF([norm(x * silu(g)), norm(recurrence(W_memory a))])
    u    = u + W_out h

LIF is a layer of leaky integrate-and-fire neurons, and the optional gated recurrence is the block's memory. The
matrices are block-diagonal, so a fixed shuffle before each lets their groups mix.

Each layer's `forward` takes the state before the first token, and returns the state after the last one. The
constructors leave the weights at zero, and `init.py` fills them in.

Shapes: L tokens (time), B batch, D model width, V vocabulary. The order of the axes in memory depends
on the device (see `layers.memory_format`).
"""

from __future__ import annotations

from functools import reduce

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from spikemesh.models.spiking.layers import LIF, BlockSparseLinear, Shuffle
from spikemesh.models.spiking.layers.compiled import has_kernels
from spikemesh.models.spiking.layers.conv import CausalConv
from spikemesh.models.spiking.layers.functional import call_with_recomputation
from spikemesh.models.spiking.layers.memory_format import (
    concat_features,
    split_features,
    to_feature_major,
    to_time_major,
)
from spikemesh.models.spiking.layers.norm import rms_norm
from spikemesh.models.spiking.layers.recurrence import GatedRecurrence
from spikemesh.models.spiking.model.config import ModelConfig
from spikemesh.models.spiking.model.layout import Matrix

LayerState = dict[str, Tensor]
"""What a layer carries from one token to the next, by the name of the part that owns it. The batch comes first."""


class Embedding(nn.Module):
    """Starts the residual stream with the embedding of each token. A narrow embedding is repeated to fill it."""

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.num_repeats = config.embedding_divisor
        self.weight = nn.Parameter(torch.zeros(config.vocab_size, config.d_embedding))

    def forward(self, tokens: Tensor) -> Tensor:
        """Embed `tokens` [L, B] as [L, B, D]."""
        u = F.embedding(tokens, self.weight)
        if has_kernels(u):  # For the CPU's C++ kernels, the channels are outermost in memory. Later layers keep that.
            u = to_feature_major(u)
        return concat_features(*[u] * self.num_repeats)


class Block(nn.Module):
    """A residual block with two populations of LIF neurons, `input` and `hidden`.

    Args:
        config: The model's config.
        index: The block's position in the model, which selects its shuffles.
    """

    def __init__(self, config: ModelConfig, index: int) -> None:
        super().__init__()
        name = f"blocks.{index}"
        matrices = config.layout.matrices
        self.config = config
        self.conv = CausalConv(config.d_model, config.conv_size)
        self.input = _make_neurons(config, config.d_model)
        self.input_shuffle = Shuffle(config.d_model, seed=config.shuffle_seed, name=f"{name}.input")
        self.w_in = _make_linear(matrices[f"{name}.w_in.weight"])
        if config.d_memory:
            self.w_memory = _make_linear(matrices[f"{name}.w_memory.weight"])
            self.memory = GatedRecurrence(config.d_memory)
        self.hidden = _make_neurons(config, config.num_hidden)
        self.hidden_shuffle = Shuffle(config.num_hidden, seed=config.shuffle_seed, name=f"{name}.hidden")
        self.w_out = _make_linear(matrices[f"{name}.w_out.weight"])

    def initial_state(self, batch_size: int) -> LayerState:
        state = {
            "conv": self.conv.initial_state(batch_size),
            "input": self.input.initial_state(batch_size),
            "hidden": self.hidden.initial_state(batch_size),
        }
        if self.config.d_memory:
            state["memory"] = self.memory.initial_state(batch_size)
        return state

    def forward(self, u: Tensor, state: LayerState) -> tuple[Tensor, LayerState]:
        """Add this block's output to the residual stream `u` [L, B, D]."""
        state = dict(state)
        x, state["conv"] = self.conv(_norm(self.config, u), state["conv"])
        a, state["input"] = self.input(x, state["input"])
        a = self.input_shuffle(a)

        x = self.w_in(a)
        # A GPU has little memory and fast arithmetic, so its backward pass computes the gate again.
        x = self._gate_and_norm(x) if has_kernels(u) else call_with_recomputation(self._gate_and_norm, x)
        if self.config.d_memory:
            recalled, state["memory"] = self.memory(self.w_memory(a), state["memory"])
            x = concat_features(x, _norm(self.config, recalled))
        h, state["hidden"] = self.hidden(x, state["hidden"])

        return u + self.w_out(self.hidden_shuffle(h)), state

    def _gate_and_norm(self, x: Tensor) -> Tensor:
        if self.config.gate:
            x, gate = split_features(x, 2)
            x = x * F.silu(gate)
        return _norm(self.config, x)


class Head(nn.Module):
    """The output layer. It folds the residual stream to its own width, reads it as a block does, and is dense."""

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.config = config
        self.conv = CausalConv(config.d_embedding, config.conv_size)
        self.input = _make_neurons(config, config.d_embedding)
        self.w_out = _make_linear(config.layout.matrices["head.w_out.weight"])

    def initial_state(self, batch_size: int) -> LayerState:
        return {"conv": self.conv.initial_state(batch_size), "input": self.input.initial_state(batch_size)}

    def forward(self, u: Tensor, state: LayerState) -> tuple[Tensor, LayerState]:
        """Turn the residual stream `u` [L, B, D] into time-major logits [L, B, V], with the dtype of `u`."""
        state = dict(state)
        folded = reduce(torch.add, split_features(u, self.config.embedding_divisor))
        x, state["conv"] = self.conv(_norm(self.config, folded), state["conv"])
        a, state["input"] = self.input(x, state["input"])
        # The product keeps its input's memory format. Changing that is cheaper for the events than for the logits.
        return self.w_out(to_time_major(a)).to(u.dtype), state


def _norm(config: ModelConfig, x: Tensor) -> Tensor:
    return rms_norm(x) if config.norm else x


def _make_neurons(config: ModelConfig, size: int) -> LIF:
    return LIF(size, beta=config.beta_init, surrogate_slope=config.surrogate_slope, max_event=config.max_event)


def _make_linear(matrix: Matrix) -> BlockSparseLinear:
    """Create a layer with zero weights. It has no shuffle of its own, because several layers may share one."""
    with torch.device("meta"):  # skips the random initialization
        layer = BlockSparseLinear(matrix.num_inputs, matrix.num_outputs, matrix.num_groups, seed=None)
    layer.weight = nn.Parameter(torch.zeros(layer.weight.shape))
    return layer

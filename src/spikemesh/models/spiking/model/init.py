"""Data-dependent initialization of a spiking model.

The layers run once on a sample of real text, and each part is calibrated on its input just before it runs:

1. A matrix gets random weights with zero mean, so that fluctuations of the input cause the spikes (Rossbroich, Gygax &
   Zenke 2022). They are scaled to give the output a chosen standard deviation.
2. `w_in`, the matrix between a block's two layers of neurons, is shifted so that spike-timing-dependent plasticity
   (STDP) would change it little. STDP serves only as this criterion, and training does not use it.
3. Bisection finds the threshold at which each neuron fires at its target rate.

Only one block is in memory at a time, and it runs on the CPU whatever the default device. The same seed gives the same
weights on one machine. Other machines may round differently, which does not matter, because joiners download the
initial weights.

Shapes: L tokens per sequence, B sequences, N neurons, G groups.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from spikemesh.models.spiking.layers import LIF, BlockSparseLinear, StdpWindow
from spikemesh.models.spiking.layers.conv import CausalConv
from spikemesh.models.spiking.layers.copy_head import CopyHead
from spikemesh.models.spiking.model.blocks import Block, Embedding, Head
from spikemesh.models.spiking.model.config import ModelConfig
from spikemesh.models.spiking.model.module import SpikingLM
from spikemesh.models.spiking.model.weights import Floats, ModelWeights

Tokens = npt.NDArray[np.int64]

FIRST_DELAYS = 0, 1, 0, 2, 0, 1, 0, 3
"""How many tokens the first block's channels look back at first. All later convolutions start on the current token."""
FIRST_TAP_STD = 0.2
TAP_STD = 0.1
"""Initial standard deviation of a convolution's taps, relative to the one main tap of each channel."""
EMBEDDING_STD = 0.3
STREAM_STD = 0.15
"""Initial standard deviation of what all blocks together add to the residual stream."""
LOGIT_STD = 0.1
"""Initial standard deviation of the logits. It is small so that the first predictions are nearly uniform."""
MEMORY_BIAS_RANGE = -1.0, 4.0
"""With these biases of their forget gates, the channels of a memory average over about 1 to 50 tokens."""
MAX_OFFSET = 1.0
"""The largest change of a neuron's mean weight by STDP balancing, in standard deviations of the weights."""
BISECTION_STEPS = 12
THRESHOLD_RANGE = 3.0
"""Thresholds are searched within this many standard deviations of a neuron's mean current."""
MIN_STD = 0.1
"""Stands in for the spread of a signal that barely varies, as on a sample that repeats one token."""
DEFAULT_WINDOW = StdpWindow()


def initialize(
    config: ModelConfig, tokens: Tokens, *, seed: int, window: StdpWindow | None = DEFAULT_WINDOW
) -> SpikingLM:
    """Create a model with calibrated initial weights.

    Args:
        config: The model's architecture.
        tokens: A few thousand tokens of training text [B, L] to calibrate on.
        seed: Seed of the weights. The shuffles use `shuffle_seed` from the config.
        window: How STDP changes a weight as a function of spike timing. None skips the balancing.

    Raises:
        ValueError: `seed` is outside 0..2**64-1, or `tokens` is not a non-empty array [B, L].
    """
    tensors = dict(iter_initial_tensors(config, tokens, seed=seed, window=window))
    return SpikingLM.from_weights(ModelWeights(config, tensors))


def iter_initial_tensors(
    config: ModelConfig, tokens: Tokens, *, seed: int, window: StdpWindow | None = DEFAULT_WINDOW
) -> Iterator[tuple[str, Floats]]:
    """Yield the name and the compact values of each tensor of `initialize`, without holding the model in memory."""
    if tokens.ndim != 2 or tokens.size == 0:
        raise ValueError(f"expected a non-empty array of tokens [B, L], got shape {tokens.shape}")
    if not 0 <= seed < 1 << 64:
        raise ValueError(f"expected a seed from 0 to 2**64 - 1, got {seed}")
    initializer = _Initializer(config, seed, window)
    with torch.device("cpu"):
        embedding = Embedding(config)
        head = Head(config)
        copy_head = CopyHead(config.copy_length) if config.copy_length else None
    u = initializer.init_embedding(embedding, tokens)
    yield from _iter_tensors("embedding", embedding)
    for index in range(config.num_layers):
        with torch.device("cpu"):
            block = Block(config, index)
        u = initializer.init_block(block, u, is_first=index == 0)
        yield from _iter_tensors(f"blocks.{index}", block)
    initializer.init_head(head, u)
    yield from _iter_tensors("head", head)
    if copy_head is not None:
        yield from _iter_tensors("copy_head", copy_head)


def _iter_tensors(prefix: str, module: nn.Module) -> Iterator[tuple[str, Floats]]:
    for name, parameter in module.named_parameters(prefix):
        yield name, parameter.detach().numpy()


class _Initializer:
    """Fills in layers. It calibrates in forward pre-hooks, so that it does not repeat the layers' equations."""

    def __init__(self, config: ModelConfig, seed: int, window: StdpWindow | None) -> None:
        self.config = config
        self.window = window
        # NumPy draws the weights, because torch's CPU generator would ignore the upper 32 bits of the seed.
        self.rng = np.random.default_rng(seed)

    @torch.no_grad()
    def init_embedding(self, embedding: Embedding, tokens: Tokens) -> Tensor:
        """Fill in the embedding, and return the residual stream of `tokens`."""
        self._fill_normal(embedding.weight, EMBEDDING_STD)
        u: Tensor = embedding(torch.from_numpy(tokens.T.astype(np.int64)))
        return u

    @torch.no_grad()
    def init_block(self, block: Block, u: Tensor, *, is_first: bool) -> Tensor:
        """Fill in a block that reads the residual stream `u`, and return the stream after it."""
        config = self.config
        if is_first:
            self._init_conv(block.conv, FIRST_DELAYS, FIRST_TAP_STD)
        else:
            self._init_conv(block.conv)
        _before_next_call(block.input, partial(calibrate_thresholds, rate=config.rate_init))
        _before_next_call(block.w_in, self._init_w_in)
        if config.d_memory:
            _before_next_call(block.w_memory, partial(self._init_matrix, std=1.0))
            block.memory.bias.copy_(torch.from_numpy(self.rng.uniform(*MEMORY_BIAS_RANGE, config.d_memory)))
        hidden_rates = u.new_tensor([config.ff_rate_init] * config.d_ff + [config.rate_init] * config.d_memory)
        _before_next_call(block.hidden, partial(calibrate_thresholds, rate=hidden_rates))
        _before_next_call(block.w_out, partial(self._init_matrix, std=STREAM_STD / math.sqrt(config.num_layers)))
        u, _ = block(u, block.initial_state(u.shape[1]))
        return u

    @torch.no_grad()
    def init_head(self, head: Head, u: Tensor) -> None:
        self._init_conv(head.conv)
        _before_next_call(head.input, partial(calibrate_thresholds, rate=self.config.head_rate_init))
        _before_next_call(head.w_out, partial(self._init_matrix, std=LOGIT_STD))
        head(u, head.initial_state(u.shape[1]))

    def _init_conv(self, conv: CausalConv, delays: tuple[int, ...] = (0,), std: float = TAP_STD) -> None:
        """Give each channel a main tap, cycling through `delays`, and keep the variance of independent tokens."""
        num_channels, num_taps = conv.weight.shape
        main_taps = np.resize(delays, num_channels) % num_taps
        self._fill_normal(conv.weight, std)
        conv.weight.detach().numpy()[np.arange(num_channels), main_taps] = 1.0
        conv.weight.div_(conv.weight.norm(dim=1, keepdim=True))

    def _init_matrix(self, layer: BlockSparseLinear, events: Tensor, *, std: float) -> None:
        """Draw weights that turn `events` into an output with the standard deviation `std`."""
        fan_in = layer.weight.shape[1]
        event_rms = max(float(events.square().mean().sqrt()), MIN_STD)
        self._fill_normal(layer.weight, std / (math.sqrt(fan_in) * event_rms))

    def _init_w_in(self, layer: BlockSparseLinear, events: Tensor) -> None:
        self._init_matrix(layer, events, std=1.0)
        if self.window is not None:
            balance_stdp(layer, events, self.window)

    def _fill_normal(self, values: Tensor, std: float) -> None:
        self.rng.standard_normal(dtype=np.float32, out=values.detach().numpy())
        values.mul_(std)


def _before_next_call(module: nn.Module, calibrate: Callable[[Any, Tensor], None]) -> None:
    """Call `calibrate(module, its first input)` once, just before `module` runs."""

    def hook(_: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        handle.remove()
        calibrate(module, inputs[0])

    handle = module.register_forward_pre_hook(hook)


@torch.no_grad()
def calibrate_thresholds(neurons: LIF, x: Tensor, *, rate: float | Tensor) -> None:
    """Set each neuron's threshold so that it fires on a fraction `rate` of the currents `x` [L, B, N]."""
    mean = x.mean((0, 1))
    std = (x - mean).square_().mean((0, 1)).sqrt_()
    step = THRESHOLD_RANGE * std.clamp_min(MIN_STD)
    neurons.threshold.copy_(mean)
    for _ in range(BISECTION_STEPS):
        events, _ = neurons(x)
        fires_too_often = events.sign_().mean((0, 1)) > rate
        step /= 2
        neurons.threshold.add_(torch.where(fires_too_often, step, -step))


@torch.no_grad()
def balance_stdp(layer: BlockSparseLinear, events: Tensor, window: StdpWindow) -> None:
    """Add one offset to all weights of each output, so that STDP would not change their sum.

    If a neuron fires at token t, STDP changes the sum of its weights by an amount `change[t]`, which depends only on
    when its inputs fire (see `layers.plasticity`). The neuron tends to fire when its current is high, so the weights
    drift if the current is correlated with `change`. An offset adds a multiple of the summed inputs to the current.
    Solving cov(current + offset * summed inputs, change) = 0 gives the offset.

    Args:
        layer: A layer without a shuffle.
        events: Its input [L, B, N].
        window: How STDP changes a weight as a function of spike timing.
    """
    inputs = torch.unflatten(events, 2, (layer.num_groups, -1))
    change = _sum_stdp_changes(inputs.sign().sum(3), window)
    change -= change.mean((0, 1))
    covariance = (inputs * change.unsqueeze(3)).mean((0, 1))  # of each input with `change`, [G, fan-in]
    total = covariance.sum(1).view(-1, 1, 1)
    offsets = -(covariance.unsqueeze(1) @ layer.weight) / total
    limit = MAX_OFFSET * float(layer.weight.square().mean().sqrt())
    # On a sample without variation, the equation has no solution.
    layer.weight.add_(offsets.nan_to_num(0.0).clamp(-limit, limit))


def _sum_stdp_changes(num_firing: Tensor, window: StdpWindow) -> Tensor:
    """Return how an event at each token would change the sum of a neuron's weights.

    `num_firing` [L, B, G] counts the inputs of each group that fire. The result has the same shape.
    """
    tokens = torch.arange(len(num_firing), device=num_firing.device)
    lag = tokens.unsqueeze(1) - tokens  # from the input's event to the neuron's
    potentiation = window.potentiation * window.potentiation_decay ** lag.clamp_min(0)
    depression = window.depression * window.depression_decay ** (-lag - 1).clamp_min(0)
    changes = torch.where(lag >= 0, potentiation, -depression)
    return torch.einsum("ts,sbg->tbg", changes, num_firing)

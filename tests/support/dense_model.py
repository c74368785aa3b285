"""A naive reference for `SpikingLM`: the equations of `model/config.py`, token by token, with dense matrices.

The copy head is reused, because it has a reference of its own.

Shapes: B batch, L tokens, N neurons, V vocabulary.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping

import torch
import torch.nn.functional as F
from torch import Tensor

from spikemesh.models.spiking.layers.copy_head import CopyHead
from spikemesh.models.spiking.layers.functional import arctan_surrogate
from spikemesh.models.spiking.model import ModelConfig
from spikemesh.models.spiking.model.weights import Floats


class DenseModel:
    """Computes logits in float64 from dense `tensors`. After a backward pass, `weights` hold the gradients."""

    def __init__(self, config: ModelConfig, tensors: Mapping[str, Floats]) -> None:
        self.config = config
        self.weights = {name: torch.tensor(values).double().requires_grad_() for name, values in tensors.items()}
        self._states: dict[str, Tensor] = {}
        self._conv_inputs: dict[str, list[Tensor]] = defaultdict(list)

    def __call__(self, tokens: Tensor) -> Tensor:
        """Return the logits [B, L, V] for new texts [B, L]."""
        self._states.clear()
        self._conv_inputs.clear()
        steps = []
        for token in tokens.T:
            u = self.weights["embedding.weight"][token].repeat(1, self.config.embedding_divisor)
            for index in range(self.config.num_layers):
                u = self._run_block(f"blocks.{index}", u)
            folded = u.unflatten(1, (-1, self.config.d_embedding)).sum(1)
            a = self._lif("head.input", self._conv("head.conv", self._norm(folded)))
            steps.append(self._multiply("head.w_out", a))
        logits = torch.stack(steps, 1)
        return self._copy(logits, tokens) if self.config.copy_length else logits

    def _run_block(self, name: str, u: Tensor) -> Tensor:
        a = self._lif(f"{name}.input", self._conv(f"{name}.conv", self._norm(u)))
        x = self._multiply(f"{name}.w_in", a)
        if self.config.gate:
            x = x[:, : self.config.d_ff] * F.silu(x[:, self.config.d_ff :])
        x = self._norm(x)
        if self.config.d_memory:
            recalled = self._recall(f"{name}.memory", self._multiply(f"{name}.w_memory", a))
            x = torch.cat([x, self._norm(recalled)], 1)
        h = self._lif(f"{name}.hidden", x)
        return u + self._multiply(f"{name}.w_out", h)

    def _multiply(self, name: str, events: Tensor) -> Tensor:
        return events @ self.weights[f"{name}.weight"].T

    def _norm(self, x: Tensor) -> Tensor:
        return x / torch.sqrt(x.square().mean(1, keepdim=True) + 1e-6) if self.config.norm else x

    def _conv(self, name: str, x: Tensor) -> Tensor:
        inputs = self._conv_inputs[name]
        inputs.insert(0, x)
        taps = self.weights[f"{name}.weight"].T
        return torch.stack([tap * earlier for tap, earlier in zip(taps, inputs, strict=False)]).sum(0)

    def _lif(self, name: str, x: Tensor) -> Tensor:
        """Return the events [B, N]. Their gradient is the surrogate, and the reset counts as a constant."""
        max_event = self.config.max_event
        unit = math.sqrt(2 / (max_event + 1))
        v = torch.sigmoid(self.weights[f"{name}.leak_logit"]) * self._states.get(name, 0) + x
        excess = v - self.weights[f"{name}.threshold"]
        fires = excess >= 0
        self._states[name] = torch.where(fires, 0, v)
        levels = (1 + torch.floor(excess.detach() / unit)).clamp_max(max_event)
        events = fires * levels * unit
        slope = arctan_surrogate(excess.detach(), self.config.surrogate_slope, max_event)
        return events + slope * (excess - excess.detach())

    def _recall(self, name: str, inputs: Tensor) -> Tensor:
        x, gate = inputs.chunk(2, 1)
        keep = torch.sigmoid(gate + self.weights[f"{name}.bias"])
        self._states[name] = keep * self._states.get(name, 0) + (1 - keep) * x
        return self._states[name]

    def _copy(self, logits: Tensor, tokens: Tensor) -> Tensor:
        head = CopyHead(self.config.copy_length)
        parameters = {name: self.weights[f"copy_head.{name}"] for name, _ in head.named_parameters()}
        raised: Tensor = torch.func.functional_call(head, parameters, (logits.transpose(0, 1), tokens.T))
        return raised.transpose(0, 1)

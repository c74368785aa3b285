"""Compute the gradient and the losses with which a sealer screens its guests' updates.

Shape letters: A is the number of trainable parameters, S the number of sequences in a sample, and L their length.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cached_property, partial

import numpy as np
import numpy.typing as npt
import torch
import torch.nn.functional as F

from spikemesh.diloco.outer.layout import ParameterVector
from spikemesh.errors import SpikemeshError
from spikemesh.lm.model import ModelConfig, SpikingLM
from spikemesh.lm.tokenizer.bpe import Tokens
from spikemesh.lm.train.accumulation import Batch, GradientAccumulator, explain_out_of_memory
from spikemesh.lm.train.device import DevicePlan
from spikemesh.utils.coordinates import Vector

Losses = npt.NDArray[np.float64]


class Screener:
    """Measures weights on fresh text. Only one thread may use it at a time.

    It has its own copy of the model, so that a trainer in the same process never has to lend its weights or to wait.
    Weights and gradients move between the device and main memory one tile at a time.

    Args:
        plan: The device, precision and micro-batch size (see `plan_screening`).
        draw_sample: Returns new sequences [S, L + 1] on each call.
    """

    def __init__(self, config: ModelConfig, plan: DevicePlan, draw_sample: Callable[[], Tokens]) -> None:
        self._config = config
        self._accumulator = GradientAccumulator(plan)
        self._draw_sample = draw_sample

    @cached_property
    def _model(self) -> SpikingLM:
        """The model is built on first use, because a sealer may never have a guest."""
        with explain_out_of_memory(), torch.device(self._accumulator.plan.device):
            return SpikingLM(self._config)

    def compute_gradient(self, theta: Vector) -> Vector:
        """Return the gradient [A] of the loss per token at `theta` [A]. It takes memory on the device while it lives.

        Raises:
            SpikemeshError: If there is no text or not enough memory, or if the gradient is not finite.
        """
        sample = torch.from_numpy(self._draw_sample())
        model = self._load(theta)
        try:
            _, norm, _ = self._accumulator.backward(model, Batch(sample))
            if not math.isfinite(norm):
                raise SpikemeshError("the merged model's gradient is not finite, so its training has diverged.")
            return ParameterVector({name: _get_gradient(values) for name, values in model.named_parameters()})
        finally:
            model.zero_grad()

    def compare_losses(self, thetas: Sequence[Vector]) -> list[Losses]:
        """Return the losses [S] of several weights [A] on the same sample. The mean of each is in nats per byte."""
        sample = self._draw_sample()
        bytes_per_sequence = self._config.tokenizer.count_bytes(sample[:, 1:]) / len(sample)
        losses = []
        for theta in thetas:
            model = self._load(theta)
            nats = self._accumulator.run_within_memory(model, partial(_compute_nats, model, sample))
            losses.append(nats / bytes_per_sequence)
        return losses

    def _load(self, theta: Vector) -> SpikingLM:
        with explain_out_of_memory():
            ParameterVector(self._model).copy_(theta)
        return self._model


def _get_gradient(parameter: torch.Tensor) -> torch.Tensor:
    # Reading a tile of a tensor that is not contiguous would copy the whole tensor.
    return torch.zeros_like(parameter) if parameter.grad is None else parameter.grad.contiguous()


def _compute_nats(model: SpikingLM, sample: Tokens, plan: DevicePlan) -> Losses:
    """Return the summed cross-entropy [S] of each sequence of `sample` [S, L + 1]."""
    totals = []
    with torch.no_grad(), plan.autocast():
        prepared = plan.prepare(model)
        for tokens in torch.from_numpy(sample).to(model.device).split(plan.micro_batch):  # type: ignore[no-untyped-call]
            logits, _ = prepared(tokens[:, :-1])
            # In memory, time is the outer axis of the logits. Flattening them in that order needs no copy.
            nats = F.cross_entropy(logits.transpose(0, 1).flatten(0, 1), tokens[:, 1:].T.flatten(), reduction="none")
            totals.append(nats.view(-1, len(tokens)).sum(0))
    return torch.cat(totals).cpu().numpy().astype(np.float64)

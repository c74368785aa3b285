"""Compute the gradients and the losses with which an aggregator screens its guests' updates.

Shape letters: A is the number of trainable parameters, S the number of sequences in a sample, and L their length.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import TypeVar

import numpy as np
import numpy.typing as npt
import torch

from spikemesh.diloco.outer.layout import ParameterVector
from spikemesh.errors import SpikemeshError
from spikemesh.lm.family import Family, build_module
from spikemesh.lm.tokenizer import Tokens
from spikemesh.lm.train.config import DevicePlan
from spikemesh.lm.train.evaluation import make_scoring_plan, score_documents
from spikemesh.lm.train.failures import explain_out_of_memory
from spikemesh.lm.train.step import Batch, DeviceModel
from spikemesh.utils.coordinates import ChangeFinder, Vector
from spikemesh.utils.coordinates.arrays import NUMPY, Arrays
from spikemesh.utils.progress import Progress
from spikemesh.utils.system.memory import release_freed_memory

Losses = npt.NDArray[np.float64]
Result = TypeVar("Result")


class Screener:
    """Measures weights on fresh text. Only one thread may use it at a time.

    It has its own copy of the model, so that a trainer in the same process never has to lend its weights or to wait.
    Weights and gradients move between the device and main memory one tile at a time. Only the tiles that have changed
    are loaded again.

    Args:
        plan: The device, precision and micro-batch size (see `plan_screening`).
        draw_sample: Returns new sequences [S, L + 1] for a gradient on each call.
        draw_loss_sample: The same for a comparison of losses.
    """

    def __init__(
        self,
        family: Family,
        plan: DevicePlan,
        draw_sample: Callable[[], Tokens],
        draw_loss_sample: Callable[[], Tokens],
    ) -> None:
        self._family = family
        self._plan = plan
        self._draw_sample = draw_sample
        self._draw_loss_sample = draw_loss_sample
        self._changes = ChangeFinder()

    @cached_property
    def _model(self) -> DeviceModel:
        """The model is built on first use, because an aggregator may never have a guest."""
        with explain_out_of_memory():
            return DeviceModel(self._family, build_module(self._family), self._plan)

    def compute_gradient(self, theta: Vector) -> Vector:
        """Return the gradient [A] of the loss per token at `theta` [A]. It takes memory on the device while it lives.

        Raises:
            SpikemeshError: If there is no text or not enough memory, or if the gradient is not finite.
        """
        sample = torch.from_numpy(self._draw_sample())
        model = self._load(theta)
        _turn_off_dropout(model)
        try:
            _, norm = model.backward(Batch(sample))
            if not math.isfinite(norm):
                raise SpikemeshError("the merged model's gradient is not finite, so its training has diverged.")
            return ParameterVector({name: _get_gradient(values) for name, values in model.module.named_parameters()})
        finally:
            model.module.zero_grad()
            # The next cohort may close in another thread, which cannot reuse what the heap of this one keeps.
            release_freed_memory()

    def compare_losses(self, thetas: Sequence[Vector]) -> list[Losses]:
        """Return the losses [S] of several weights [A] on the same sample. The mean of each is in nats per byte.

        Like the gradient, they include the model's loss terms. Honest guests may trade cross-entropy for those.
        """
        sample = self._draw_loss_sample()
        bytes_per_sequence = max(1, self._family.tokenizer.count_bytes(sample[:, 1:])) / len(sample)
        losses = []
        for theta in thetas:
            nats, terms = self._load(theta).compute_objective(sample)
            losses.append((nats + terms[:, None]).sum(axis=1, dtype=np.float64) / bytes_per_sequence)
        return losses

    def score(self, theta: Vector, documents: Sequence[bytes], seq_len: int, progress: Progress) -> float:
        """Return the loss of `theta` [A] on the `documents` in nats per byte, as `spikemesh eval` computes it."""
        model = DeviceModel(self._family, self._load(theta).module, make_scoring_plan(self._plan.device))
        return score_documents(model, documents, seq_len=seq_len, progress=progress).nats_per_byte

    def score_on_gpu(self, theta: Vector, documents: Sequence[bytes], seq_len: int, progress: Progress) -> None:
        """Only a `FallbackScreener` lends its model to another thread."""

    def calculate(self, function: Callable[[Arrays], Result]) -> Result:
        return function(NUMPY)

    def _load(self, theta: Vector) -> DeviceModel:
        with explain_out_of_memory():
            weights = ParameterVector(self._model.module)
            for span in self._changes.find_changed_tiles(theta):
                weights[span] = theta[span]
        self._changes.remember(theta)
        return self._model


def _turn_off_dropout(model: DeviceModel) -> None:
    # Dropout would add noise. But cuDNN's recurrent layers have a gradient only in training mode.
    for layer in model.module.modules():
        layer.training = isinstance(layer, torch.nn.RNNBase)


def _get_gradient(parameter: torch.Tensor) -> torch.Tensor:
    # Reading a tile of a tensor that is not contiguous would copy the whole tensor.
    return torch.zeros_like(parameter) if parameter.grad is None else parameter.grad.contiguous()

"""A float32 copy of a model's trainable parameters in main memory, on which rounds are published in the background.

The inner optimizer changes the model while the outer optimizer changes the copy. `Mirror.exchange` adds the changes of
each to the other. The part of a change that is too small for a bf16 or fp16 parameter remains in the copy, where it
adds up with later changes.

Shape letters: A is the number of trainable parameters, without pruned weights.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from spikemesh.diloco.outer.optimizer import Floats
from spikemesh.utils.coordinates import Vector, iter_tiles


class MirroredModel(Protocol):
    """A model on any device."""

    @property
    def trainable(self) -> Mapping[str, Tensor]:
        """The parameters by name, in the order of the flat vector."""

    def read(self, name: str) -> Tensor:
        """Return a whole parameter on the CPU. The result may share memory with it."""

    def write(self, name: str, values: Tensor) -> None:
        """Overwrite a parameter."""

    def stash(self) -> None:
        """Save the weights for `unstash`."""

    def unstash(self) -> None:
        """Restore the weights that `stash` has saved."""


class Mirror:
    """The copy. Its methods touch the model, and so must run in the loop's thread.

    Args:
        masks: For each pruned parameter, a boolean CPU tensor of its shape that is True for the remaining weights.
        theta: The initial values [A]. Call `overwrite_model` before the first `exchange`.

    Attributes:
        values: The flat parameter vector [A].
        spans: The coordinates of each trainable parameter, by name.
        is_lent: Whether the model has other weights than its own. It stays True if Ctrl-C interrupts the end of `lend`.
    """

    def __init__(self, model: MirroredModel, masks: Mapping[str, Tensor], theta: Vector) -> None:
        self._model = model
        self._masks = masks
        self.is_lent = False
        self.values: Floats = np.empty(theta.shape, np.float32)
        for span in iter_tiles(len(self.values)):
            self.values[span] = theta[span]
        self.spans: dict[str, slice] = {}
        self._last_seen: dict[str, Tensor] = {}  # The model's values after the last exchange.
        start = 0
        for name, size in count_weights(model, masks).items():
            self.spans[name] = slice(start, start + size)
            self._last_seen[name] = torch.empty(size, dtype=model.trainable[name].dtype, device="cpu")
            start += size
        self._parts = {name: torch.from_numpy(self.values[span]) for name, span in self.spans.items()}

    def exchange(self) -> None:
        """Add the model's changes since the last exchange to the copy, and load the result into the model."""
        for name, part in self._parts.items():
            last_seen = self._last_seen[name]
            # copy = (copy - last seen) + model. In this order, a weight that only the inner optimizer has changed keeps
            # its value exactly.
            part.sub_(last_seen)
            part.add_(read_flat(self._model, name, self._masks))
            last_seen.copy_(part)
            self._write(name, last_seen)

    def has_model_changed(self) -> bool:
        """Return whether the model has changed since the last exchange."""
        seen = self._last_seen.items()
        return not all(torch.equal(read_flat(self._model, name, self._masks), values) for name, values in seen)

    def overwrite_model(self) -> None:
        """Load the copy into the model, and discard the model's changes since the last exchange."""
        for name, part in self._parts.items():
            self._last_seen[name].copy_(part)
            self._write(name, self._last_seen[name])

    @contextmanager
    def lend(self, theta: Vector) -> Iterator[None]:
        """Load the weights `theta` [A] into the model for the duration of a `with` block. The copy is not used."""
        self._model.stash()
        self.is_lent = True
        try:
            for name, span in self.spans.items():
                self._write(name, torch.from_numpy(np.require(theta[span], requirements="W")))
            yield
        finally:
            self._model.unstash()
            self.is_lent = False

    def flatten(self, tensors: Mapping[str, Tensor]) -> Floats:
        """Return one CPU tensor per trainable parameter, such as its gradient, as a vector [A] like `values`."""
        flat = np.empty_like(self.values)
        for name, span in self.spans.items():
            values = tensors[name][self._masks[name]] if name in self._masks else tensors[name].flatten()
            flat[span] = values.float().numpy()
        return flat

    def _write(self, name: str, values: Tensor) -> None:
        shape = self._model.trainable[name].shape
        if name in self._masks:
            values = values.new_zeros(shape).masked_scatter_(self._masks[name], values)
        self._model.write(name, values.view(shape))


def read_flat(model: MirroredModel, name: str, masks: Mapping[str, Tensor]) -> Tensor:
    """Return the values of a parameter in row-major order, without its pruned weights."""
    return model.read(name)[masks[name]] if name in masks else model.read(name).flatten()


def count_weights(model: MirroredModel, masks: Mapping[str, Tensor]) -> dict[str, int]:
    """Return the length of `read_flat` for each trainable parameter."""
    parameters = model.trainable
    return {name: int(masks[name].sum()) if name in masks else values.numel() for name, values in parameters.items()}

"""Read and write the trainable parameters of the user's model as one flat vector, for the `Mirror`.

The parameters may have any precision, and may be pruned. The vector has only the weights that pruning has left.

Shape letters: A is the length of that vector.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor

from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.diloco.outer.step import Floats
from spikemesh.utils.coordinates import Vector


class AttachedWeights:
    """The `MirroredWeights` of an attached model. Use it only in the user's thread.

    Args:
        masks: For each pruned parameter, a boolean CPU tensor of its shape that is True for the remaining weights.

    Attributes:
        spans: The coordinates of each trainable parameter, by name.
    """

    def __init__(self, model: AttachedModel, masks: Mapping[str, Tensor]) -> None:
        self._model = model
        self._masks = masks
        self.is_float32 = all(values.dtype == torch.float32 for values in model.trainable.values())
        self.spans: dict[str, slice] = {}
        start = 0
        for name, size in count_weights(model, masks).items():
            self.spans[name] = slice(start, start + size)
            start += size

    def read_into(self, values: Floats) -> None:
        for name, span in self.spans.items():
            torch.from_numpy(values[span]).copy_(read_flat(self._model, name, self._masks))

    def write(self, theta: Vector) -> None:
        for name, span in self.spans.items():
            self._write(name, torch.from_numpy(np.require(theta[span], requirements="W")))

    def add(self, changes: Floats) -> None:
        # The sum is computed here, because the device would not say what it has rounded away.
        for name, span in self.spans.items():
            total = torch.from_numpy(changes[span])
            total.add_(read_flat(self._model, name, self._masks))
            rounded = total.to(self._model.trainable[name].dtype)
            self._write(name, rounded)
            if not self.is_float32:
                total.sub_(rounded)

    def stash(self) -> None:
        self._model.stash()

    def unstash(self) -> None:
        self._model.unstash()

    def compute_hash(self) -> bytes:
        """Return a hash of the current weights."""
        hasher = blake3()
        for name in self.spans:
            values = read_flat(self._model, name, self._masks)
            hasher.update(values.to(torch.float32, copy=True).numpy().view(np.uint8).data)
        return hasher.digest()

    def _write(self, name: str, values: Tensor) -> None:
        shape = self._model.trainable[name].shape
        if name in self._masks:
            values = values.new_zeros(shape).masked_scatter_(self._masks[name], values)
        self._model.write(name, values.view(shape))


def read_flat(model: AttachedModel, name: str, masks: Mapping[str, Tensor]) -> Tensor:
    """Return the values of a parameter in row-major order, without its pruned weights."""
    return model.read(name)[masks[name]] if name in masks else model.read(name).flatten()


def count_weights(model: AttachedModel, masks: Mapping[str, Tensor]) -> dict[str, int]:
    """Return the length of `read_flat` for each trainable parameter."""
    parameters = model.trainable
    return {name: int(masks[name].sum()) if name in masks else values.numel() for name, values in parameters.items()}

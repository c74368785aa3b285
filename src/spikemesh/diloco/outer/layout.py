"""Convert between a model's parameter tensors and the flat parameter vector.

Workers exchange weights and weight updates as one flat vector. In the vector, tensors are ordered by name, and the
elements of each tensor are in row-major order.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping
from itertools import accumulate, pairwise

import numpy as np
import torch
from torch import Tensor, nn

from spikemesh.diloco.outer.step import Floats
from spikemesh.utils.coordinates import Vector, iter_tiles


class ParameterVector:
    """A model's parameters as a float32 `Vector` [A] whose slices can also be assigned. Reading a slice copies it.

    The model may be on any device. Tensors by the names of its parameters, such as gradients, can take its place.

    Attributes:
        spans: The coordinates of each parameter, by name.
    """

    dtype = np.dtype(np.float32)

    def __init__(self, model: nn.Module | Mapping[str, Tensor]) -> None:
        parameters = dict(sorted(model.named_parameters() if isinstance(model, nn.Module) else model.items()))
        self._tensors = list(parameters.values())
        self._starts = [*accumulate((tensor.numel() for tensor in self._tensors), initial=0)]
        self.spans = {name: slice(*bounds) for name, bounds in zip(parameters, pairwise(self._starts), strict=True)}
        self.shape = (self._starts[-1],)

    def __getitem__(self, span: slice, /) -> Floats:
        start, stop, _ = span.indices(self.shape[0])
        values = torch.empty(stop - start, dtype=torch.float32, device="cpu")
        for tensor, part, place in self._iter_parts(span):
            values[place].copy_(tensor.flatten()[part])
        return values.numpy()

    def __setitem__(self, span: slice, values: Floats, /) -> None:
        source = torch.from_numpy(np.require(values, requirements=["C", "W"]))  # torch warns about a read-only array.
        for tensor, part, place in self._iter_parts(span):
            flat = tensor.flatten()
            flat[part].copy_(source[place])
            if not tensor.is_contiguous():  # `flatten` has made a copy
                tensor.copy_(flat.view(tensor.shape))

    def copy_(self, vector: Vector) -> None:
        """Set all parameters to `vector` [A], which is read one tile at a time."""
        if vector.shape != self.shape:
            raise ValueError(f"expected {self.shape[0]} coordinates, got shape {vector.shape}")
        for span in iter_tiles(self.shape[0]):
            self[span] = vector[span]

    def _iter_parts(self, span: slice) -> Iterator[tuple[Tensor, slice, slice]]:
        """Yield each tensor that `span` overlaps, and the overlap as slices of the flattened tensor and of `span`."""
        start, stop, _ = span.indices(self.shape[0])
        for index in range(bisect_right(self._starts, start) - 1, bisect_left(self._starts, stop)):
            tensor = self._tensors[index].detach()
            offset = self._starts[index]
            first = max(start, offset)
            last = min(stop, offset + tensor.numel())
            yield tensor, slice(first - offset, last - offset), slice(first - start, last - start)

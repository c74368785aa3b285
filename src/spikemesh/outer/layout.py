"""Convert between a model's parameter tensors and the flat parameter vector.

Workers exchange weights and weight updates as one flat vector, and an index into it is called a *coordinate*. In the
vector, tensors are ordered by name, and the elements of each tensor are in row-major order.

A `MaskedLinear` or `SparseLinear` layer has a fixed mask that selects its trainable weights, the *synapses*. Only the
synapses of such a layer are in the vector. Every other tensor is included in full.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import accumulate

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from spikemesh.coordinates import TensorSpec, Vector, iter_tiles
from spikemesh.snn import AnyLinear, MaskedLinear, SparseLinear

Floats = npt.NDArray[np.float32]


@dataclass(frozen=True)
class Layout:
    """The names, shapes and sizes of a model's tensors, with methods to flatten and unflatten the parameters.

    A model has the same layout whether it uses `MaskedLinear` or `SparseLinear` layers.
    """

    tensors: tuple[TensorSpec, ...]

    @classmethod
    def from_model(cls, model: nn.Module) -> Layout:
        """Build the layout of `model`. It depends on tensor names, shapes and masks, but not on weights."""
        return cls(
            tuple(
                TensorSpec(name, tuple(values.shape), values.numel(), False)
                if layer is None
                else TensorSpec(name, layer.shape, layer.num_synapses, True)
                for name, values, layer in iter_parameters(model)
            )
        )

    @property
    def num_coordinates(self) -> int:
        """The length A of the flat parameter vector."""
        return sum(tensor.num_coordinates for tensor in self.tensors)

    def flatten(self, model: nn.Module) -> Floats:
        """Copy the model's parameters into one float32 vector [A]."""
        return self.flatten_values(model, dict(model.named_parameters()))

    def flatten_values(self, model: nn.Module, values: Mapping[str, Tensor]) -> Floats:
        """Flatten tensors that are named and shaped like the parameters, such as gradients, into [A]."""
        return ParameterVector(model, values)[:]

    def unflatten_(self, model: nn.Module, vector: Vector) -> None:
        """Set the model's parameters to `vector` [A] in place. Masked-out weights become exactly zero."""
        if vector.shape != (self.num_coordinates,):
            raise ValueError(f"expected {self.num_coordinates} coordinates, got shape {vector.shape}")
        target = ParameterVector(model)
        for span in iter_tiles(self.num_coordinates):
            target[span] = vector[span]


class ParameterVector:
    """A model's parameters as a float32 `Vector` [A] whose slices can also be assigned. Reading a slice copies it.

    Args:
        model: The model, on any device.
        values: Tensors to access instead of the parameters, with the same names and shapes.
    """

    dtype = np.dtype(np.float32)

    def __init__(self, model: nn.Module, values: Mapping[str, Tensor] | None = None) -> None:
        self._tensors = [
            ((parameter if values is None else values[name]).detach(), layer)
            for name, parameter, layer in iter_parameters(model)
        ]
        sizes = (tensor.numel() if layer is None else layer.num_synapses for tensor, layer in self._tensors)
        self._starts = [*accumulate(sizes, initial=0)]
        self.shape = (self._starts[-1],)

    def __getitem__(self, span: slice, /) -> Floats:
        return torch.cat([flat[part].to("cpu", torch.float32) for *_, flat, part in self._iter_parts(span)]).numpy()

    def __setitem__(self, span: slice, values: Floats, /) -> None:
        start = 0
        for tensor, layer, flat, part in self._iter_parts(span):
            flat[part] = torch.tensor(values[start : (start := start + part.stop - part.start)]).to(flat)
            if flat.data_ptr() != tensor.data_ptr():
                tensor.copy_(flat.view(tensor.shape) if layer is None else layer.from_synapses(flat))

    def _iter_parts(self, span: slice) -> Iterator[tuple[Tensor, AnyLinear | None, Tensor, slice]]:
        """Yield each tensor that `span` overlaps, its layer, its flat form (a view or a copy) and the overlap."""
        start, stop, _ = span.indices(self.shape[0])
        for index in range(bisect_right(self._starts, start) - 1, bisect_left(self._starts, stop)):
            (tensor, layer), offset = self._tensors[index], self._starts[index]
            flat = tensor.flatten() if layer is None else layer.to_synapses(tensor)
            yield tensor, layer, flat, slice(max(start - offset, 0), min(stop - offset, len(flat)))


def iter_parameters(model: nn.Module) -> Iterator[tuple[str, Tensor, AnyLinear | None]]:
    """Yield `(name, parameter, layer)` in name order.

    If the parameter is a masked weight matrix, `layer` is the layer that owns it. For other parameters, `layer` is
    None.
    """
    layers = {
        f"{name}.weight" if name else "weight": module
        for name, module in model.named_modules()
        if isinstance(module, MaskedLinear | SparseLinear)
    }
    for name, values in sorted(model.named_parameters()):
        yield name, values, layers.get(name)

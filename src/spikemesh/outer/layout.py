"""Convert between a model's parameter tensors and the flat parameter vector.

Workers exchange weights and weight updates as one flat vector, and an index into it is called a *coordinate*. In the
vector, tensors are ordered by name, and the elements of each tensor are in row-major order.

A `MaskedLinear` or `SparseLinear` layer has a fixed mask that selects its trainable weights, the *synapses*. Only the
synapses of such a layer are in the vector. Every other tensor is included in full.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from spikemesh.coordinates import TensorSpec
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
        return np.concatenate([*self.iter_flat_tensors(model, values)])

    def iter_flat_tensors(self, model: nn.Module, values: Mapping[str, Tensor]) -> Iterator[Floats]:
        """Yield the result of `flatten_values` one tensor at a time.

        An array may be a view of its tensor instead of a copy.
        """
        for name, _, layer in iter_parameters(model):
            tensor = values[name].detach()
            tensor = tensor.flatten() if layer is None else layer.to_synapses(tensor)
            yield tensor.cpu().numpy().astype(np.float32, copy=False)

    def unflatten_(self, model: nn.Module, vector: Floats) -> None:
        """Set the model's parameters to `vector` [A] in place. Masked-out weights become exactly zero."""
        self.unflatten_values_(model, vector, dict(model.named_parameters()))

    def update_(self, model: nn.Module, transform: Callable[[slice, Floats], Floats]) -> None:
        """Transform the model's parameters in place, one tensor at a time.

        Args:
            model: A model with this layout.
            transform: Called as `transform(span, values)` for each tensor. `span` is the tensor's slice of the flat
                vector, and `values` are the tensor's current values in flat form. It returns the new values.
        """
        start = 0
        with torch.no_grad():
            for (_, weights, layer), values in zip(
                iter_parameters(model), self.iter_flat_tensors(model, dict(model.named_parameters())), strict=True
            ):
                span = slice(start, start := start + len(values))
                new_values = torch.from_numpy(transform(span, values)).to(weights)
                weights.copy_(new_values.view(weights.shape) if layer is None else layer.from_synapses(new_values))

    def _check_shape(self, vector: Floats) -> None:
        if vector.shape != (self.num_coordinates,):
            raise ValueError(f"expected {self.num_coordinates} coordinates, got shape {vector.shape}")

    def unflatten_values_(self, model: nn.Module, vector: Floats, values: Mapping[str, Tensor]) -> None:
        """Copy `vector` [A] into `values`, which are named and shaped like the parameters. See `flatten_values`."""
        self._check_shape(vector)
        start = 0
        with torch.no_grad():
            for (name, _, layer), spec in zip(iter_parameters(model), self.tensors, strict=True):
                part = torch.tensor(vector[start : (start := start + spec.num_coordinates)]).to(values[name])
                values[name].copy_(part.view(values[name].shape) if layer is None else layer.from_synapses(part))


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

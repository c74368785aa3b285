"""Cut a model into the fragments that guests send one after the other (Streaming DiLoCo, arXiv 2501.18512).

A fragment is a contiguous range of the flat parameter vector. All fragments have about the same size, so the traffic is
even. A matrix stays whole unless it is larger than a fragment, because the outer step orthogonalizes it. Every node
computes the same fragments from the genesis.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from spikemesh.utils.coordinates import LrMultiplier, TensorSpec, iter_spans


@dataclass(frozen=True)
class Fragment:
    """A part of the model.

    Attributes:
        index: Its position among the fragments, from 0.
        span: Its coordinates in the flat parameter vector.
        tensors: The tensors in that range, in order. One that is cut has the shape of its part.
    """

    index: int
    span: slice
    tensors: tuple[TensorSpec, ...]

    @property
    def num_coordinates(self) -> int:
        return int(self.span.stop - self.span.start)

    @property
    def tensor_spans(self) -> list[slice]:
        """The coordinates of each of the `tensors`, counted from the start of the fragment."""
        return [span for _, span in iter_spans(self.tensors)]

    def localize(self, multipliers: Sequence[LrMultiplier]) -> list[LrMultiplier]:
        """Return those of the model's `multipliers` that apply here, counted from the start of the fragment."""
        local = []
        for span, factor in multipliers:
            start = max(span.start, self.span.start) - self.span.start
            stop = min(span.stop, self.span.stop) - self.span.start
            if start < stop:
                local.append(LrMultiplier(slice(start, stop), factor))
        return local


def split_model(tensors: Sequence[TensorSpec], num_fragments: int) -> tuple[Fragment, ...]:
    """Cut a model into `num_fragments` parts, none of which is empty. It needs at least that many coordinates."""
    num_coordinates = sum(spec.num_coordinates for spec in tensors)
    mean_size = num_coordinates // num_fragments
    bounds = [0]
    for index in range(1, num_fragments):
        even_bound = index * num_coordinates // num_fragments
        bound = _find_nearest_cut(tensors, even_bound, mean_size)
        # Each fragment needs a coordinate, even if that cuts a matrix of a tiny model.
        num_later = num_fragments - index
        bounds.append(min(max(bound, bounds[-1] + 1), num_coordinates - num_later))
    bounds.append(num_coordinates)
    spans = [slice(start, stop) for start, stop in pairwise(bounds)]
    return tuple(Fragment(index, span, _cut_tensors(tensors, span)) for index, span in enumerate(spans))


def _list_unit_shapes(spec: TensorSpec) -> list[tuple[int, ...]]:
    """Return the shapes of the units that should stay whole, largest first: a matrix, a row and a single value."""
    if spec.masked or len(spec.shape) < 2:
        return [()]
    return [spec.shape[-2:], spec.shape[-1:], ()]


def _find_nearest_cut(tensors: Sequence[TensorSpec], coordinate: int, max_unit_size: int) -> int:
    spec, span = next((spec, span) for spec, span in iter_spans(tensors) if coordinate < span.stop)
    sizes = map(math.prod, _list_unit_shapes(spec))
    unit_size = next(size for size in sizes if size <= max_unit_size)
    num_units = (coordinate - span.start + unit_size // 2) // unit_size
    return int(span.start + num_units * unit_size)


def _cut_tensors(tensors: Sequence[TensorSpec], span: slice) -> tuple[TensorSpec, ...]:
    parts = []
    for spec, tensor_span in iter_spans(tensors):
        start = max(tensor_span.start, span.start) - tensor_span.start
        stop = min(tensor_span.stop, span.stop) - tensor_span.start
        size = stop - start
        if size <= 0:
            continue
        if size == spec.num_coordinates:
            parts.append(spec)
            continue
        for unit_shape in _list_unit_shapes(spec):
            unit_size = math.prod(unit_shape)
            if start % unit_size == 0 and stop % unit_size == 0:
                parts.append(TensorSpec(spec.name, (size // unit_size, *unit_shape), size, masked=False))
                break
    return tuple(parts)

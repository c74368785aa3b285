"""Convert sparse weight matrices to the lists of synapses that the inference kernels (`events`) read.

A *synapse* is a nonzero weight, from a source (presynaptic) neuron to a target (postsynaptic) neuron.

Shapes: S synapses, N outputs, I inputs.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.spiking.quantization import WeightDType, pack_int4, unpack_int4

_CACHE_LINE_BYTES = 64


@dataclass(frozen=True, eq=False)
class SynapseLists:
    """A compressed sparse matrix with one list of synapses per neuron.

    The kernels in `events` use two arrangements. To run one sequence, they keep a list of outgoing synapses for each
    source neuron. To run a batch, they keep a list of incoming synapses for each target neuron.
    """

    starts: npt.NDArray[np.uint32]
    """Neuron n has the synapses `starts[n]:starts[n + 1]`."""
    indices: npt.NDArray[np.uint16]
    """The neuron at the other end of each synapse [S]. Each list ascends, apart from any `INT4` padding entry."""
    weights: npt.NDArray[Any]
    """Weights as float32 or int8 [S], or as pairs of consecutive 4-bit weights in uint8 [S / 2], low nibble first.

    Each list of 4-bit weights is padded to an even length.
    """

    @property
    def num_bytes(self) -> int:
        return self.starts.nbytes + self.indices.nbytes + self.weights.nbytes


def group_by_target(by_source: SynapseLists, num_targets: int, dtype: WeightDType) -> SynapseLists:
    """Regroup lists per source neuron into lists per target neuron."""
    counts: npt.NDArray[Any] = np.diff(by_source.starts.astype(np.int64))
    sources = np.repeat(np.arange(len(counts)), counts)
    targets: npt.NDArray[Any] = by_source.indices
    weights: npt.NDArray[Any] = by_source.weights
    if dtype is WeightDType.INT4:
        weights = unpack_int4(weights[:, None], 2).reshape(-1)
        is_nonzero = weights != 0
        sources, targets, weights = sources[is_nonzero], targets[is_nonzero], weights[is_nonzero]
    return group_by_owner(targets, sources, weights, num_targets, dtype)


def copy_to_one_block(matrices: Sequence[SynapseLists]) -> tuple[SynapseLists, ...]:
    """Copy the arrays of all `matrices` into a single allocation, and return the copied matrices.

    NumPy asks the operating system for huge memory pages only for large allocations. Huge pages speed up the kernels'
    random access to the lists.
    """
    offset = 0
    offsets: list[int] = []
    for array in (array for s in matrices for array in (s.starts, s.indices, s.weights)):
        offsets.append(offset)
        offset += -(-array.nbytes // _CACHE_LINE_BYTES) * _CACHE_LINE_BYTES
    block = np.empty(offset, np.uint8)
    next_offset = iter(offsets)

    def move(array: npt.NDArray[Any]) -> npt.NDArray[Any]:
        start = next(next_offset)
        copy = block[start : start + array.nbytes].view(array.dtype)
        copy[:] = array
        return copy

    return tuple(SynapseLists(move(s.starts), move(s.indices), move(s.weights)) for s in matrices)


def group_by_owner(
    owners: npt.NDArray[Any],
    others: npt.NDArray[Any],
    weights: npt.NDArray[Any],
    num_lists: int,
    dtype: WeightDType,
) -> SynapseLists:
    """Build one list per neuron, keeping the order of the synapses within each list.

    For each synapse, `owners` gives the neuron whose list holds the synapse, and `others` gives the neuron at the other
    end. Lists of 4-bit weights are padded with a zero weight to an even length.
    """
    order = np.argsort(owners.astype(np.uint16), kind="stable")  # radix sort
    counts = np.bincount(owners, minlength=num_lists)
    others, weights = others[order].astype(np.uint16), weights[order]
    if dtype is WeightDType.INT4:
        odd = np.flatnonzero(counts % 2)
        ends = np.cumsum(counts)[odd]
        others, weights = np.insert(others, ends, 0), np.insert(weights, ends, 0)
        counts += counts % 2
        weights = pack_int4(weights.reshape(-1, 2)).reshape(-1)
    starts = np.concatenate([[0], np.cumsum(counts)]).astype(np.uint32)
    return SynapseLists(starts, others, np.ascontiguousarray(weights))

"""Multiply by a sparse weight matrix that has a fixed sparsity pattern.

Each stored weight is a *synapse*. Activations are float32 [features, tokens], so applying one synapse is one vector
operation over the tokens. The methods whose names end in `_spikes` take their input as spike counts that are packed
into bits, in the layout that the `spikes` module describes.

The summation order is fixed, because a difference in the last bit of an output can decide whether a neuron fires. The
columns are split into blocks of 192. Each block is summed in column order, and the block sums are then added up.

A product with spikes is therefore bit-identical in the compiled kernels and in the NumPy fallback `sparse_reference`.
It also matches torch's dense product on AVX2 CPUs, where Intel MKL sums in the same order. Neither match is guaranteed
if a spike count is 3. Three times a weight needs rounding, so the last bit may depend on whether the multiply-add is
fused.

Shapes: R rows (outputs), F columns (input features), T tokens, S synapses.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import flat_view, native
from spikemesh.kernels.spiking.spikes import num_bit_bytes

Floats = npt.NDArray[np.float32]
Bits = npt.NDArray[np.uint8]


class SparsityPattern:
    """The positions of the synapses of a matrix [R, F], in compressed sparse row (CSR) format.

    The weights are passed separately to each product, as `values` [S]. The pattern keeps `starts` and `columns` without
    copying them, so the caller must not modify these two arrays after creating the pattern.

    Args:
        starts: Row offsets as int64 [R + 1]. Row r has the synapses `starts[r]:starts[r + 1]`.
        columns: Column of each synapse [S], strictly ascending within a row. The dtype is uint16 if R and F are at most
            2**16, and int32 otherwise.
        num_columns: The number of input features, F.

    Raises:
        ValueError: If the arrays are not a valid pattern.
    """

    def __init__(self, starts: npt.NDArray[np.int64], columns: npt.NDArray[Any], num_columns: int) -> None:
        self.starts = starts
        self.columns = columns
        self.num_rows = len(starts) - 1
        self.num_columns = num_columns
        self.num_synapses = len(columns)
        self._kernels: Any = native.SparsityPattern(starts, columns, num_columns)

    @classmethod
    def from_mask(cls, mask: npt.NDArray[np.bool_]) -> SparsityPattern:
        """Build the pattern of the True entries of `mask` [R, F]."""
        starts = np.concatenate([np.zeros(1, np.int64), mask.sum(1, dtype=np.int64).cumsum()])
        index = np.uint16 if max(mask.shape) <= 1 << 16 else np.int32
        return cls(starts, mask.nonzero()[1].astype(index), mask.shape[1])

    @classmethod
    def stack(cls, patterns: Sequence[SparsityPattern]) -> SparsityPattern:
        """Concatenate the rows of patterns that have the same number of columns."""
        ends = np.cumsum([0, *(pattern.num_synapses for pattern in patterns)])
        starts = [pattern.starts[1:] + end for pattern, end in zip(patterns, ends[:-1], strict=True)]
        columns = np.concatenate([pattern.columns for pattern in patterns])
        return cls(np.concatenate([np.zeros(1, np.int64), *starts]), columns, patterns[0].num_columns)

    @property
    def num_bytes(self) -> int:
        """Memory use, including a transposed copy of the pattern that `multiply_transposed` needs."""
        return self.starts.nbytes + 8 * (self.num_columns + 1) + 2 * self.columns.nbytes

    def __deepcopy__(self, _memo: object) -> SparsityPattern:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return SparsityPattern, (self.starts, self.columns, self.num_columns)

    def rows(self) -> npt.NDArray[np.int64]:
        """Return the row of each synapse [S]."""
        return np.repeat(np.arange(self.num_rows), np.diff(self.starts))

    def mask(self) -> npt.NDArray[np.bool_]:
        """Return a boolean mask [R, F] that is True at each synapse."""
        mask = np.zeros((self.num_rows, self.num_columns), np.bool_)
        mask[self.rows(), self.columns] = True
        return mask

    def empty_bits(self, num_tokens: int) -> Bits:
        """Allocate an uninitialized buffer for the packed spikes of all input features."""
        return np.empty(num_bit_bytes(self.num_columns, num_tokens), np.uint8)

    def pack(self, x: Floats, bits: Bits, *, first: int = 0, num_threads: int = 1) -> bool:
        """Pack the spikes `x` [features, T] into `bits`, a buffer from `empty_bits`.

        `x` may cover only some of the F input features. Row 0 of `x` becomes feature number `first`.

        Returns:
            False if `x` contains any value other than 0 and 1. The contents of `bits` are then undefined.
        """
        if x.size == 0:
            return True
        binary: bool = self._kernels.pack_spikes(flat_view(x), x.shape[1], first, bits, num_threads)
        return binary

    def multiply_spikes(self, values: Floats, bits: Bits, y: Floats, *, num_threads: int = 1) -> None:
        """Write the product of the matrix and the packed spikes [F, T] to `y` [R, T]."""
        self._kernels.multiply_spikes(values, bits, y.shape[1], flat_view(y), num_threads)

    def multiply(self, values: Floats, x: Floats, y: Floats, *, num_threads: int = 1) -> None:
        """Write the product of the matrix and `x` [F, T] to `y` [R, T]."""
        self._kernels.multiply(values, flat_view(x), y.shape[1], flat_view(y), num_threads)

    def multiply_transposed(self, values: Floats, x: Floats, y: Floats, *, num_threads: int = 1) -> None:
        """Write the product of the transposed matrix and `x` [R, T] to `y` [F, T].

        If `x` is the gradient of `multiply`'s output, then `y` is the gradient of `multiply`'s input.
        """
        self._kernels.multiply_transposed(values, flat_view(x), y.shape[1], flat_view(y), num_threads)

    def correlate_spikes(self, grad_y: Floats, bits: Bits, grad_values: Floats, *, num_threads: int = 1) -> None:
        """Write the weight gradient of `multiply_spikes` to `grad_values` [S], given `grad_y` [R, T]."""
        self._kernels.correlate_spikes(flat_view(grad_y), bits, grad_y.shape[1], grad_values, num_threads)

    def correlate(self, grad_y: Floats, x: Floats, grad_values: Floats, *, num_threads: int = 1) -> None:
        """Write the weight gradient of `multiply`, which is `grad_y @ x.T` at each synapse, to `grad_values` [S]."""
        self._kernels.correlate(flat_view(grad_y), flat_view(x), grad_y.shape[1], grad_values, num_threads)

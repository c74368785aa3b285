"""Concatenate the LoRA factors that all adapters have for one tensor of the base model.

Each adapter adds a product B @ A of its two factors to the tensor. The sum of these products equals a single product of
concatenated factors: B1 @ A1 + B2 @ A2 = [B1 B2] @ [A1; A2].

Suffixes such as `_MK` give the shape of an array. M and N are the numbers of rows and columns of the base tensor, and K
is the sum of the adapters' ranks.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from threading import Lock

import numpy as np

from spikemesh.checkpoint.lora.adapter import Adapter, read_matrix
from spikemesh.checkpoint.lora.plan import OutputTensor, Product
from spikemesh.kernels import FloatArray, LowRankFactors


@dataclass(frozen=True, kw_only=True)
class WeightedAdapters:
    """Adapters and their merge coefficients. The coefficient of adapter i is `integers[i] / divisor`."""

    adapters: Sequence[Adapter]
    integers: Sequence[int]
    divisor: int

    @property
    def negated(self) -> WeightedAdapters:
        """The same adapters with negated coefficients, for subtracting them from a merged model."""
        return WeightedAdapters(adapters=self.adapters, integers=[-n for n in self.integers], divisor=self.divisor)


@dataclass
class LazyFactors:
    """The concatenated factors of one tensor. They are read on the first call to `load`, and shared by all threads."""

    tensor: OutputTensor
    weighted: WeightedAdapters
    _lock: Lock = field(default_factory=Lock)
    _factors: LowRankFactors | None = None

    def load(self) -> LowRankFactors:
        """Return the factors. Raise `InvalidData` if they contain NaN or infinity."""
        with self._lock:
            if self._factors is None:
                self._factors = concatenate_factors(self.tensor, self.weighted)
            return self._factors


def concatenate_factors(tensor: OutputTensor, weighted: WeightedAdapters) -> LowRankFactors:
    """Build the left [M, K] and right [K, N] factors for one tensor.

    If the base tensor is stored as [out, in], the left factor holds the B matrices and the right factor holds the A
    matrices. If the base tensor is stored as [in, out], the left factor holds each A.T and the right factor each B.T.
    """
    rows, columns = tensor.base.shape if tensor.products else (tensor.base.num_elements, 1)
    ranks = [product.pair.rank for product in tensor.products]
    is_double = any("F64" in (p.pair.a.dtype.name, p.pair.b.dtype.name) for p in tensor.products)
    float_type = np.float64 if is_double else np.float32
    left_MK, right_KN = np.empty((rows, sum(ranks)), float_type), np.empty((sum(ranks), columns), float_type)
    right_max_K = np.empty(sum(ranks), np.float64)
    offset = 0
    for product, rank in zip(tensor.products, ranks, strict=True):
        left, right = _read_factors(product, weighted.adapters[product.adapter_index])
        left_MK[:, offset : offset + rank], right_KN[offset : offset + rank] = left, right
        right_max_K[offset : offset + rank] = np.abs(right).max(axis=1, initial=0)
        offset += rank
    return LowRankFactors(
        left_MK=left_MK,
        right_KN=right_KN,
        weights_K=np.repeat(np.array([weighted.integers[p.adapter_index] for p in tensor.products], np.int64), ranks),
        scales_K=np.repeat(np.array([p.pair.scale for p in tensor.products], np.float64), ranks),
        divisor=weighted.divisor,
        right_max_K=right_max_K,
    )


def _read_factors(product: Product, adapter: Adapter) -> tuple[FloatArray, FloatArray]:
    a, b = read_matrix(product.pair.a, adapter.path), read_matrix(product.pair.b, adapter.path)
    return (a.T, b.T) if product.is_transposed else (b, a)

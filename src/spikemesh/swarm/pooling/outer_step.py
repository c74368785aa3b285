"""A sealer's outer optimizer, which turns the mean of its guests' updates into a pool.

    remainder += outer_lr * (the mean, with each matrix orthogonalized)
    pool       = quantize(the top k values of remainder)
    remainder -= pool

A few directions of a matrix dominate the mean, because each guest finds them alone. What only many guests can find
together is small beside them. Orthogonalizing gives all directions the same size, as Muon does for a gradient (IsoLoCo,
arXiv 2607.03011). The *remainder* is error feedback (Stich et al. 2018). The guests supply the momentum (see
`diloco.outer.step`), and more of it here gained nothing. Decision 079 has the experiments.

All vectors here are *relative*: each value is divided by its learning-rate multiplier, as in a guest's update.

Shape letters: A is the number of trainable parameters, and R and C are the rows and columns of a matrix.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt

from spikemesh.swarm.codec import DENSE, QuantizedDelta, TiledTopK, compress, encode_tiles
from spikemesh.utils.coordinates import LrMultiplier, TensorSpec, Vector, divide_by_lr, iter_tiles, multiply_by_lr
from spikemesh.utils.files.scratch import Blob, Scratch

Floats = npt.NDArray[np.float32]

MAX_OUTER_LR = 4.0
"""The outer learning rate of 64 workers, the largest swarm whose loss has been measured."""

MAX_PLAIN_OUTER_LR = 1.6
"""The limit for other tensors than matrices. A gain that every guest corrects in full would oscillate from 2 on."""

PROMPT_DELAY = 0.25
MAX_DELAY = 2.0
"""Up to the first delay, in rounds, `MAX_OUTER_LR` is stable. A longer delay than the second counts as that."""

MIN_MATRIX_SIDE = 16
"""A tensor with a shorter side, such as the kernel of a convolution per channel, is not treated as a matrix."""

DAMPING = 1e-3
"""Directions with less than this fraction of the mean energy stay small. They hold only rounding errors."""

REMAINDER_BYTES = 4
"""The size of a remainder, per parameter. A sealer has two of them while it closes a batch."""


def compute_outer_lr(num_workers: float, delay: float = 0.0) -> float:
    """Return the outer learning rate. More workers average out more noise, so they can take longer steps.

    Args:
        delay: For how many rounds guests train on before they have merged a pool. They correct the same errors again
            in that time, so long steps would overshoot.
    """
    delay = min(max(PROMPT_DELAY, delay), MAX_DELAY)
    # On average, a guest's steps are also half a round old when its round ends.
    stable_lr = MAX_OUTER_LR * (0.5 + PROMPT_DELAY) / (0.5 + delay)
    return min(math.cbrt(num_workers), stable_lr)


def orthogonalize(matrix: Floats) -> Floats:
    """Return `matrix` [R, C] with equal singular values, and with the same Frobenius norm."""
    if matrix.shape[0] > matrix.shape[1]:
        return orthogonalize(matrix.T).T
    norm = np.linalg.norm(matrix)
    if not norm:
        return matrix
    # The Gram matrix is as small as the shorter side, so this costs far less than a singular value decomposition.
    unit = matrix / norm
    energies, directions = np.linalg.eigh(unit @ unit.T)
    gains = 1 / np.sqrt(np.abs(energies) + DAMPING / len(energies))
    result: Floats = ((directions * gains) @ directions.T) @ unit
    return result * (norm / np.linalg.norm(result))


class ScratchVector:
    """A float32 vector [A] whose slices can be read once they are assigned. A large one is in a temporary file."""

    dtype = np.dtype(np.float32)

    def __init__(self, num_coordinates: int, folder: Path | None) -> None:
        self.shape = (num_coordinates,)
        self._scratch = Scratch(self.dtype.itemsize * num_coordinates, folder)

    def __getitem__(self, span: slice, /) -> Floats:
        start, stop, _ = span.indices(self.shape[0])
        data = self._scratch.read(self.dtype.itemsize * start, self.dtype.itemsize * (stop - start))
        return np.frombuffer(data, np.float32).copy()

    def __setitem__(self, span: slice, values: Floats, /) -> None:
        self._scratch.write(self.dtype.itemsize * span.start, values.data)


@dataclass(frozen=True, kw_only=True)
class OuterStep:
    """Computes pools, tile by tile and matrix by matrix, so that it needs memory only for the largest matrix.

    Attributes:
        tensors: The layout of the vector. The last two axes of a tensor are its matrices, so a block-sparse matrix is
            orthogonalized block by block.
        scratch_folder: Where large temporary files go.
    """

    tensors: Sequence[TensorSpec]
    lr_multipliers: Sequence[LrMultiplier]
    fixed_point_exponent: int
    scratch_folder: Path | None

    @property
    def num_coordinates(self) -> int:
        return sum(spec.num_coordinates for spec in self.tensors)

    def compute_pool(
        self, mean: Vector, previous: Vector | None, *, num_workers: float, fraction: float, delay: float = 0.0
    ) -> tuple[Blob, Vector]:
        """Return the encoded delta of a pool, and the next remainder [A].

        Args:
            mean: The sum [A] of this sealer's updates, divided by `num_workers`.
            previous: The remainder [A] after the last pool, which stays unchanged. None stands for zeros.
            num_workers: The number of workers in the whole run.
            fraction: The fraction of the coordinates that the pool changes.
            delay: See `compute_outer_lr`.
        """
        remainder = ScratchVector(self.num_coordinates, self.scratch_folder)
        for span in iter_tiles(self.num_coordinates):
            remainder[span] = mean[span]  # Whole tiles are the cheapest to add up. The next loop replaces them.

        matrix_lr = compute_outer_lr(num_workers, delay)
        plain_lr = min(compute_outer_lr(num_workers), MAX_PLAIN_OUTER_LR)  # Lowering it for late pools did harm.
        for span, matrix_shape in self._iter_parts():
            if matrix_shape is None:
                step = np.float32(plain_lr) * remainder[span]
            else:
                step = np.float32(matrix_lr) * orthogonalize(remainder[span].reshape(matrix_shape)).ravel()
            remainder[span] = step if previous is None else previous[span] + step

        tiles = self._extract_tiles(remainder, fraction)
        return encode_tiles(tiles, self.num_coordinates, self.scratch_folder), remainder

    def _iter_parts(self) -> Iterator[tuple[slice, tuple[int, ...] | None]]:
        """Yield the coordinates of each matrix with its shape, and those of each other tile with None."""
        start = 0
        for spec in self.tensors:
            stop = start + spec.num_coordinates
            shape = spec.shape[-2:]
            if len(shape) == 2 and min(shape) >= MIN_MATRIX_SIDE and not spec.masked:
                size = math.prod(shape)
                for first in range(start, stop, size):
                    yield slice(first, first + size), shape
            else:
                for tile in iter_tiles(spec.num_coordinates):
                    yield slice(start + tile.start, start + tile.stop), None
            start = stop

    def _extract_tiles(self, remainder: ScratchVector, fraction: float) -> Iterator[QuantizedDelta]:
        """Move the largest values out of `remainder`. The rounding errors stay behind, like all other values."""
        top_k = TiledTopK(fraction)
        for span in iter_tiles(self.num_coordinates):
            top_k.count(remainder[span])
        for span in iter_tiles(self.num_coordinates):
            relative = remainder[span]
            changes = multiply_by_lr(relative, span, self.lr_multipliers)
            # The values of a sum vary more than those of one update. `TOP_K` would inflate the small ones.
            sent = compress(changes, top_k.select(relative), DENSE, self.fixed_point_exponent)
            changes[sent.indices] -= sent.dequantize(self.fixed_point_exponent)
            remainder[span] = divide_by_lr(changes, span, self.lr_multipliers)
            yield sent


@dataclass(frozen=True)
class WeightedSum:
    """The `Vector` [A] that is the sum of the `vectors` [A], each times its factor. Slices are computed when read."""

    vectors: Sequence[Vector]
    factors: Sequence[float]

    dtype = np.dtype(np.float32)

    @property
    def shape(self) -> tuple[int, ...]:
        return self.vectors[0].shape

    def __getitem__(self, span: slice, /) -> Floats:
        start, stop, _ = span.indices(self.shape[0])
        total = np.zeros(stop - start, np.float32)
        for vector, factor in zip(self.vectors, self.factors, strict=True):
            total += np.float32(factor) * vector[span]
        return total

"""An aggregator's outer optimizer, which turns the mean of its guests' updates of a fragment into an aggregate.

    remainder += outer_lr * (the mean, with each matrix orthogonalized)
    aggregate  = quantize(the top k values of remainder)
    remainder -= aggregate

A few directions of a matrix dominate the mean, because each guest finds them alone. What only many guests can find
together is small beside them. Orthogonalizing gives all directions the same size, as Muon does for a gradient (IsoLoCo,
arXiv 2607.03011). The outer learning rate makes the step about as long as one guest's update, however much the guests
agree (see `count_independent_workers`). The *remainder* is error feedback (Stich et al. 2018). The guests supply the
momentum (see `diloco.outer.step`), so the aggregator keeps none.

Each value of the mean and of the remainder is divided by its learning-rate multiplier, as in a guest's update.

Shape letters: P is the number of parameters in a fragment, T that of its tensors, and K that of the updates. R and C
are the rows and columns of a matrix.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from spikemesh.public.fragments import Fragment
from spikemesh.public.screening.model import Calculate, calculate_with_numpy
from spikemesh.public.screening.short_vector import ShortVector
from spikemesh.public.screening.vectors import Floats, TimesLr
from spikemesh.swarm.codec import DENSE, QuantizedDelta, TiledTopK, compress, encode_tiles, sum_squares
from spikemesh.utils.coordinates import LrMultiplier, TensorSpec, Vector, divide_by_lr, iter_tiles, multiply_by_lr
from spikemesh.utils.coordinates.arrays import NUMPY, Arrays, to_numpy
from spikemesh.utils.files.scratch import Blob

MAX_PLAIN_OUTER_LR = 1.6
"""The limit for other tensors than matrices. A gain that every guest corrects in full would oscillate from 2 on."""

LATE_OUTER_LR = 2.0
"""The best outer learning rate of a large swarm whose aggregates arrive one round late."""

INHERENT_DELAY = 0.25
"""The stable rate is inversely proportional to the delay plus this. A guest's steps are old when it sends them."""

MIN_DELAY = 1 / 8
MAX_DELAY = 2.0
"""A delay, in rounds, counts as within these bounds. Shorter ones have not been measured."""

MIN_MATRIX_SIDE = 16
"""A tensor with a shorter side, such as the kernel of a convolution per channel, is not treated as a matrix."""

MIN_PRODUCTS = 0.01
"""If one update dominates the others more than this, rounding would decide their correlation."""
USUAL_CORRELATION = 0.05
"""This is assumed if it cannot be measured, as for an aggregator with one guest."""

DAMPING = 1e-3
"""Directions with less than this fraction of the mean energy stay small. They hold only rounding errors."""


def has_matrices(spec: TensorSpec) -> bool:
    return len(spec.shape) >= 2 and min(spec.shape[-2:]) >= MIN_MATRIX_SIDE


def count_independent_workers(num_workers: float, norms: Floats, total_norm: float) -> float:
    """Return how many uncorrelated updates have a mean as short as that of `num_workers` like these (Kish 1965).

    Guests agree if each finds a change alone, and above all if they undo a step that has overshot. A learning rate that
    followed their plain number would turn that into a longer step, and so make the oscillation grow.

    Args:
        norms: The norms [K] of one tensor in this aggregator's updates.
        total_norm: The norm of their sum.
    """
    squares = float(norms @ norms)
    products = float(norms.sum()) ** 2 - squares  # That is what their sum would gain if they were parallel.
    correlation = (total_norm**2 - squares) / products if products > MIN_PRODUCTS * squares else USUAL_CORRELATION
    return num_workers / (1 + (num_workers - 1) * min(max(correlation, 0.0), 1.0))


def compute_outer_lr(num_workers: float, delay: float = 0.0) -> float:
    """Return the outer learning rate. More workers average out more noise, so they can take longer steps.

    Args:
        num_workers: The result of `count_independent_workers`.
        delay: For how many rounds guests train on before they have merged an aggregate. They correct the same errors
            again in that time, so long steps would overshoot.
    """
    delay = min(max(MIN_DELAY, delay), MAX_DELAY)
    stable_lr = LATE_OUTER_LR * (INHERENT_DELAY + 1) / (INHERENT_DELAY + delay)
    return min(math.sqrt(num_workers), stable_lr)


def orthogonalize(matrix: Floats, arrays: Arrays = NUMPY) -> Floats:
    """Return `matrix` [R, C] with equal singular values, and with the same Frobenius norm."""
    if min(matrix.shape) < arrays.min_matrix_side:
        arrays = NUMPY
    xp = arrays.xp
    values = arrays.upload(matrix)
    norm = xp.linalg.norm(values)
    if not norm:
        return matrix
    # The Gram matrix is as small as the shorter side, so this costs far less than a singular value decomposition.
    unit = values / norm
    is_wide = matrix.shape[0] <= matrix.shape[1]
    energies, directions = xp.linalg.eigh(unit @ unit.T if is_wide else unit.T @ unit)
    gains = 1 / xp.sqrt(xp.abs(energies) + DAMPING / len(energies))
    whitening = (directions * gains) @ directions.T
    result = whitening @ unit if is_wide else unit @ whitening
    result *= norm / xp.linalg.norm(result)
    return arrays.download(result)


class Aggregate(NamedTuple):
    """The result of an outer step.

    Attributes:
        delta: The encoded delta of the aggregate. It has the length of the whole model, and values in one fragment.
        change: The change [P] of the weights that `delta` encodes.
        step: The change [P] of the weights that this cohort causes in the end, through this aggregate and later ones.
        remainder: The next remainder [P], in 16 bits.
        length: The factor by which the step and the earlier remainder were multiplied.
    """

    delta: Blob
    change: Floats
    step: Vector
    remainder: Vector
    length: float


@dataclass(frozen=True, kw_only=True)
class OuterStep:
    """Computes the aggregates of one fragment.

    The last two axes of a tensor are its matrices, so a block-sparse matrix is orthogonalized block by block.

    Attributes:
        num_coordinates: The size of the whole model.
        lr_multipliers: Those of the fragment, counted from its start.
        scratch_folder: Where the temporary file of a large delta goes.
        calculate: Adds up the updates and orthogonalizes them.
    """

    fragment: Fragment
    num_coordinates: int
    lr_multipliers: Sequence[LrMultiplier]
    fixed_point_exponent: int
    scratch_folder: Path | None
    calculate: Calculate = calculate_with_numpy

    def compute_aggregate(
        self,
        total: Vector,
        norms: Floats,
        length: float = 1.0,
        *,
        previous: Vector | None,
        num_workers: float,
        fraction: float,
        delay: float = 0.0,
        lr_factor: float = 1.0,
    ) -> Aggregate:
        """Take an outer step, and compress it.

        Args:
            total: The sum [P] of this aggregator's updates.
            norms: The norm [K, T] of each tensor in each term of that sum.
            length: Multiplies the step and `previous`.
            previous: The remainder [P] after the last aggregate, which stays unchanged. None stands for zeros.
            num_workers: The number of workers in the whole run.
            fraction: The fraction of the fragment's coordinates that the aggregate changes.
            delay: See `compute_outer_lr`.
            lr_factor: Multiplies only the step. See `compute_lr_factor`.
        """
        step = self.calculate(partial(self._compute_step, total, norms, lr_factor * length, num_workers, delay))
        remainder = np.zeros_like(step) if previous is None else to_numpy(previous)
        remainder *= np.float32(length)
        remainder += step
        change = np.zeros_like(step)
        tiles = self._extract_tiles(remainder, change, fraction)
        delta = encode_tiles(tiles, self.num_coordinates, self.scratch_folder)
        kept = ShortVector.from_vector(remainder)
        return Aggregate(delta, change, TimesLr(step, self.lr_multipliers), kept, length)

    def _compute_step(
        self, total: Vector, norms: Floats, length: float, num_workers: float, delay: float, arrays: Arrays
    ) -> Floats:
        """Return the mean [P] with each matrix orthogonalized, times `length` and the outer learning rates."""
        step = to_numpy(total, arrays)  # Whole tiles are the cheapest to add up.
        for spec, span, tensor_norms in zip(self.fragment.tensors, self.fragment.tensor_spans, norms.T, strict=True):
            values = step[span]
            total_norm = math.sqrt(sum(sum_squares(values[tile]) for tile in iter_tiles(len(values))))
            num_independent = count_independent_workers(num_workers, tensor_norms, total_norm)
            if has_matrices(spec) and not spec.masked:
                for matrix in values.reshape(-1, *spec.shape[-2:]):
                    matrix[:] = orthogonalize(matrix, arrays)
                outer_lr = compute_outer_lr(num_independent, delay)
            else:  # Lowering this rate for late aggregates did harm.
                outer_lr = min(compute_outer_lr(num_independent), MAX_PLAIN_OUTER_LR)
            values *= np.float32(length * outer_lr / num_workers)
        return step

    def _extract_tiles(self, remainder: Floats, change: Floats, fraction: float) -> Iterator[QuantizedDelta]:
        """Move the largest values of `remainder` [P] to `change` [P], and yield them in tiles of the whole model.

        The rounding errors stay behind, like all other values.
        """
        top_k = TiledTopK(fraction)
        for span in iter_tiles(len(remainder)):
            top_k.count(remainder[span])

        offset = self.fragment.span.start
        for tile in iter_tiles(self.num_coordinates):
            tile_size = tile.stop - tile.start
            span = slice(max(tile.start - offset, 0), min(tile.stop - offset, len(remainder)))
            if span.start >= span.stop:
                yield QuantizedDelta.empty(tile_size, DENSE)
                continue
            values = multiply_by_lr(remainder[span], span, self.lr_multipliers)
            # The fragment may begin or end within the tile.
            num_before = offset + span.start - tile.start
            padded = np.pad(values, (num_before, tile_size - num_before - len(values)))
            indices = num_before + top_k.select(remainder[span])
            # The values of a sum vary more than those of one update. `TOP_K` would inflate the small ones.
            sent = compress(padded, indices, DENSE, self.fixed_point_exponent)
            change[span][sent.indices - num_before] = sent.dequantize(self.fixed_point_exponent)
            remainder[span] = divide_by_lr(values - change[span], span, self.lr_multipliers)
            yield sent

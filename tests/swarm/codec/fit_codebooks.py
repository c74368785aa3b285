"""Fit the levels of the two codebooks. Run `python -m tests.swarm.codec.fit_codebooks` to print them.

The samples are three parts Gaussian and one part Laplace, which lies between the AdamW deltas of a small language model
and heavier-tailed data. `DENSE` is fitted to all samples, and `TOP_K` to the largest 25%, both in blocks of 64.

The method is Lloyd-Max (Lloyd 1982; Max 1960). It repeats three steps: choose the best scale for each block, assign
each value to its nearest level, and move each level to the least-squares optimum of its values. `TOP_K` is kept
symmetric. `DENSE` keeps one level at zero, with seven above it and eight below, like NF4 (Dettmers et al. 2023). The
levels are scaled to a largest magnitude of 127 and rounded.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.delta.codes import GROUP_VALUES, SCALE_UNITS
from testbed.deltas import select_top_k
from testbed.reference_kernels.delta import SCALE_CANDIDATES

Floats = npt.NDArray[np.float64]

TOPK_FRACTION = 0.25


def draw_samples(kind: str, num_values: int, seed: int = 0) -> npt.NDArray[np.float32]:
    """Draw values by transforming uniform samples, which NumPy keeps reproducible across versions."""
    rng = np.random.Generator(np.random.PCG64(seed))
    first = rng.random(num_values)
    second = rng.random(num_values)
    radius = np.sqrt(-2 * np.log1p(-first))
    if kind == "gaussian":
        values = radius * np.cos(2 * np.pi * second)
    elif kind == "laplace":
        values = -np.log1p(-first) * np.where(second < 0.5, -1.0, 1.0)
    elif kind == "mixture":  # Gaussians with a log-normal standard deviation
        values = radius * np.cos(2 * np.pi * second) * np.exp(0.5 * radius * np.sin(2 * np.pi * second))
    else:
        raise ValueError(f"no such distribution: {kind}")
    return values.astype(np.float32)


def make_blocks(kind: str, density: float, num_values: int = 1 << 20) -> Floats:
    """Return the largest samples as blocks [num_blocks, 64], normalized to a mean square of 1."""
    values = draw_samples(kind, num_values)
    top_values = values[select_top_k(values, density)].astype(np.float64)
    blocks = top_values[: len(top_values) // GROUP_VALUES * GROUP_VALUES].reshape(-1, GROUP_VALUES)[:3000]
    return blocks / np.sqrt(np.mean(blocks**2))


def fit(blocks: Floats, levels: Floats, *, symmetric: bool, iterations: int = 60) -> list[int]:
    for _ in range(iterations):
        unit, codes = assign(blocks, levels)
        weight = np.broadcast_to(unit**2, blocks.shape)
        total = np.bincount(codes.ravel(), weight.ravel(), len(levels))
        moment = np.bincount(codes.ravel(), (blocks * unit).ravel(), len(levels))
        levels = np.where(total > 0, moment / np.maximum(total, 1e-300), levels)
        if symmetric:
            levels = (levels - levels[::-1]) / 2
        else:
            levels[np.abs(levels).argmin()] = 0
        levels = levels / np.abs(levels).max() * 127
    return [round(level) for level in levels]


def assign(blocks: Floats, levels: Floats) -> tuple[Floats, npt.NDArray[np.int64]]:
    """Return the best candidate scale of each block [num_blocks, 1], and the codes for that scale."""
    units = SCALE_UNITS.astype(np.float64) * 2.0**-20
    midpoints = (levels[1:] + levels[:-1]) / 2
    first = np.searchsorted(units, np.abs(blocks).max(axis=1) / min(-levels[0], levels[-1]))
    candidates = [units[first + offset][:, None] for offset in SCALE_CANDIDATES]
    codes = [np.searchsorted(midpoints, blocks / unit) for unit in candidates]
    errors = [((levels[c] * unit - blocks) ** 2).sum(axis=1) for c, unit in zip(codes, candidates, strict=True)]
    best = np.argmin(errors, axis=0)
    rows = np.arange(len(blocks))
    return np.stack(candidates)[best, rows], np.stack(codes)[best, rows]


def make_training_blocks(density: float) -> Floats:
    return np.concatenate([make_blocks("gaussian", density)] * 3 + [make_blocks("laplace", density)])


if __name__ == "__main__":
    half = np.linspace(30.0, 127.0, 8)
    dense = np.concatenate([np.linspace(-127.0, 0.0, 9), np.linspace(0.0, 127.0, 8)[1:]])
    print("DENSE", fit(make_training_blocks(1.0), dense, symmetric=False))  # noqa: T201
    print("TOP_K", fit(make_training_blocks(TOPK_FRACTION), np.concatenate([-half[::-1], half]), symmetric=True))  # noqa: T201

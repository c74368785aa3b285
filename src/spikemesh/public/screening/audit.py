"""Test whether a fragment of an update comes from training on the text that its guest claims to have read.

Training on a *window* of text moves the weights against that window's gradient. An update therefore agrees better with
the gradients of windows that its guest has read than with those of similar windows that it has not. The test compares
only the ranks of these scores (Mann and Whitney 1947), so that no window has more say than another. See
docs/design/aggregation.md for its rates of error.

Shape letters: A is the number of trainable parameters, and W a number of windows.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Generic, NamedTuple, TypeVar

import numpy as np

from spikemesh.public.fragments import Fragment
from spikemesh.public.screening.model import Audit, Claim
from spikemesh.public.screening.outer_step import MIN_MATRIX_SIDE, orthogonalize
from spikemesh.public.screening.vectors import Floats
from spikemesh.utils.coordinates import TensorSpec, Vector

Pair = TypeVar("Pair")
"""A window that the guest has read, and one that it has not."""


class Stage(NamedTuple):
    """After `num_pairs` pairs of windows, an audit fails below one rate of wins, and passes from another on."""

    num_pairs: int
    fail_below: float
    pass_from: float


STAGES = (Stage(8, 0.55, 0.98), Stage(16, 0.65, 0.88), Stage(24, 0.77, 0.77))
"""An update that has nothing to do with the text passes about once in a thousand audits."""

WINDOW_SCALE = 20
PARAMETERS_EXPONENT = 0.7
"""A window has `WINDOW_SCALE` times the update's tokens, divided by this power of the number of audited parameters.

The trace of a token fades with the square root of the tokens that share the same parameters. Longer windows make up for
that. They should be no longer than necessary, or reading a small part of each would pass. Both numbers are fitted so
that an honest update wins about 96 % of the comparisons, with 20,000 to 350,000 audited parameters.
"""

MIN_WINDOW_TOKENS = 4

MIN_DEPTH_SHARE = 1 / 8
"""A fragment's matrices at one depth are audited if they are this share of the fragment, or of all at that depth."""


class Matrices(NamedTuple):
    """A tensor or a part of one, and its coordinates, counted from the start of the fragment."""

    spec: TensorSpec
    span: slice


@dataclass(frozen=True, kw_only=True)
class WindowAudit(Generic[Pair]):
    """The `AuditModel` of a language model.

    Attributes:
        draw_windows: Takes a claim, the tokens in a window and a number of pairs, and returns those. It raises a
            `DataError` if it cannot read the text now.
        score_windows: Takes the merged weights [A], a direction and pairs. For each pair, it yields how well the
            direction descends on either window. A direction has flat changes of some hidden matrices, each within one
            tensor, by their first coordinate.
        depths: The number of the block that each hidden matrix is in, by its name.
        depth_sizes: The number of parameters in the hidden matrices of each block.
        momentum_steps: The optimizer's momentum adds the traces of about this many earlier steps to any update.
    """

    draw_windows: Callable[[Claim, int, int, np.random.Generator], Sequence[Pair]]
    score_windows: Callable[[Vector, Mapping[int, Floats], Sequence[Pair]], Iterator[tuple[float, float]]]
    depths: Mapping[str, int]
    depth_sizes: Mapping[int, int]
    step_tokens: int
    momentum_steps: float

    def can_audit(self, fragment: Fragment) -> bool:
        return bool(self._list_depths(fragment))

    def prepare(self, claim: Claim, rng: np.random.Generator) -> Audit:
        # One random depth decides, so that a guest cannot save the lower part of its backward pass.
        depths = self._list_depths(claim.fragment)
        sizes = np.array([_count_parameters(matrices) for matrices in depths])
        chosen = rng.choice(len(depths), p=sizes / sizes.sum())

        traced_tokens = (len(claim.steps) + self.momentum_steps) * self.step_tokens
        window_tokens = count_window_tokens(traced_tokens, sizes[chosen])
        pairs = self.draw_windows(claim, window_tokens, STAGES[-1].num_pairs, rng)

        def audit(theta: Vector) -> bool:
            direction = {}
            for spec, span in depths[chosen]:
                direction[claim.fragment.span.start + span.start] = _equalize(claim.delta[span], spec.shape[-2:])
            return judge(self.score_windows(theta, direction, pairs))

        return audit

    def _list_depths(self, fragment: Fragment) -> list[list[Matrices]]:
        """Return the hidden matrices of `fragment` at each depth that can be audited."""
        by_depth = defaultdict[int, list[Matrices]](list)
        for spec, span in zip(fragment.tensors, fragment.tensor_spans, strict=True):
            is_matrix = len(spec.shape) >= 2 and min(spec.shape[-2:]) >= MIN_MATRIX_SIDE
            if is_matrix and spec.name in self.depths:
                by_depth[self.depths[spec.name]].append(Matrices(spec, span))
        return [
            matrices
            for depth, matrices in by_depth.items()
            if _count_parameters(matrices) >= MIN_DEPTH_SHARE * min(fragment.num_coordinates, self.depth_sizes[depth])
        ]


def count_window_tokens(traced_tokens: float, num_parameters: int) -> int:
    """Return the length of a window for an update of `traced_tokens`, of which `num_parameters` are audited."""
    window_tokens = WINDOW_SCALE * traced_tokens / math.pow(num_parameters, PARAMETERS_EXPONENT)
    return max(MIN_WINDOW_TOKENS, math.ceil(window_tokens))


def judge(pairs: Iterator[tuple[float, float]]) -> bool:
    """Take pairs of the scores of a read and of an unread window, until it is clear whether the read ones win."""
    scores = list[tuple[float, float]]()
    for stage in STAGES:
        scores += islice(pairs, stage.num_pairs - len(scores))
        win_rate = compute_win_rate(*np.array(scores).T)
        if win_rate < stage.fail_below:
            return False
        if win_rate >= stage.pass_from:
            break
    return True


def compute_win_rate(read: Floats, unread: Floats) -> float:
    """Return how often one of the scores `read` [W] exceeds one of the scores `unread` [W]. A tie or a NaN loses."""
    return float(np.mean(read[:, None] > unread[None, :]))


def _equalize(values: Floats, matrix_shape: tuple[int, ...]) -> Floats:
    """Orthogonalize each matrix, which removes the few directions that all text shares. The result has the RMS 1."""
    matrices = [orthogonalize(matrix) for matrix in values.reshape(-1, *matrix_shape)]
    flat = np.stack(matrices).ravel()
    rms = np.linalg.norm(flat) / math.sqrt(len(flat))
    return flat / np.float32(rms or 1)


def _count_parameters(matrices: list[Matrices]) -> int:
    return sum(each.spec.num_coordinates for each in matrices)

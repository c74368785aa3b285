"""The validation curve: the merged model's loss on the run's validation set, against the tokens that it was trained on.

A sealer signs each point, and each manifest repeats the points of the one before it. Every node that has the current
manifest thus has the whole curve. See docs/design/datasets.md.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

MAX_POINTS = 100
"""A longer curve is thinned, so that manifests do not grow with the length of a run."""


class CurvePoint(msgspec.Struct, frozen=True, kw_only=True, array_like=True, forbid_unknown_fields=True):
    """One measurement of the merged model.

    Attributes:
        num_tokens: The tokens of the updates that counted in the model.
        loss_nats: The model's loss on the validation set, in nats per byte.
        digest: The model's digest, by which anybody who has the same model can tell that the point is about it.
        signer: The public key of the sealer that has measured the loss.
        signature: That sealer's signature of the run id and the other fields. It keeps the signer of a later manifest
            from changing the point, or from making up points that would survive its own removal.
    """

    num_tokens: int
    loss_nats: float
    digest: bytes
    signer: bytes
    signature: bytes = b""


Curve = tuple[CurvePoint, ...]
"""Points in the order of their strictly ascending tokens."""


def get_scored_tokens(curve: Curve) -> int:
    """Return the tokens of the last point, or 0 if there is none."""
    return curve[-1].num_tokens if curve else 0


def extend_curve(curve: Curve, new_points: Iterable[CurvePoint]) -> Curve:
    """Append points to a curve, and thin it to `MAX_POINTS`. Thinning keeps the first and the last point.

    A new point replaces those with as many tokens or more, because the run has lost updates since they were measured.
    """
    points = list(curve)
    for point in new_points:
        while points and points[-1].num_tokens >= point.num_tokens:
            points.pop()
        points.append(point)

    def measure_gap(index: int) -> int:
        return points[index + 1].num_tokens - points[index - 1].num_tokens

    # Drop the point that leaves the smallest gap, so that the others stay spread over the whole run.
    while len(points) > MAX_POINTS:
        del points[min(range(1, len(points) - 1), key=measure_gap)]
    return tuple(points)

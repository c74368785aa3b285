"""The methods by which `spikemesh merge` combines checkpoints. Their numbers must match `cpp/merge/methods.hpp`.

This module imports neither NumPy nor the compiled kernels, so that `spikemesh merge --help` starts quickly.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum


class Method(IntEnum):
    """A way to merge the values that several inputs have at one coordinate (element of a tensor).

    The *base* is the model that the inputs were fine-tuned from, or zero if none is given. Every method merges the
    differences between the inputs and the base, and adds the result to the base. An input is *active* at a coordinate
    if it differs from the base there, or if the `mask` argument of `combine` is set there. A coordinate with no active
    input keeps the base value.
    """

    ACTIVE_MEAN = 0
    """Weighted mean of the active inputs, so inactive inputs do not dilute the result."""
    MEAN = 1
    """Weighted mean of all inputs, including the inactive ones."""
    SUM = 2
    """Weighted sum. With a base, this is task arithmetic (Ilharco et al. 2023)."""
    TRIMMED_MEAN = 3
    """Weighted mean of the active inputs, after dropping the lowest and the highest quarter (Yin et al. 2018).

    With three or more active inputs, at least one is dropped from each end. With fewer, none is dropped.
    """
    SIGN_ELECT = 4
    """Weighted mean of the differences that agree with the elected sign (TIES, Yadav et al. 2023).

    The elected sign is the sign of the weighted sum of all differences.
    """
    MAX_MAGNITUDE = 5
    """The active value furthest from the base. Ties go to the larger value, and weights are ignored."""


METHODS: Mapping[str, Method] = {method.name.lower().replace("_", "-"): method for method in Method}
"""The merge methods by the name that options and recipes use."""

UNWEIGHTED_METHODS = frozenset({Method.MAX_MAGNITUDE})
"""The methods that select a value instead of averaging. A merge refuses weights for them."""

SUMMARIES: Mapping[Method, str] = {
    Method.ACTIVE_MEAN: "the mean of the nonzero values",
    Method.MEAN: "the mean, including zeros",
    Method.SUM: "the sum",
    Method.TRIMMED_MEAN: "like `active-mean`, without the lowest and highest quarter of the values",
    Method.SIGN_ELECT: "the mean of the values that have the same sign as the sum, as in TIES",
    Method.MAX_MAGNITUDE: "the value farthest from zero",
}
"""What each method computes, for the help of the command line."""

"""Convert merge weights (the coefficients of the input checkpoints) to integers over a common divisor.

The merge kernel, which combines the tensor values, needs this form to compute exactly. The kernel also has a size
limit: the sum of all the integers and the divisor must be at most `MAX_WEIGHT` (28 bits). Weights that exceed the limit
are rounded.

A merge uses three steps in this order: `to_fraction` parses each weight, `fit_weights` rounds them if necessary, and
`to_integer_weights` returns what the kernel takes.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from fractions import Fraction

from spikemesh.checkpoint.recipe import WEIGHT_PATTERN, parse_weight
from spikemesh.errors import CheckpointError
from spikemesh.kernels import MAX_WEIGHT
from spikemesh.kernels.merge.combine import MAX_INPUTS

Weight = str | float | Fraction

MAX_SIMPLE_DENOMINATOR = 10_000
"""The largest denominator of a *simple fraction*. A float very close to such a fraction becomes that fraction."""
FLOAT_TOLERANCE = Fraction(1, 1 << 50)
"""The largest relative error at which a float is replaced by a simple fraction. It lets 0.1 + 0.2 become 3/10."""


def to_fraction(weight: Weight, *, signed: bool = False) -> Fraction:
    """Convert a user's weight to an exact fraction.

    A weight with few digits is taken as written. A float such as 1/3 or 0.1 + 0.2 becomes the nearby simple fraction,
    and any other float keeps its exact binary value. `signed` allows negative weights.
    Raise `ValueError` if the weight is malformed, zero or out of range.
    """
    try:
        return parse_weight(weight, signed=signed)
    except ValueError:
        exact = _to_exact(weight)
        if exact is None or not (Fraction(1, MAX_WEIGHT) <= abs(exact) < MAX_WEIGHT) or (exact < 0 and not signed):
            raise
    simple = exact.limit_denominator(MAX_SIMPLE_DENOMINATOR)
    return simple if abs(simple - exact) <= FLOAT_TOLERANCE * abs(exact) else exact


def _to_exact(weight: Weight) -> Fraction | None:
    """Return a weight as a fraction, or None if it is not a finite number.

    A string or a NumPy or torch scalar is first converted to a float. The result is that float's exact binary value.
    """
    if isinstance(weight, Fraction):
        return weight
    if isinstance(weight, str) and not WEIGHT_PATTERN.fullmatch(weight):
        return None
    try:
        value = float(weight)
    except (TypeError, ValueError):
        return None
    return Fraction(value) if math.isfinite(value) else None


def to_integer_weights(weights: Iterable[Fraction]) -> tuple[list[int], int]:
    """Express weights as integers over a common divisor. For example, 0.7 and 0.3 become ([7, 3], 10).

    Raises:
        CheckpointError: If there are too many weights for the kernel, or if the integers are too large.
    """
    integers, divisor = _to_common_divisor(list(weights))
    if len(integers) > MAX_INPUTS:
        raise CheckpointError(f"expected at most {MAX_INPUTS} different checkpoints, got {len(integers)}.")
    if not _fits_kernel(integers, divisor):
        raise CheckpointError(
            f"the weights are too precise: they need numerators up to {max(integers)} over {divisor}. Use fewer digits."
        )
    return integers, divisor


def _to_common_divisor(weights: Sequence[Fraction]) -> tuple[list[int], int]:
    divisor = math.lcm(*(weight.denominator for weight in weights))
    integers = [int(weight * divisor) for weight in weights]
    common = math.gcd(divisor, *integers)
    return [weight // common for weight in integers], divisor // common


def _fits_kernel(integers: Sequence[int], divisor: int) -> bool:
    """Return whether the weights are within the kernel's limit.

    The limit is halved if any weight is negative. The kernel accepts only positive weights, so the engine rewrites such
    a merge and passes the base model as an extra input (see `elements.make_weights_positive`). The weight of that extra
    input can double the sum that the limit applies to.
    """
    size = sum(map(abs, integers)) + divisor
    return size * (2 if min(integers, default=1) < 0 else 1) <= MAX_WEIGHT


def _reduce_ratio(weights: Sequence[Fraction]) -> list[Fraction]:
    """Reduce weights to the smallest integers with the same ratio, so that 2:4 and 1:2 give identical outputs."""
    integers, _ = _to_common_divisor(weights)
    common = math.gcd(*integers)
    return [Fraction(weight // common) for weight in integers] if common else list(weights)


def fit_weights(weights: Sequence[Fraction], *, absolute: bool) -> tuple[list[Fraction], bool]:
    """Return weights that fit the kernel, and whether they had to be rounded.

    Args:
        absolute: True if the weights must keep their values, as with the method "sum". False if only their ratio
            matters, so that they may be rescaled.

    Raises:
        ValueError: If a weight would round to zero.
    """
    exact = list(weights) if absolute else _reduce_ratio(weights)
    if _fits_kernel(*_to_common_divisor(exact)):
        return exact, False
    # With the divisor 2**num_bits, the integers and the divisor add up to about (sum(|weight|) + 1) * 2**num_bits.
    # `MAX_WEIGHT` has a bit length of 29, so this keeps the total below 2**26. The two spare bits cover the rounding,
    # and the halved limit for negative weights.
    num_bits = MAX_WEIGHT.bit_length() - 3 - math.ceil(sum(map(abs, exact)) + 1).bit_length()
    unit = Fraction(2) ** num_bits
    rounded = [round(weight * unit) / unit for weight in exact]
    if 0 in rounded:
        raise ValueError("one weight is so small relative to the others that it rounds to 0. Remove that checkpoint.")
    return (rounded if absolute else _reduce_ratio(rounded)), True

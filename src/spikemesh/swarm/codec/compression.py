"""Turn the values that top-k selection has chosen into the delta of a member's update or of an aggregate.

Shape letters: A is the number of coordinates, and K the number of selected values.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.swarm.codec.delta import QuantizedDelta
from spikemesh.swarm.codec.quantizer import TOP_K, Codebook

MIN_SENT_VALUE = 124.0
"""Half the smallest magnitude in `TOP_K` (the codebook of sparse updates), in units of `2 ** fixed_point_exponent`.

That codebook has no zero, so sending a smaller change would move a parameter that training has left alone.
"""

MAX_SENT_VALUE = 110.0 * (1 << 20)
"""The largest magnitude that is sent, in units of `2 ** fixed_point_exponent`.

With the default exponent of -26, this is a weight change of about 1.7. The quantizer rejects slightly larger values, so
any excess counts as unsent.
"""


def compress(
    values: npt.NDArray[np.float32], indices: npt.NDArray[np.int64], codebook: Codebook, fixed_point_exponent: int
) -> QuantizedDelta:
    """Quantize `values` [A] at the ascending `indices` [K], as far as the codebook can represent them."""
    floor, limit = np.ldexp([MIN_SENT_VALUE, MAX_SENT_VALUE], fixed_point_exponent).astype(np.float32)
    selected = np.clip(values[indices], -limit, limit)
    if codebook is TOP_K:
        is_sent = np.abs(selected) >= floor
        if not is_sent.all():
            indices = indices[is_sent]
            selected = selected[is_sent]
    return QuantizedDelta.from_values(selected, indices, len(values), codebook, fixed_point_exponent)

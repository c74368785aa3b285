"""Convert raw tensor bytes to NumPy floats without rounding."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.merge.combine_reference import FORMATS, decode
from spikemesh.kernels.merge.dtypes import DType

FloatArray = npt.NDArray[np.floating[Any]]
"""A float32 or float64 array."""


def upcast(data: npt.NDArray[np.uint8], dtype: DType) -> FloatArray:
    """Decode raw bytes of a float dtype exactly: F64 to float64, and every other dtype to float32.

    Raises:
        ValueError: If `dtype` is not a float dtype.
    """
    format = FORMATS[dtype.float_code]
    if dtype.name == "BF16":
        return (data.view("<u2").astype(np.uint32) << np.uint32(16)).view(np.float32)
    if dtype.size_bytes == 1:
        return decode(data, format).astype(np.float32)
    if dtype.name == "F64":
        return data.view("<f8").astype(np.float64)
    return data.view(dtype.numpy).astype(np.float32)

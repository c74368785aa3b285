from .dispatch import instruction_set, native
from .merge.combine import MAX_WEIGHT, combine, scan
from .merge.dtypes import ALL_DTYPES, DType
from .merge.methods import Method
from .spiking.lif import lif_backward, lif_forward

__all__ = [
    "ALL_DTYPES",
    "MAX_WEIGHT",
    "DType",
    "Method",
    "combine",
    "instruction_set",
    "lif_backward",
    "lif_forward",
    "native",
    "scan",
]

from .dispatch import instruction_set, native
from .merge.combine import MAX_WEIGHT, combine, scan
from .merge.dtypes import ALL_DTYPES, DType
from .merge.methods import Method
from .spiking.calibration import MAX_BURST
from .spiking.currents import currents_backward, currents_forward
from .spiking.lif import lif_backward, lif_forward

__all__ = [
    "ALL_DTYPES",
    "MAX_BURST",
    "MAX_WEIGHT",
    "DType",
    "Method",
    "combine",
    "currents_backward",
    "currents_forward",
    "instruction_set",
    "lif_backward",
    "lif_forward",
    "native",
    "scan",
]

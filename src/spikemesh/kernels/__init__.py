"""Performance-critical loops over NumPy arrays, written in C++ and bound with nanobind.

- `merge` merges checkpoint tensors with exact arithmetic, rounding each result only once.
- `delta` selects, quantizes, encodes and sums the sparse weight updates that training nodes exchange.
- `spiking` initializes, trains and runs spiking networks.

The kernels do not depend on torch, and run only on a CPU. `spikemesh.lm.layers` has torch versions of the training
kernels for other devices. The tests compare each kernel with an independent implementation.
"""

from spikemesh.kernels.dispatch import instruction_set, native
from spikemesh.kernels.merge.combine import MAX_WEIGHT, Method, combine, scan
from spikemesh.kernels.merge.dtypes import ALL_DTYPES, DType
from spikemesh.kernels.spiking.calibration import MAX_BURST
from spikemesh.kernels.spiking.currents import currents_backward, currents_forward
from spikemesh.kernels.spiking.lif import lif_backward, lif_forward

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

"""Performance-critical loops over NumPy arrays, written in C++ and bound with nanobind.

- `merge` merges checkpoint tensors and LoRA adapters with exact arithmetic, rounding each result only once.
- `delta` selects, quantizes, encodes and sums the sparse weight updates that training nodes exchange.
- `spiking` initializes, trains and runs spiking networks.

The kernels do not depend on torch. Each kernel has a slower reference implementation. Most of these use NumPy (the
`*_reference.py` files), and `dispatch` falls back to them when the C++ module was not built. The kernels that are used
only for training have no NumPy version. Their reference implementations use torch and are in `spikemesh.snn`.
"""

from spikemesh.kernels.dispatch import instruction_set, native
from spikemesh.kernels.merge.combine import MAX_WEIGHT, Method, combine, scan
from spikemesh.kernels.merge.dtypes import ALL_DTYPES, DType
from spikemesh.kernels.merge.products import LowRankFactors, add_products
from spikemesh.kernels.merge.upcast import FloatArray, upcast
from spikemesh.kernels.spiking.calibration import MAX_BURST
from spikemesh.kernels.spiking.currents import currents_backward, currents_forward
from spikemesh.kernels.spiking.lif import lif_backward, lif_forward
from spikemesh.kernels.spiking.rng import sample_columns
from spikemesh.kernels.spiking.sparse import SparsityPattern
from spikemesh.kernels.spiking.spikes import delay_spikes, join_spikes, num_bit_bytes, unpack_spikes

__all__ = [
    "ALL_DTYPES",
    "MAX_BURST",
    "MAX_WEIGHT",
    "DType",
    "FloatArray",
    "LowRankFactors",
    "Method",
    "SparsityPattern",
    "add_products",
    "combine",
    "currents_backward",
    "currents_forward",
    "delay_spikes",
    "instruction_set",
    "join_spikes",
    "lif_backward",
    "lif_forward",
    "native",
    "num_bit_bytes",
    "sample_columns",
    "scan",
    "unpack_spikes",
    "upcast",
]

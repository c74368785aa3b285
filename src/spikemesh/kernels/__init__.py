"""Performance-critical loops over NumPy arrays, written in C++ and bound with nanobind.

- `merge` merges checkpoint tensors and LoRA adapters exactly.
- `delta` selects, quantizes, encodes and accumulates sparse weight updates.
- `spiking` initializes, trains and runs spiking networks.

The kernels do not depend on torch. Each one has a reference implementation: in NumPy (`*_reference.py`), or in torch if
only training needs it. `dispatch` falls back to NumPy when the C++ module was not built.
"""

from spikemesh.kernels.dispatch import instruction_set, native
from spikemesh.kernels.merge.combine import MAX_INPUTS, MAX_WEIGHT, CombineStats, Method, ScanResult, combine, scan
from spikemesh.kernels.merge.dtypes import ALL_DTYPES, DType
from spikemesh.kernels.merge.products import MAX_INTEGER, LowRankFactors, ProductStats, add_products
from spikemesh.kernels.merge.upcast import FloatArray, upcast
from spikemesh.kernels.spiking.calibration import (
    MAX_BURST,
    CalibrationConfig,
    IncomingSynapses,
    calibrate_bursts,
    calibrate_neurons,
)
from spikemesh.kernels.spiking.copy_head import copy_head_backward, copy_head_forward
from spikemesh.kernels.spiking.currents import currents_backward, currents_forward
from spikemesh.kernels.spiking.events import (
    NUM_LANES,
    TO_READOUT,
    TO_STREAM,
    EventCopyHead,
    EventMatrix,
    EventNetwork,
    EventNgrams,
    EventPopulation,
    EventRunner,
    EventState,
    TracingEventRunner,
    build_event_network,
)
from spikemesh.kernels.spiking.lif import lif_backward, lif_forward
from spikemesh.kernels.spiking.rng import sample_columns, sample_normals
from spikemesh.kernels.spiking.sparse import SparsityPattern
from spikemesh.kernels.spiking.spikes import count_spikes, delay_spikes, join_spikes, num_bit_bytes, unpack_spikes
from spikemesh.kernels.spiking.synapses import WeightDType

__all__ = [
    "ALL_DTYPES",
    "MAX_BURST",
    "MAX_INPUTS",
    "MAX_INTEGER",
    "MAX_WEIGHT",
    "NUM_LANES",
    "TO_READOUT",
    "TO_STREAM",
    "CalibrationConfig",
    "CombineStats",
    "DType",
    "EventCopyHead",
    "EventMatrix",
    "EventNetwork",
    "EventNgrams",
    "EventPopulation",
    "EventRunner",
    "EventState",
    "FloatArray",
    "IncomingSynapses",
    "LowRankFactors",
    "Method",
    "ProductStats",
    "ScanResult",
    "SparsityPattern",
    "TracingEventRunner",
    "WeightDType",
    "add_products",
    "build_event_network",
    "calibrate_bursts",
    "calibrate_neurons",
    "combine",
    "copy_head_backward",
    "copy_head_forward",
    "count_spikes",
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
    "sample_normals",
    "scan",
    "unpack_spikes",
    "upcast",
]

from .block_sparse import BlockSparseLinear, Shuffle
from .compiled import prefers_sparse
from .connectivity import make_balanced_mask
from .functional import lif, lif_step
from .modules import LIF, AnyLinear, AxonDelay, FusedProjections, LeakyReadout, MaskedLinear, SparseLinear, Spikes
from .plasticity import StdpWindow, neuron_drift, stdp_drift

__all__ = [
    "LIF",
    "AnyLinear",
    "AxonDelay",
    "BlockSparseLinear",
    "FusedProjections",
    "LeakyReadout",
    "MaskedLinear",
    "Shuffle",
    "SparseLinear",
    "Spikes",
    "StdpWindow",
    "lif",
    "lif_step",
    "make_balanced_mask",
    "neuron_drift",
    "prefers_sparse",
    "stdp_drift",
]

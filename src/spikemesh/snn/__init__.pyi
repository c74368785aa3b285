from .compiled import prefers_sparse
from .connectivity import balanced_fan_in, balanced_mask
from .functional import arctan_surrogate, leaky_integral, lif, lif_step
from .modules import LIF, AnyLinear, AxonDelay, LeakyReadout, MaskedLinear, Readers, SparseLinear, Spikes
from .plasticity import StdpWindow, neuron_drift, stdp_drift

__all__ = [
    "LIF",
    "AnyLinear",
    "AxonDelay",
    "LeakyReadout",
    "MaskedLinear",
    "Readers",
    "SparseLinear",
    "Spikes",
    "StdpWindow",
    "arctan_surrogate",
    "balanced_fan_in",
    "balanced_mask",
    "leaky_integral",
    "lif",
    "lif_step",
    "neuron_drift",
    "prefers_sparse",
    "stdp_drift",
]

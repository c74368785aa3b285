"""The expected weight change ("drift") under pair-based spike-timing-dependent plasticity (STDP).

Models are trained by gradient descent. STDP is used only by `model.init`, which shifts the initial weights toward zero
drift. This module holds the parameters. STDP strengthens a synapse (*potentiation*) when the presynaptic (pre) spike
comes before the postsynaptic (post) spike, and weakens it (*depression*) when the order is reversed (Song, Miller &
Abbott 2000). The weight change dw, as a function of the time lag d, is called the STDP *window*:

    dw = +potentiation * exp(-d / potentiation_tau)      for a pre spike d >= 0 tokens before a post spike
    dw = -depression * exp(-(d - 1) / depression_tau)    for a pre spike d >= 1 tokens after a post spike

The drift is the sum of dw over all pairs of spikes, divided by the number of tokens (Kempter, Gerstner & van Hemmen
1999, eq. 6). The window is exponential, so the pairs need not be enumerated. It is enough to keep a *trace* for each
neuron: an exponentially decaying sum of its past spikes. With s_j as the spikes of presynaptic neuron j, S_i as those
of postsynaptic neuron i, and means taken over the tokens t:

    drift[i, j] = potentiation * mean S_i[t] * p_j[t]  -  depression * mean s_j[t] * q_i[t-1]
    p_j[t] = exp(-1 / potentiation_tau) * p_j[t-1] + s_j[t]     (presynaptic trace)
    q_i[t] = exp(-1 / depression_tau) * q_i[t-1] + S_i[t]       (postsynaptic trace)

If both neurons spike at the same token, the pre spike counts as earlier, because it is an input to the post neuron.
"""

from __future__ import annotations

import math
from dataclasses import dataclass


@dataclass(frozen=True)
class StdpWindow:
    """Amplitudes (dimensionless) and time constants (in tokens) of the two halves of the STDP window.

    Total potentiation and total depression are the sums of |dw| over all lags in each half. By default, total
    depression is 1.02 times total potentiation, so uncorrelated activity weakens a synapse. Song, Miller & Abbott 2000
    use 1.05.
    """

    potentiation: float = 1.0
    potentiation_tau: float = 4.0
    depression_tau: float = 4.0
    depression_ratio: float = 1.02

    @property
    def potentiation_decay(self) -> float:
        return math.exp(-1 / self.potentiation_tau)

    @property
    def depression_decay(self) -> float:
        return math.exp(-1 / self.depression_tau)

    @property
    def depression(self) -> float:
        """The amplitude at which total depression is `depression_ratio` times total potentiation."""
        total_potentiation = self.potentiation / (1 - self.potentiation_decay)
        return self.depression_ratio * total_potentiation * (1 - self.depression_decay)

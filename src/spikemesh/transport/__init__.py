"""How bytes reach others: one small seam, iroh, a pace at which to send, and a meter that is a transport itself."""

from spikemesh.transport.base import (
    Counts,
    Handler,
    Limits,
    PeerAddress,
    PeerStatistics,
    Transport,
    TransportStatistics,
    nobody,
)
from spikemesh.transport.meter import Metered
from spikemesh.transport.rate_limit import Pace
from spikemesh.transport.slots import Slots

__all__ = [
    "Counts",
    "Handler",
    "Limits",
    "Metered",
    "Pace",
    "PeerAddress",
    "PeerStatistics",
    "Slots",
    "Transport",
    "TransportStatistics",
    "nobody",
]

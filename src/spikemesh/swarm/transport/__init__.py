"""Network transports, which carry opaque bytes between nodes.

`base` defines the `Transport` protocol and `p2p` implements it over QUIC. `bucket` gives access to a shared folder or
object store. `RateLimiter` caps the upload rate.

A killed peer's connection looks open for 30 s, so `p2p` redials after a short silence. That can deliver a request
twice, which is why all handlers must be idempotent.
"""

# Other packages import the following names from here.
# ruff: noqa: F401
# mypy: implicit-reexport

from spikemesh.swarm.transport.base import (
    Handler,
    Limits,
    MemberCheck,
    PeerAddress,
    Route,
    Transport,
    TransportStatistics,
    assume_stranger,
    list_evictable,
)
from spikemesh.swarm.transport.rate_limit import RateLimiter
from spikemesh.swarm.transport.semaphore import FairSemaphore

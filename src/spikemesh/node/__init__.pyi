from .backends.bucket import BucketBackend, BucketConfig
from .backends.bucket_client import BucketClient
from .backends.gossip import GossipConfig
from .clock import Clock, SystemClock, make_low_priority_offload, run_in_thread
from .events import Event, EventBus, Listener
from .identity import Identity
from .ledger import RETENTION_BYTES, Ledger
from .node import Node
from .peers import to_peer_address, to_peer_info
from .rounds import OuterOptimizer, RoundManager, Update
from .rpc import call_peer, fetch_genesis, greet
from .service import DeferredHandler
from .signer import Signer
from .snapshot import get_pending_snapshot
from .statistics import (
    BucketStatistics,
    DatasetStatistics,
    NodeStatistics,
    PeerStatistics,
    Regression,
    ThroughputMeter,
    VolunteerStatistics,
)
from .transfer import DiskPartCache, MemoryPartCache, fetch_blob
from .volunteer import StepReport, Trainer, TrainingPlan, Volunteer

__all__ = [
    "RETENTION_BYTES",
    "BucketBackend",
    "BucketClient",
    "BucketConfig",
    "BucketStatistics",
    "Clock",
    "DatasetStatistics",
    "DeferredHandler",
    "DiskPartCache",
    "Event",
    "EventBus",
    "GossipConfig",
    "Identity",
    "Ledger",
    "Listener",
    "MemoryPartCache",
    "Node",
    "NodeStatistics",
    "OuterOptimizer",
    "PeerStatistics",
    "Regression",
    "RoundManager",
    "Signer",
    "StepReport",
    "SystemClock",
    "ThroughputMeter",
    "Trainer",
    "TrainingPlan",
    "Update",
    "Volunteer",
    "VolunteerStatistics",
    "call_peer",
    "fetch_blob",
    "fetch_genesis",
    "get_pending_snapshot",
    "greet",
    "make_low_priority_offload",
    "run_in_thread",
    "to_peer_address",
    "to_peer_info",
]

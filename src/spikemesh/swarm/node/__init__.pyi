from .backends.bucket.backend import BucketBackend, BucketConfig
from .backends.bucket.client import BucketClient
from .backends.gossip import GossipConfig
from .clock import Clock, SystemClock, make_low_priority_thread
from .events import Event, EventBus, Listener
from .guests import Validation
from .identity import Identity
from .ledger import BUDGET_BYTES, Ledger
from .node import Node
from .peers import to_peer_address, to_peer_info
from .rounds import RoundManager
from .rpc import call_peer
from .statistics import DatasetStatistics, NodeStatistics, PeerStatistics, WorkerStatistics
from .worker import StepReport, TrainingPlan, Worker

__all__ = [
    "BUDGET_BYTES",
    "BucketBackend",
    "BucketClient",
    "BucketConfig",
    "Clock",
    "DatasetStatistics",
    "Event",
    "EventBus",
    "GossipConfig",
    "Identity",
    "Ledger",
    "Listener",
    "Node",
    "NodeStatistics",
    "PeerStatistics",
    "RoundManager",
    "StepReport",
    "SystemClock",
    "TrainingPlan",
    "Validation",
    "Worker",
    "WorkerStatistics",
    "call_peer",
    "make_low_priority_thread",
    "to_peer_address",
    "to_peer_info",
]

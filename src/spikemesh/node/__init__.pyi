from .backends.bucket import BucketConfig, BucketGossip
from .backends.bucket_client import BucketCalls
from .backends.gossip import GossipConfig
from .clock import Clock, SystemClock, giving_way, in_thread
from .events import Event, Events, Listener
from .identity import Identity
from .ledger import KEPT_BYTES, Ledger
from .node import Node
from .peers import address_of, info_of
from .rounds import OuterOptimizer, Rounds, Update
from .rpc import ask, fetch_genesis, greet
from .service import Door
from .signer import Signer
from .snapshot import begun
from .statistics import (
    BucketStatistics,
    NodeStatistics,
    Pace,
    PeerStatistics,
    Setback,
    TextStatistics,
    VolunteerStatistics,
)
from .transfer import KeptParts, PartsOnDisk, fetch_blob
from .volunteer import Trainer, Plan, StepReport, Volunteer

__all__ = [
    "KEPT_BYTES",
    "OuterOptimizer",
    "BucketCalls",
    "BucketConfig",
    "BucketGossip",
    "BucketStatistics",
    "Clock",
    "Door",
    "Event",
    "Events",
    "GossipConfig",
    "Identity",
    "KeptParts",
    "Trainer",
    "Ledger",
    "Listener",
    "Node",
    "NodeStatistics",
    "Pace",
    "PartsOnDisk",
    "PeerStatistics",
    "Plan",
    "Rounds",
    "Setback",
    "Signer",
    "StepReport",
    "SystemClock",
    "TextStatistics",
    "Update",
    "Volunteer",
    "VolunteerStatistics",
    "address_of",
    "ask",
    "begun",
    "fetch_blob",
    "fetch_genesis",
    "giving_way",
    "greet",
    "in_thread",
    "info_of",
]

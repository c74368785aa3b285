"""The merge: records, causal context, OR-Set, exact integer sum, join and sync. No file, socket, clock or randomness.

`STATE_TYPES` lists every type that has a `join`; one property suite checks the laws for each of them.
"""

from spikemesh.crdt.accumulator import MAX_CONTRIBUTIONS, QUANTUM_BITS, Addend, Chunk, Delta, Accumulator
from spikemesh.crdt.context import CausalContext
from spikemesh.crdt.orset import BRANCH_DIGEST_BYTES, RecordSet
from spikemesh.crdt.records import (
    FORMAT,
    MAX_SEQ,
    WEIGHT_ONE,
    Contribution,
    Genesis,
    PastEntry,
    Record,
    Retraction,
)
from spikemesh.crdt.replica import Replica
from spikemesh.crdt.sync import Branch, LogSummary, SyncMessage, SyncState, next_message, receive

STATE_TYPES = (CausalContext, RecordSet, Replica)

__all__ = [
    "BRANCH_DIGEST_BYTES",
    "FORMAT",
    "MAX_CONTRIBUTIONS",
    "MAX_SEQ",
    "QUANTUM_BITS",
    "STATE_TYPES",
    "WEIGHT_ONE",
    "Addend",
    "Branch",
    "CausalContext",
    "Chunk",
    "Contribution",
    "Delta",
    "Genesis",
    "Accumulator",
    "LogSummary",
    "PastEntry",
    "Record",
    "RecordSet",
    "Replica",
    "Retraction",
    "SyncMessage",
    "SyncState",
    "next_message",
    "receive",
]

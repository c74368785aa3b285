"""The conflict-free replicated data type (CRDT) that merges the updates of all nodes.

A `Replica` consists of a `RecordSet` (an OR-Set of signed contributions) and an `Accumulator` (the exact integer sum of
their deltas). Nodes that hold the same records have bit-identical accumulators, regardless of the order in which the
records arrived. The `sync` module reconciles the record sets of two nodes.

This package is pure: it uses no files, sockets, clocks or randomness.
"""

from spikemesh.crdt.accumulator import FIXED_POINT_BITS, MAX_CONTRIBUTIONS, Accumulator, Addend, Chunk, Delta
from spikemesh.crdt.context import CausalContext
from spikemesh.crdt.orset import BRANCH_DIGEST_BYTES, RecordSet
from spikemesh.crdt.records import (
    FORMAT,
    MAX_SEQ,
    WEIGHT_ONE,
    ContextEntry,
    Contribution,
    Genesis,
    Record,
    Retraction,
)
from spikemesh.crdt.replica import Replica
from spikemesh.crdt.sync import Branch, LogSummary, SyncMessage, SyncState, generate_sync_message, receive_sync_message

STATE_TYPES = (CausalContext, RecordSet, Replica)
"""Every type with a `join` method. One property test suite checks the CRDT laws for each of them."""

__all__ = [
    "BRANCH_DIGEST_BYTES",
    "FIXED_POINT_BITS",
    "FORMAT",
    "MAX_CONTRIBUTIONS",
    "MAX_SEQ",
    "STATE_TYPES",
    "WEIGHT_ONE",
    "Accumulator",
    "Addend",
    "Branch",
    "CausalContext",
    "Chunk",
    "ContextEntry",
    "Contribution",
    "Delta",
    "Genesis",
    "LogSummary",
    "Record",
    "RecordSet",
    "Replica",
    "Retraction",
    "SyncMessage",
    "SyncState",
    "generate_sync_message",
    "receive_sync_message",
]

"""The conflict-free replicated data type (CRDT) that merges the updates of all nodes.

Each node publishes its weight updates (*deltas*) through small signed *records*. A record either adds a delta to the
model (a contribution) or removes earlier contributions (a retraction).

A `Replica` is one node's copy of the shared state. It consists of a `RecordSet`, which holds the records, and an
`Accumulator`, which is the exact integer sum of the deltas. Nodes that hold the same records have bit-identical
accumulators, regardless of the order in which the records arrived. With the `sync` module, two nodes send each other
the records that the other lacks.

This package is pure: it uses no files, sockets, clocks or randomness.
"""

from spikemesh.crdt.accumulator import FIXED_POINT_BITS, MAX_CONTRIBUTIONS, Accumulator, Addend, Chunk, Delta
from spikemesh.crdt.context import CausalContext
from spikemesh.crdt.orset import RecordSet
from spikemesh.crdt.records import WEIGHT_ONE, ContextEntry, Contribution, Genesis, Record, Retraction
from spikemesh.crdt.replica import Replica
from spikemesh.crdt.sync import Branch, LogSummary, SyncMessage, SyncState, generate_sync_message, receive_sync_message

__all__ = [
    "FIXED_POINT_BITS",
    "MAX_CONTRIBUTIONS",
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

"""The conflict-free replicated data type (CRDT) that merges the updates of all nodes.

Members publish deltas through records, and the admin's manifests decide which of them count. docs/design/membership.md
specifies the rules.

A `Replica` is one node's copy of the shared state. It consists of a `RecordSet`, which holds the records and the newest
manifest, and an `Accumulator`, which is the exact integer sum of the deltas. Nodes with equal record sets have
bit-identical accumulators, regardless of the order of arrival. With the `sync` module, two nodes send each other what
the other lacks.

This package is pure: it uses no files, sockets, clocks or randomness.
"""

from spikemesh.swarm.crdt.accumulator import FIXED_POINT_BITS, Accumulator, Addend, ArrayChunk, Chunk
from spikemesh.swarm.crdt.manifest import (
    DEFAULT_INVITE,
    BlobRef,
    Invite,
    Manifest,
    ManifestBody,
    Rank,
    Removal,
    SignedManifest,
)
from spikemesh.swarm.crdt.record_set import RecordSet
from spikemesh.swarm.crdt.records import WEIGHT_ONE, Genesis, Guest, LocalTensor, Proof, Record, Update
from spikemesh.swarm.crdt.replica import Replica, Term, find_terms
from spikemesh.swarm.crdt.sync import SyncMessage, drop_unasked, make_push, respond, start_comparison

__all__ = [
    "DEFAULT_INVITE",
    "FIXED_POINT_BITS",
    "WEIGHT_ONE",
    "Accumulator",
    "Addend",
    "ArrayChunk",
    "BlobRef",
    "Chunk",
    "Genesis",
    "Guest",
    "Invite",
    "LocalTensor",
    "Manifest",
    "ManifestBody",
    "Proof",
    "Rank",
    "Record",
    "RecordSet",
    "Removal",
    "Replica",
    "SignedManifest",
    "SyncMessage",
    "Term",
    "Update",
    "drop_unasked",
    "find_terms",
    "make_push",
    "respond",
    "start_comparison",
]

"""Build records, decisions, manifests and deltas without signatures, which `crdt` never checks."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np
from blake3 import blake3
from msgspec.structs import replace

from spikemesh.swarm.codec.canonical import encode
from spikemesh.swarm.codec.records import encode_update
from spikemesh.swarm.crdt import (
    FIXED_POINT_BITS,
    AggregateEntry,
    Decision,
    History,
    Manifest,
    ManifestBody,
    Proof,
    Record,
    RecordSet,
    SignedManifest,
    Update,
    derive_aggregate_key,
)
from spikemesh.swarm.crdt.moderation import Action, Draft, decide
from spikemesh.swarm.crdt.sealing import seal
from testbed.deltas import Delta
from testbed.simulator.fixtures import GENESIS, RUN_ID, describe_aggregate

MAX_VALUE = (1 << FIXED_POINT_BITS) - 1
NO_SIGNATURE = bytes(64)
START = RecordSet.initial(replace(GENESIS, is_public=True), RUN_ID)
NUM_FRAGMENTS = 4
FRAGMENTED_START = RecordSet.initial(replace(GENESIS, is_public=True, num_fragments=NUM_FRAGMENTS), RUN_ID)

FOUNDER = GENESIS.founder
ADA = b"ada".ljust(32)
BO = b"bo".ljust(32)
CY = b"cy".ljust(32)

DEFAULT = GENESIS.default_invite
LAB = b"lab".ljust(32)
"""The key of an invite that the run does not start with."""


class Seal(NamedTuple):
    """A step for `apply`, in which `signer` seals the tail."""

    signer: bytes = FOUNDER


Step = Record | Action | Seal


def make_record(signer: bytes, seq: int = 1, invite: bytes | None = DEFAULT, **fields: Any) -> Record:
    """Return an update. `fields` sets other fields of its `Update`."""
    delta_hash = blake3(signer + b"%d" % seq).digest()
    defaults: dict[str, Any] = {"weight": 1, "delta_hash": delta_hash, "round": 1, "num_tokens": 1}
    proof = None if invite is None else Proof(invite, b"")
    body = Update(run_id=RUN_ID, signer=signer, proof=proof, seq=seq, delta_bytes=1, **defaults | fields)
    wire = NO_SIGNATURE + encode_update(body)
    return Record(blake3(wire).digest(), body, wire)


def make_aggregate(sealer: bytes, guests: Iterable[bytes | AggregateEntry], seq: int = 1, **fields: Any) -> Record:
    """Return the aggregate number `seq` of `sealer`. A key in `guests` stands for one update with one token."""
    delta_hash = blake3(derive_aggregate_key(sealer) + b"%d" % seq).digest()
    return make_record(sealer, seq, None, **{"delta_hash": delta_hash, **describe_aggregate(guests, seq), **fields})


def make_manifest(body: ManifestBody, history: History) -> Manifest:
    wire = NO_SIGNATURE + encode(body)
    return Manifest(SignedManifest(blake3(wire).digest(), body, wire), history)


def finish_decision(draft: Decision) -> Decision:
    return Decision(draft.id, draft.body, NO_SIGNATURE + encode(draft.body))


def apply_draft(records: RecordSet, draft: Draft) -> RecordSet:
    """Return the admin's record set after it has signed `draft`."""
    records = records.with_decisions([finish_decision(draft.decision)])
    if draft.decision.body.reset is None:
        return records
    manifest = draft.records.manifest
    return records.with_manifest(make_manifest(manifest.body, manifest.history))


def apply(records: RecordSet, *steps: Step) -> RecordSet:
    """Return the record set after these updates, seals and actions of the admin, in order."""
    for step in steps:
        if isinstance(step, Record):
            records = records.insert([step])
        elif isinstance(step, Seal):
            draft = seal(records, step.signer)
            records = records.with_manifest(make_manifest(draft.body, draft.history))
        else:
            records = apply_draft(records, decide(records, step))
    return records


def merge(records: RecordSet, other: RecordSet) -> RecordSet:
    """Return `records` after it has received everything that `other` has."""
    records = records.with_decisions(other.roster.signed)
    return records.with_manifest(other.manifest).insert(other.tail.values())


def make_delta(num_coordinates: int, values: Mapping[int, int]) -> Delta:
    indices = sorted(values)
    return Delta(num_coordinates, np.array(indices, np.int64), np.array([values[i] for i in indices], np.int32))

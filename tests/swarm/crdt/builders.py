"""Build records, manifests and deltas without signatures, which `crdt` never checks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from blake3 import blake3

from spikemesh.swarm.codec.canonical import encode
from spikemesh.swarm.crdt import (
    FIXED_POINT_BITS,
    Manifest,
    ManifestBody,
    Proof,
    Record,
    RecordSet,
    SignedManifest,
    Update,
)
from spikemesh.swarm.crdt.moderation import Decision, decide
from tests.support.deltas import Delta
from tests.support.sim.fixtures import GENESIS, RUN_ID

MAX_VALUE = (1 << FIXED_POINT_BITS) - 1
START = RecordSet(Manifest.initial(GENESIS, RUN_ID))
FOUNDER, DEFAULT = GENESIS.founder, GENESIS.default_invite
ADA, BO, CY, LAB = (name.ljust(32) for name in (b"ada", b"bo", b"cy", b"lab"))
"""The keys of three nodes, and of an invite that the run does not start with."""


def make_record(signer: bytes, seq: int = 1, invite: bytes | None = DEFAULT, **fields: Any) -> Record:
    """Return an update. `fields` sets other fields of its `Update`."""
    defaults: dict[str, Any] = {"weight": 1, "delta_hash": blake3(signer + b"%d" % seq).digest()}
    proof = None if invite is None else Proof(invite, b"")
    body = Update(
        run_id=RUN_ID, signer=signer, proof=proof, seq=seq, round=1, delta_bytes=1, num_tokens=1, **defaults | fields
    )
    return Record(blake3(wire := bytes(64) + encode(body)).digest(), body, wire)


def make_manifest(manifest: ManifestBody, history: tuple[Record, ...]) -> Manifest:
    return Manifest(SignedManifest(blake3(wire := encode(manifest)).digest(), manifest, wire), history)


def apply(records: RecordSet, *steps: Record | Decision) -> RecordSet:
    """Return the admin's record set after it has received these updates and made these decisions, in order."""
    for step in steps:
        if isinstance(step, Record):
            records = records.insert([step])
        else:
            draft = decide(records, step)
            records = records.with_manifest(make_manifest(draft.body, draft.history))
    return records


def make_delta(num_coordinates: int, values: Mapping[int, int]) -> Delta:
    indices = sorted(values)
    return Delta(num_coordinates, np.array(indices, np.int64), np.array([values[i] for i in indices], np.int32))

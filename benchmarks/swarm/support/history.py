"""Prepare a run's history before its nodes start."""

from __future__ import annotations

from msgspec.structs import replace

from spikemesh.swarm.codec import sign_manifest
from spikemesh.swarm.crdt import Manifest
from spikemesh.swarm.crdt.moderation import Seal, decide
from spikemesh.swarm.node import Identity, Ledger


def seal_tail(ledger: Ledger, admin_key: Identity) -> None:
    """Seal all of the ledger's updates, as the admin's node does."""
    draft = decide(ledger.records, Seal())
    manifest = replace(draft.body, chunks=ledger.sums.store_chunks(ledger.replica.accumulator))
    ledger.adopt(Manifest(sign_manifest(manifest, ledger.genesis, admin_key.private_key), draft.history))

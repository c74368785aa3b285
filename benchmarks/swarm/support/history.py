"""Prepare a run's history before its nodes start."""

from __future__ import annotations

from msgspec.structs import replace

from spikemesh.codec import sign_manifest
from spikemesh.crdt import Head
from spikemesh.crdt.moderation import Seal, decide
from spikemesh.node import Identity, Ledger


def seal_tail(ledger: Ledger, admin_key: Identity) -> None:
    """Seal all of the ledger's updates, as the admin's node does."""
    draft = decide(ledger.records, Seal())
    manifest = replace(draft.manifest, chunks=ledger.store_chunks(ledger.replica.accumulator))
    ledger.adopt(Head(sign_manifest(manifest, ledger.genesis, admin_key.private_key), draft.history))

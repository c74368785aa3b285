"""Prepare a run's history before its nodes start."""

from __future__ import annotations

from msgspec.structs import replace

from spikemesh.codec import sign_manifest
from spikemesh.crdt import Head
from spikemesh.crdt.moderation import Seal, decide
from spikemesh.node import Identity, Ledger


def seal_tail(ledger: Ledger, admin_key: Identity) -> None:
    """Seal all of the ledger's updates, as the admin's node does."""
    draft, accumulator = decide(ledger.records, Seal()), ledger.replica.accumulator
    manifest = replace(draft.manifest, chunk_hashes=tuple(chunk.digest for chunk in accumulator.chunks))
    head = Head(sign_manifest(manifest, ledger.genesis, admin_key.private_key), draft.history)
    ledger.store_chunks(head, accumulator)
    ledger.adopt(head)

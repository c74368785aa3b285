"""Sign seals and decisions directly on a ledger, without a node."""

from __future__ import annotations

from spikemesh.swarm.codec import sign_decision
from spikemesh.swarm.crdt import Manifest, RecordSet, Update
from spikemesh.swarm.crdt.moderation import Action, decide
from spikemesh.swarm.crdt.sealing import seal
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.roles.sealer import sign_draft


def get_visible(state: RecordSet | Manifest) -> dict[bytes, Update]:
    """Return the updates that count, by record id and in log order. This reads the whole history."""
    if isinstance(state, RecordSet):
        return {record.id: record.body for record in state.iter_visible()}
    return {entry.record.id: entry.record.body for entry in state.iter_entries() if entry.removal is None}


def get_removed(manifest: Manifest) -> dict[bytes, str]:
    """Return why each removed update was removed, by record id."""
    return {entry.record.id: entry.removal for entry in manifest.iter_entries() if entry.removal is not None}


def seal_tail(ledger: Ledger, key: Identity) -> Manifest:
    """Seal the ledger's tail with a sealer's key or the admin key."""
    draft = seal(ledger.records, key.id)
    assert ledger.adopt(sign_draft(ledger, draft, ledger.seal(draft), key))
    return ledger.manifest


def apply_action(ledger: Ledger, action: Action, admin_key: Identity) -> RecordSet:
    """Sign the decision for `action` and, if it has a reset, the first manifest on that."""
    draft = decide(ledger.records, action)
    decision = sign_decision(draft.decision.body, ledger.genesis, admin_key.private_key)
    if decision.body.reset is None:
        ledger.add_decisions([decision])
    else:
        manifest = draft.records.manifest
        assert ledger.adopt(sign_draft(ledger, manifest, ledger.seal(manifest), admin_key), [decision])
    return ledger.records

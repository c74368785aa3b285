"""The admin's side of a node: sign a decision for each command, such as an invite, a ban or a rollback.

Any node that has the admin key can do this, whether or not it is a sealer. It never does so on its own initiative. The
pure functions in `crdt.moderation` work out a *draft* of the decision, and this module signs and stores it.

With a history reset, the admin also signs the first manifest on that reset. Its sum comes from subtracting the removed
deltas, or from a restore point. See docs/design/membership.md.
"""

from __future__ import annotations

from typing import NamedTuple

from spikemesh.errors import BlobMissing, InvalidData, ModerationError, StoreCorrupt
from spikemesh.swarm.codec import sign_decision
from spikemesh.swarm.codec.canonical import encode
from spikemesh.swarm.codec.decisions import MAX_ROSTER_BYTES, count_roster_bytes
from spikemesh.swarm.crdt import RecordSet, Replica
from spikemesh.swarm.crdt.moderation import (
    Action,
    AddInvite,
    AddVoucher,
    Approve,
    BanGuests,
    Draft,
    Steer,
    decide,
    decide_restore,
)
from spikemesh.swarm.crdt.sealing import HasDelta
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.ledger.pins import SumCheck
from spikemesh.swarm.roles.sealer import sign_draft
from spikemesh.swarm.sync.backend import NodeContext

BANNED_KEY_BYTES = 34
"""The size of one key in an encoded decision."""


class Change(NamedTuple):
    """The node's decisions, manifest and tail, just before and just after a decision."""

    before: RecordSet
    after: RecordSet


class Admin:
    """Signs decisions with `key`, which must be the run's admin key."""

    def __init__(self, context: NodeContext, key: Identity) -> None:
        self._context = context
        self._ledger = context.ledger
        self._key = key

    async def apply(self, action: Action | None, earlier: Replica | None = None, *, force: bool = False) -> Change:
        """Sign a decision, store it, and announce it to peers and buckets.

        Args:
            action: What to do. It may be None only together with `earlier`.
            earlier: The content of a restore point to return to.
            force: Whether to sign a history reset although this node has not caught up with a newer one yet.

        Raises:
            ModerationError: The action is invalid, needs deltas that this node has deleted, or would build on a wrong
                sum or on outdated state. Nothing is changed.
        """
        return await self._context.admission.change(self._apply, action, earlier, force)

    def _apply(self, action: Action | None, earlier: Replica | None, force: bool) -> Change:
        ledger = self._ledger
        before = ledger.records
        try:
            draft = make_draft(before, action, None if earlier is None else earlier.records, ledger.store.blobs.has)
            decision = sign_decision(draft.decision.body, ledger.genesis, self._key.private_key)
            if decision.body.reset is None:
                ledger.add_decisions([decision])
            else:
                check_reset(before, ledger.sum_check, None if earlier is None else earlier.records, force=force)
                if earlier is None:
                    chunks = ledger.seal(draft.records.manifest)
                else:
                    chunks = ledger.sums.store_chunks(earlier.accumulator)
                restored = None if earlier is None else earlier.buffers
                ledger.adopt(sign_draft(ledger, draft.records.manifest, chunks, self._key, restored), [decision])
        except (BlobMissing, StoreCorrupt) as error:
            raise make_beyond_archive_error() from error
        except InvalidData as error:
            raise ModerationError(f"cannot sign the decision: {error}") from error
        return Change(before, ledger.records)


def make_draft(
    records: RecordSet, action: Action | None, earlier: RecordSet | None, has_delta: HasDelta = lambda _: True
) -> Draft:
    """Return the unsigned decision that `Admin.apply` would sign, and the records as they would be after it."""
    if earlier is not None:
        return decide_restore(records, earlier, action)
    if action is None:
        raise ValueError("expected an action or a restore point")
    _keep_space_for_bans(records, action)
    return decide(records, action, has_delta)


def _keep_space_for_bans(records: RecordSet, action: Action) -> None:
    """Refuse an invite, a dataset or a ban of many keys if the decisions would then fill over half of their space."""
    free_bytes = MAX_ROSTER_BYTES // 2 - count_roster_bytes(records.roster)
    if isinstance(action, AddInvite | AddVoucher | Approve) and len(encode(action)) > free_bytes:
        raise ModerationError("this run has so many invites and approvals that the remaining space is kept for bans.")
    if isinstance(action, BanGuests) and len(action.keys) * BANNED_KEY_BYTES > free_bytes:
        raise ModerationError(
            f"this would ban {len(action.keys):,} keys, but the run's decisions have room for only "
            f"{max(0, free_bytes) // BANNED_KEY_BYTES:,}. The remaining space is kept for single bans and rollbacks.",
            hint="Choose fewer keys, and keep new ones out with `spikemesh admin close FOLDER`.",
        )
    if isinstance(action, Steer) and action.changes.dataset and len(action.changes.dataset) > free_bytes:
        raise ModerationError(
            f"the list of this dataset's files takes {len(action.changes.dataset):,} bytes, but the run's decisions "
            f"have only {max(0, free_bytes):,} left for it.",
            hint="Choose a subset with fewer files.",
        )


def check_reset(records: RecordSet, sum_check: SumCheck, earlier: RecordSet | None, *, force: bool) -> None:
    """Raise `ModerationError` if a history reset would build on a wrong sum or, without `force`, on outdated state.

    Later sums inherit the error of a wrong one, so the only reset allowed then is a return to a restore point
    (`earlier`) from before it. A point from after it stays forbidden even once the run has got rid of the error.
    """
    title = records.roster.genesis.sealer_title
    wrong = sum_check.wrong if earlier is None else sum_check.find_wrong(records.roster, earlier.manifest.rank)
    if wrong is not None:
        raise ModerationError(
            f"this would build on the wrong sum that {wrong.signer.hex()[:10]} has signed.",
            hint=f"Remove that {title.noun} with `{title.format_removal()}` unless you have done so, or roll back to a "
            "restore point from before that sum, which you can list with `spikemesh status FOLDER`.",
        )
    if not force and records.roster.highest_reset > records.manifest.body.reset:
        raise ModerationError(
            f"the admin key has removed updates or {title.with_article} on another machine, and this node has not "
            "caught up with that yet. Continuing from here would undo it, and could discard all training since.",
            hint="Catch up first with `spikemesh admin sync FOLDER`, or if no node has that state any more, "
            "continue anyway (--force).",
        )


def make_beyond_archive_error() -> ModerationError:
    """Return the error for removing updates whose deltas this node has deleted."""
    return ModerationError(
        "this node no longer has the deltas of all updates that would have to be subtracted, so nothing was changed.",
        hint="Roll back to one of the restore points, which you can list with `spikemesh status FOLDER`, or raise "
        "the node's disk budget to reach further in the future (`join --set keep-gb=N`).",
    )

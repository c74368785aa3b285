"""The admin's side of a node: sign a manifest for each decision, and seal the tail before it fills anyone's disk.

Any node that has the admin key can sign decisions. Only the node that the manifest names as `admin_node` signs on its
own initiative, so that a second machine with the key causes no conflicts. See docs/design/membership.md.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from spikemesh.advice import Remedy, Task
from spikemesh.errors import BlobMissing, ModerationError, StoreCorrupt
from spikemesh.swarm.codec import sign_manifest
from spikemesh.swarm.crdt import BlobRef, Manifest, RecordSet, Replica
from spikemesh.swarm.crdt.moderation import Decision, Seal, decide, decide_restore, find_lost_decisions
from spikemesh.swarm.node.backends.base import NodeContext
from spikemesh.swarm.node.events import DecisionsLost, ImportantFailure
from spikemesh.swarm.node.identity import Identity
from spikemesh.swarm.node.ledger import MIN_BUDGET_DELTAS, Ledger
from spikemesh.swarm.node.repair import make_damage_error

SEAL_DELTAS = MIN_BUDGET_DELTAS // 2
"""The tail is sealed once it is larger than this many deltas of the maximum size."""

SEAL_RECORDS = 1024
"""The tail is also sealed once it has this many records, however small their deltas are."""

POLL_S = 1.0
MIN_INTERVAL_S = 10.0
"""Shortest time between two automatic manifests. Each one makes every node rewrite its sealed accumulator."""

BACKLOG_RECORDS = 16
MAX_BACKLOG_WAIT_S = 600.0
"""Sealing waits while this many records are being downloaded, but at most this long.

After an absence, the admin's node receives updates in no particular order. Sealing them together puts them in the order
in which they build on each other, which a rollback relies on.
"""


@dataclass(frozen=True)
class Change:
    """The record set just before a decision, and the manifest that the decision produced."""

    before: RecordSet
    after: Manifest


class Admin:
    """Signs manifests with `key`, which must be the run's admin key."""

    def __init__(self, context: NodeContext, key: Identity) -> None:
        self._context = context
        self._ledger = context.ledger
        self._key = key
        self._last_signed_id = b""
        context.admission.manifest_listeners.append(self._report_lost_decisions)

    @property
    def is_active(self) -> bool:
        """Whether this node is the one that seals the tail and validates guests."""
        return self._ledger.manifest.body.admin_node == self._context.identity.id

    async def apply(self, decision: Decision) -> Change:
        """Sign a manifest for `decision`, store it, and announce it to peers and buckets.

        Raises:
            ModerationError: The decision is invalid, or needs deltas that this node has deleted. Nothing is changed.
        """
        return await self._adopt(partial(self._decide, decision))

    async def restore(self, earlier: Replica) -> Change:
        """Like `apply`, for returning to the model of a restore point."""
        return await self._adopt(partial(self._decide_restore, earlier))

    async def _adopt(self, make_manifest: Callable[[], Manifest]) -> Change:
        changes: list[Change] = []

        def sign() -> Manifest:
            before = self._ledger.records
            manifest = make_manifest()
            self._last_signed_id = manifest.signed.id
            changes.append(Change(before, manifest))
            return manifest

        await self._context.admission.adopt(sign)
        return changes[0]

    def _decide(self, decision: Decision) -> Manifest:
        draft = decide(self._ledger.records, decision)
        try:
            chunks = self._ledger.seal(draft)
        except (BlobMissing, StoreCorrupt) as error:
            raise make_beyond_archive_error() from error
        return self._sign(draft, chunks)

    def _decide_restore(self, earlier: Replica) -> Manifest:
        draft = decide_restore(self._ledger.records, earlier.records)
        return self._sign(draft, self._ledger.store_chunks(earlier.accumulator))

    def _sign(self, draft: Manifest, chunks: tuple[BlobRef, ...]) -> Manifest:
        refuse_if_damaged(self._ledger)
        body = replace(draft.body, chunks=chunks)
        return Manifest(sign_manifest(body, self._ledger.genesis, self._key.private_key), draft.history)

    async def run(self) -> None:
        """Seal the tail whenever it has grown large. Run until canceled."""
        context = self._context
        await context.has_started.wait()  # A restored backup must first learn of the newer manifests.
        while True:
            await context.admission.wait_for(self._is_seal_due)
            await self._wait_for_backlog()
            try:
                if self._is_seal_due():
                    await self.apply(Seal())
            except ModerationError as error:
                context.events.emit(ImportantFailure(summary="could not seal the newest updates", reason=str(error)))
            await context.clock.sleep(MIN_INTERVAL_S)

    async def _wait_for_backlog(self) -> None:
        """Wait until few records are being downloaded at two polls in a row. Give up if the disk budget is used up."""
        waited_s = 0.0
        num_quiet_polls = 0
        while num_quiet_polls < 2 and waited_s < MAX_BACKLOG_WAIT_S and not self._ledger.is_full:
            await self._context.clock.sleep(POLL_S)
            waited_s += POLL_S
            if self._context.admission.num_waiting < BACKLOG_RECORDS:
                num_quiet_polls += 1
            else:
                num_quiet_polls = 0

    def _is_seal_due(self) -> bool:
        records = self._ledger.records
        is_large = records.tail_bytes > SEAL_DELTAS * self._ledger.max_delta_bytes or len(records.tail) >= SEAL_RECORDS
        return is_large and self.is_active

    def _report_lost_decisions(self, old: Manifest, new: Manifest) -> None:
        if new.signed.id == self._last_signed_id:  # Returning to a restore point undoes decisions on purpose.
            return
        decisions = tuple(find_lost_decisions(old, new))
        if decisions:
            self._context.events.emit(DecisionsLost(peer=new.signed.id.hex(), decisions=decisions))


def refuse_if_damaged(ledger: Ledger) -> None:
    """Raise `ModerationError` if the ledger is damaged. A manifest from its empty replica would erase the run."""
    if ledger.is_damaged:
        error = make_damage_error(ledger)
        raise ModerationError(error.problem, *error.remedies)


def make_beyond_archive_error() -> ModerationError:
    """Return the error for removing updates whose deltas this node has deleted."""
    return ModerationError(
        "this node no longer has the deltas of all updates that would have to be subtracted, so nothing was changed.",
        Remedy("roll back to one of the restore points, which you can list", Task.RESTORE_POINTS),
        Remedy("raise the node's disk budget to reach further in the future", keep_gb=...),
    )

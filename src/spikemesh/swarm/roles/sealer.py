"""Seal the tail before it fills anyone's disk, if the admin has named this node as a sealer.

Each manifest moves the tail into the history, and lists the hashes of the new sum, one per chunk. Nodes must keep every
delta of the tail, but may delete sealed ones.

Sealers do not coordinate. They take turns by waiting for different times. If two seal at once anyway, all nodes pick
the same winner, and the updates that only the loser has sealed return to the tail. See docs/design/membership.md.

A manifest also carries the validation curve. A sealer therefore seals even a short tail if it has scored a new point.

After a partition, a sealer also averages the branches if one of them is sealed already. See docs/design/membership.md.
"""

from __future__ import annotations

import contextlib

from msgspec.structs import replace

from spikemesh.errors import BlobMissing, ModerationError, StoreCorrupt
from spikemesh.notices import Code, Notice
from spikemesh.swarm.codec import sign_manifest
from spikemesh.swarm.crdt import BlobRef, Buffers, Manifest, RecordSet, ResetRef
from spikemesh.swarm.crdt.manifest import Curve, CurvePoint, extend_curve, get_scored_tokens
from spikemesh.swarm.crdt.sealing import make_manifest, seal
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.ledger.ledger import Ledger, compute_min_budget_bytes
from spikemesh.swarm.sync.backend import NodeContext

SEAL_RECORDS = 1024
"""The tail is sealed once it has this many records, however small their deltas are."""

POLL_S = 1.0
MIN_INTERVAL_S = 10.0
"""Shortest time between two seals of one node. Each one makes every node rewrite its sealed accumulator."""

TURN_S = 20.0
TURN_COORDINATES_PER_S = 5_000_000
"""A sealer waits one *turn* for each sealer before it in the order.

A turn lasts `TURN_S`, plus the time to add up the model at `TURN_COORDINATES_PER_S`.
"""

BACKLOG_RECORDS = 16
MAX_WAIT_S = 600.0
"""Sealing waits while `BACKLOG_RECORDS` records or a higher manifest are being downloaded, but at most this long.

After an absence, a node receives updates in no particular order. Sealing them together puts them in the order in which
they build on each other, which a rollback relies on.
"""


class Sealer:
    """Signs manifests with the node's own key. It does nothing while the node is not a sealer."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._ledger = context.ledger
        # This node's points, and the history reset under which it has scored them. They stay after they are published,
        # because the manifest that has them may still lose to that of another sealer.
        self._own_points: Curve = ()
        self._own_points_reset = context.ledger.manifest.body.reset

    @property
    def curve(self) -> Curve:
        """The validation curve as this node would sign it, which includes the points that no manifest has yet."""
        records = self._ledger.records
        return records.curve + self._list_new_points(records)

    async def add_point(self, point: CurvePoint, reset: ResetRef) -> None:
        """Publish a signed point with the next manifest, unless the admin has signed another reset than `reset`."""

        def add() -> None:
            earlier = self._own_points if reset == self._own_points_reset else ()
            self._own_points = extend_curve(earlier, [point])
            self._own_points_reset = reset

        await self._context.admission.change(add)  # This wakes up `run`.

    def _list_new_points(self, records: RecordSet) -> Curve:
        if records.manifest.body.reset != self._own_points_reset:
            return ()
        published_tokens = get_scored_tokens(records.curve)
        num_tokens = records.num_merged_tokens
        points = tuple(point for point in self._own_points if published_tokens < point.num_tokens <= num_tokens)
        if not points or points[-1].num_tokens < num_tokens or points[-1].digest == self._ledger.replica.digest:
            return points
        # Aggregates change the model before their round adds its tokens. Otherwise the point is about another model,
        # which after a partition may have just as many tokens.
        is_within_round = any(not record.body.ends_round for record in records.iter_newest(1))
        return points if is_within_round else points[:-1]

    def _has_new_points(self) -> bool:
        """Return whether this node has points to publish, and a manifest with them would outrank the current one."""
        records = self._ledger.records
        points = self._list_new_points(records)
        return bool(points) and (bool(records.tail) or get_scored_tokens(points) > records.rank.scored_tokens)

    async def seal(self) -> bool:
        """Seal the tail now, and announce the manifest. Return False if this node is no sealer or has nothing to seal.

        Raises:
            ModerationError: The node's own files are damaged. Nothing is changed.
        """
        return await self._context.admission.change(self._seal)

    def _seal(self) -> bool:
        ledger = self._ledger
        records = ledger.records
        if not self._context.is_sealer or not (records.tail or _has_void_manifest(records) or self._has_new_points()):
            return False
        identity = self._context.identity
        draft = seal(records, identity.id, ledger.store.blobs.has)
        curve = extend_curve(records.curve, self._list_new_points(records))
        draft = make_manifest(replace(draft.body, curve=curve), draft.history)
        try:
            return ledger.adopt(sign_draft(ledger, draft, ledger.seal(draft), identity))
        except (BlobMissing, StoreCorrupt) as error:
            raise ModerationError(error.problem) from error

    async def run(self) -> None:
        """Seal the tail whenever it has grown large and no other sealer has done so in time. Run until canceled."""
        context = self._context
        # A node that was offline or restored from a backup must first learn of newer manifests, or it would sign a
        # manifest that competes with them.
        await context.has_started.wait()
        while True:
            await context.admission.wait_for(self._is_due)
            manifest = self._ledger.manifest

            # Give the sealers before this one time to seal. Stop waiting once one of them has replaced the manifest.
            sealers = self._ledger.records.sealers_in_turn
            turn = sealers.index(context.identity.id) if context.identity.id in sealers else 0
            if self._has_new_points():  # No other sealer can publish these.
                turn = 0
            remaining_s = turn * compute_turn_s(self._ledger)
            while remaining_s > 0 and self._ledger.manifest is manifest:
                await context.clock.sleep(POLL_S)
                remaining_s -= POLL_S

            await self._wait_for_downloads(manifest)
            await self._leave_branches_to_others(manifest)
            if self._ledger.manifest is not manifest or not self._is_due():
                continue
            try:
                await self.seal()
            except ModerationError as error:
                context.events.emit(Notice.failure(Code.SEAL_FAILED, "seal the newest updates", error))
            await context.clock.sleep(MIN_INTERVAL_S)

    def _is_due(self) -> bool:
        if not self._context.is_sealer:
            return False
        return is_seal_due(self._ledger) or _has_void_manifest(self._ledger.records) or self._has_new_points()

    async def _wait_for_downloads(self, manifest: Manifest) -> None:
        """Wait until little is being downloaded. That must hold twice in a row, as records arrive in batches."""
        context = self._context
        waited_s = 0.0
        num_quiet_polls = 0
        while num_quiet_polls < 2 and waited_s < MAX_WAIT_S and self._ledger.manifest is manifest:
            if self._ledger.is_full and not context.catch_up.is_busy:  # No further record would fit.
                return
            await context.clock.sleep(POLL_S)
            waited_s += POLL_S
            is_quiet = context.admission.num_waiting < BACKLOG_RECORDS and not context.catch_up.is_busy
            num_quiet_polls = num_quiet_polls + 1 if is_quiet else 0

    async def _leave_branches_to_others(self, manifest: Manifest) -> None:
        """Wait for a while if this node lacks the deltas to average a waiting branch. Another sealer may have them."""
        ledger = self._ledger

        def would_give_up_early() -> bool:
            records = ledger.records
            if not records.waiting or len(records.roster.sealers) == 1:
                return False
            signer = self._context.identity.id
            with contextlib.suppress(BlobMissing, StoreCorrupt):
                return seal(records, signer, ledger.store.blobs.has).body != seal(records, signer).body
            return False

        waited_s = 0.0
        while waited_s < MAX_WAIT_S and ledger.manifest is manifest and not ledger.is_full:
            if not await self._context.offload(would_give_up_early):
                return
            await self._context.clock.sleep(MIN_INTERVAL_S)
            waited_s += MIN_INTERVAL_S


def compute_seal_bytes(delta_bytes: int, is_public: bool) -> int:
    """Return the size above which the tail is sealed, in a run whose largest delta has `delta_bytes`.

    That is half of the smallest disk budget, so every node has room for the updates that arrive during a seal.
    """
    return compute_min_budget_bytes(delta_bytes, is_public) // 2


def is_seal_due(ledger: Ledger) -> bool:
    """Return whether the tail is large enough to be sealed, or has a branch that waits for a sealer to average it."""
    records = ledger.records
    max_tail_bytes = compute_seal_bytes(ledger.max_delta_bytes, ledger.genesis.is_public)
    is_large = records.tail_bytes > max_tail_bytes or len(records.tail) >= SEAL_RECORDS
    return is_large or bool(records.waiting)


def compute_turn_s(ledger: Ledger) -> float:
    """Return how long a sealer may take to sign a manifest and announce it, before the next one steps in."""
    return TURN_S + ledger.num_coordinates // TURN_COORDINATES_PER_S


def _has_void_manifest(records: RecordSet) -> bool:
    """Return whether the current manifest turned out to be *void*: its sealer signed it after being removed.

    No newcomer would adopt such a manifest, so a sealer must replace it even if the tail is empty.
    """
    return records.roster.is_void(records.manifest.body)


def sign_draft(
    ledger: Ledger, draft: Manifest, chunks: tuple[BlobRef, ...], key: Identity, buffers: Buffers | None = None
) -> Manifest:
    """Complete an unsigned manifest with its sum and its buffers, and sign it.

    Args:
        chunks: The hashes and sizes of the stored chunks of the sum.
        buffers: The manifest's buffers, such as those of a restore point. If None, they are computed.
    """
    buffers_ref = ledger.seal_buffers(draft, buffers)
    body = replace(draft.body, chunks=chunks, buffers=buffers_ref, curve=_cut_curve(ledger, draft))
    return Manifest(sign_manifest(body, ledger.genesis, key.private_key), draft.history)


def _cut_curve(ledger: Ledger, draft: Manifest) -> Curve:
    """Return the draft's curve without the points beyond its tokens, which would reappear as training goes on."""
    if not draft.body.curve:
        return ()
    result = RecordSet(ledger.roster, draft.with_tallies_from(ledger.manifest))
    current = ledger.manifest.body
    if draft.body.reset == current.reset and draft.body.shares == current.shares:
        return result.curve
    # After a retraction or a partition, a point with exactly the remaining tokens may be about another model.
    return tuple(point for point in result.curve if point.num_tokens < result.num_merged_tokens)

"""Observe a run's sealers and check their work. This only measures, and `health.py` decides what is a problem.

If no sealer signs manifests, the tail grows until it fills the node's disk budget, and training pauses. So every node
tracks when it last heard of a sealer, how long a seal has been due, and how fast the tail grows. It also finds the
bans and removals that have not had their full effect.

In a large swarm, a node rarely talks to a sealer. A new manifest or a new update of a sealer therefore counts as a sign
of life too. Only after some minutes without any does the node *greet* the sealers, by sending them a first message.
"""

from __future__ import annotations

import contextlib
from itertools import islice

from msgspec.structs import replace

from spikemesh.errors import BlobMissing, StoreCorrupt
from spikemesh.run.monitor.statistics import SealerContact, SealingStatistics, UnmetDecision
from spikemesh.run.monitor.unmet_decisions import find_unmet_decisions
from spikemesh.swarm.crdt import RecordSet, derive_aggregate_key
from spikemesh.swarm.crdt.manifest import LOWEST_RANK
from spikemesh.swarm.node import Node
from spikemesh.swarm.roles.sealer import compute_turn_s, is_seal_due

PERIOD_S = 30.0
QUIET_S = 180.0
"""A node greets the sealers after this long without a sign of life, plus up to two minutes that depend on its key."""

MAX_FINDINGS = 16

UNCHECKED_REPORT_S = 24 * 3600.0
"""How long a node reports a sum that it could not check. The cause is often harmless, so the report must end itself."""


class SealingMonitor:
    """Collects the `SealingStatistics` of a node. All times are on the node's monotonic clock.

    Call `statistics` every few seconds, and only from the event loop.
    """

    def __init__(self, node: Node) -> None:
        now_s = node.clock.monotonic_s()
        self._node = node
        self._records = node.ledger.records  # As of the last `_update`.
        self._signs_of_life_s: dict[bytes, float] = {}  # When each sealer was last known to be running.
        self._last_sign_s = now_s
        self._num_unanswered = 0
        self._due_since_s = now_s  # Since when the tail has been large enough to be sealed.
        self._pending_since_s = now_s  # Since when a removal by the admin has been waiting for its manifest.
        self._checked: tuple[bytes, bytes] | None = None
        self._findings: tuple[UnmetDecision, ...] = ()
        self._unchecked_signer = b""
        self._unchecked_rank = LOWEST_RANK
        self._unchecked_since_s = now_s
        self._start_measuring_tail()
        node.admission.switch_listeners.append(self._note_unchecked_sum)

    def _note_unchecked_sum(self, old: RecordSet, new: RecordSet) -> None:
        """Remember the signer of a sum that the node could not check, because one withheld delta can hide a forgery.

        A starting node has been away, and expects to lack deltas. Other members lack them whenever their laptops wake
        up, so only the sealers and the admin's node take note.
        """
        node = self._node
        manifest = new.manifest.body
        # A manifest that only adds to the validation curve leaves nothing new to check.
        has_new_sum = replace(old.manifest.body, signer=manifest.signer, curve=manifest.curve) != manifest
        is_unchecked = has_new_sum and node.ledger.sum_check.num_unchecked == manifest.num_updates
        if not new.roster.may_build_on(new.manifest.rank, self._unchecked_rank):  # The admin has returned to before it.
            self._unchecked_signer = b""
        is_watching = node.context.has_started.is_set() and (node.context.is_sealer or node.admin is not None)
        if is_unchecked and is_watching and manifest.signer != new.roster.admin:
            self._unchecked_signer = manifest.signer
            self._unchecked_rank = new.manifest.rank
            self._unchecked_since_s = node.clock.monotonic_s()

    def _start_measuring_tail(self) -> None:
        self._tail_start_s = self._node.clock.monotonic_s()
        self._tail_start_bytes = self._node.ledger.records.tail_bytes

    async def run(self) -> None:
        """Greet the sealers whenever they have been silent for a while. Run until canceled."""
        node = self._node
        # All nodes see the same last seal, and must not greet at once. The key's first byte adds 0 to 128 s.
        quiet_s = QUIET_S + node.id[0] / 2
        await node.context.has_started.wait()
        self._update()
        # What has arrived while the node caught up says nothing about how fast the tail grows.
        self._start_measuring_tail()
        while True:
            await node.clock.sleep(PERIOD_S)
            self._update()
            is_quiet = node.clock.monotonic_s() - self._last_sign_s >= quiet_s
            if is_quiet and not await self._greet_any_sealer():
                self._num_unanswered += 1

    async def _greet_any_sealer(self) -> bool:
        node = self._node
        for key in node.ledger.records.sealers_in_turn:
            peer = node.peers.get(key)
            if peer is not None and await node.gossip.greet(peer.address):
                return True
        return False

    def _update(self) -> None:
        node = self._node
        ledger = node.ledger
        old = self._records
        records = ledger.records
        self._records = records
        has_new_manifest = records.manifest is not old.manifest
        now_s = node.clock.monotonic_s()

        # Look for signs of life: a seal, an update or a message.
        signs_s = self._signs_of_life_s
        for key in records.roster.sealers:
            has_sealed = has_new_manifest and records.manifest.body.signer == key
            chains = (key, derive_aggregate_key(key))
            has_published = any(records.find_max_seq(chain) > old.find_max_seq(chain) for chain in chains)
            peer = node.peers.get(key)
            if key == node.id or has_sealed or has_published:
                signs_s[key] = now_s
            elif peer is not None and peer.is_confirmed:
                signs_s[key] = max(peer.last_seen_s, signs_s.get(key, peer.last_seen_s))
            if key in signs_s and signs_s[key] > self._last_sign_s:
                self._last_sign_s = signs_s[key]
                self._num_unanswered = 0

        # Restart the timers of whatever the node is not waiting for. Until it has started, its state may be partial.
        has_started = self._node.context.has_started.is_set()
        if has_new_manifest:
            self._start_measuring_tail()
        if has_new_manifest or not is_seal_due(ledger):
            self._due_since_s = now_s
        if not has_started or records.roster.highest_reset <= records.manifest.body.reset:
            self._pending_since_s = now_s

        # Check again only if the decisions or the manifest have changed.
        version = (records.roster.digest, records.manifest.signed.id)
        if version != self._checked and has_started:
            self._checked = version
            with contextlib.suppress(BlobMissing, StoreCorrupt):  # `Housekeeping` reports the lost file.
                self._findings = tuple(islice(find_unmet_decisions(records), MAX_FINDINGS))

    def statistics(self) -> SealingStatistics:
        self._update()
        node = self._node
        ledger = node.ledger
        sealers = ledger.records.sealers_in_turn
        now_s = node.clock.monotonic_s()
        wrong = ledger.sum_check.wrong
        is_unchecked_recent = now_s - self._unchecked_since_s < UNCHECKED_REPORT_S
        return SealingStatistics(
            contacts=tuple(self._describe_contact(key, now_s) for key in sealers),
            has_other_members=self._has_other_members(),
            is_admin=node.admin is not None,
            silent_s=now_s - self._last_sign_s,
            num_unanswered=self._num_unanswered,
            due_s=now_s - self._due_since_s,
            turns_s=len(sealers) * compute_turn_s(ledger),
            is_catching_up=node.catch_up.is_busy,
            budget_left_s=self._estimate_budget_left_s(now_s),
            findings=self._findings,
            reset_pending_s=now_s - self._pending_since_s,
            wrong_sum_signer="" if wrong is None else wrong.signer.hex(),
            unchecked_sum_signer=self._unchecked_signer.hex() if is_unchecked_recent else "",
        )

    def _describe_contact(self, key: bytes, now_s: float) -> SealerContact:
        node = self._node
        if key == node.id:
            return SealerContact(id=key.hex(), name=node.name, is_reachable=True, silent_s=0.0)
        latest = node.ledger.records.get_latest(key)
        name = "" if latest is None else latest.name
        is_reachable = None
        peer = node.peers.get(key)
        if peer is not None and (peer.is_confirmed or peer.failures):
            name = peer.name or name
            is_reachable = peer.is_reachable
        sign_s = self._signs_of_life_s.get(key)
        silent_s = None if sign_s is None else now_s - sign_s
        has_other_protocol = peer is not None and peer.has_other_protocol
        return SealerContact(
            id=key.hex(), name=name, is_reachable=is_reachable, silent_s=silent_s, has_other_protocol=has_other_protocol
        )

    def _has_other_members(self) -> bool:
        node = self._node
        if node.role == "member":
            return True
        records = node.ledger.records
        keys = [*records.counts, *(peer.address.id for peer in node.peers.confirmed())]
        return any(key not in records.roster.sealers and node.peers.is_member(key) for key in keys)

    def _estimate_budget_left_s(self, now_s: float) -> float | None:
        """Extrapolate the growth of the tail since the last seal."""
        ledger = self._node.ledger
        tail_bytes = ledger.records.tail_bytes
        free_bytes = ledger.budget_bytes - ledger.max_delta_bytes - tail_bytes
        added_bytes = tail_bytes - self._tail_start_bytes
        if free_bytes < 0:
            return 0.0
        if added_bytes <= 0:
            return None
        return (now_s - self._tail_start_s) * free_bytes / added_bytes

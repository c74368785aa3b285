"""Random histories of moderation and faults on real nodes, checked against an independent model of the rules.

A history mixes updates with invites, bans, retractions, rollbacks, equivocation, outsiders, partitions, crashes, small
disk budgets, withheld data, an absent admin and a copied admin key. In some histories, nodes share only a bucket. Then
all faults end, and `run_random_history` checks that:

- all nodes converge, and none stays paused with a full disk budget;
- every update that a node has accepted counts, unless a decision excludes it or it was lost to an *admin fork*, in
  which two machines signed manifests without seeing each other's;
- no other update counts;
- every accumulator equals the sum of the updates that count, as computed with plain NumPy.

See docs/design/membership.md for the rules.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count

from spikemesh.errors import BlobMissing, ModerationError, TransportError
from spikemesh.swarm.crdt import Manifest, Record, RecordSet
from spikemesh.swarm.crdt.moderation import AddInvite, BanInvite, BanKey, Decision, Retract, Rollback, TakeOver
from spikemesh.swarm.node import BucketBackend, BucketClient, BucketConfig, GossipConfig, Identity, Node
from spikemesh.swarm.node.admin import SEAL_DELTAS
from spikemesh.swarm.node.clock import run_inline
from tests.support.sim.clock import run_in_virtual_time
from tests.support.sim.disk import MemoryBlobs, MemoryBucket
from tests.support.sim.fixtures import ADMIN_KEY, INVITE, make_delta, make_update, peer_id
from tests.support.sim.history import History, InvariantViolation
from tests.support.sim.swarm import Member, Swarm

NUM_STEPS = 20
FIRST_NODES, MAX_NODES = 3, 5
EQUIVOCATOR, OUTSIDER = 10, 11
"""The indices of two keys that run no node. Only the first holds an invite."""

DELTA_BYTES = len(make_delta(0)) + 8
SMALL_BUDGET_BYTES = (SEAL_DELTAS + 2) * DELTA_BYTES
"""Nodes treat `DELTA_BYTES` as the largest delta, so that a short history is enough to seal, prune and pause."""

GOSSIP = GossipConfig(period_s=4.0, fanout=2)
BUCKET = BucketConfig(period_s=2.0, max_period_s=4.0)
HEALING_S = 900.0


@dataclass(frozen=True, kw_only=True)
class HistoryResult:
    """What happened in a history that passed all checks.

    Attributes:
        events: How often each action and each notable situation occurred.
        num_counted: The number of updates in the final model.
        num_moderated: The number of updates that the admin's decisions excluded.
        num_lost_to_fork: The number of other updates that do not count, because the admin key signed on two machines.
        healing_s: Virtual time from the end of all faults until convergence.
        trace: A hash of all messages. Equal seeds give equal traces.
    """

    events: Mapping[str, int]
    num_counted: int
    num_moderated: int
    num_lost_to_fork: int
    healing_s: float
    trace: str


def run_random_history(seed: int) -> HistoryResult:
    """Run the history that `seed` determines, in virtual time.

    Raises:
        InvariantViolation: A check failed. The message names the seed.
    """

    async def main() -> HistoryResult:
        async with Swarm(seed=seed, gossip=GOSSIP) as swarm:
            return await _RandomHistory(swarm).run()

    try:
        return run_in_virtual_time(main())
    except InvariantViolation as error:
        raise InvariantViolation(f"history {seed}: {error}") from error


class _WithholdingBlobs(MemoryBlobs):
    """Blobs that their node can always read, but does not serve to peers while `is_withholding` is set."""

    is_withholding = False

    def read_range(self, digest: bytes, offset: int, length: int) -> bytes:
        if self.is_withholding:
            raise BlobMissing(f"blob {digest.hex()[:8]} is withheld")
        return super().read_range(digest, offset, length)


@dataclass(frozen=True)
class _Sender:
    """An attacker's connection to one node. It delivers one delta, or withholds it if `delta` is None."""

    delta: bytes | None

    async def fetch_blob(self, digest: bytes, num_bytes: int) -> bytes:
        if self.delta is None:
            raise TransportError(f"blob {digest.hex()[:8]} is withheld")
        return self.delta


class _RandomHistory:
    def __init__(self, swarm: Swarm) -> None:
        self._swarm, self._rng, self._events = swarm, swarm.rng, Counter[str]()
        self._bucket = MemoryBucket() if self._rng.random() < 0.25 else None
        self._signers = (0, 1) if self._rng.random() < 0.3 else (0,)
        self._bucket_only, self._small_budgets = set[int](), set[int]()
        self._blobs: dict[int, _WithholdingBlobs] = {}
        self._invites, self._seqs = [INVITE], count(1)
        self._accepted_under: dict[bytes, bytes] = {}  # Record id -> the manifest of the first node that accepted it.
        self._signed: dict[
            bytes, tuple[Manifest, Manifest]
        ] = {}  # ManifestBody id -> the previous manifest, and the new manifest.
        self._decisions: dict[bytes, tuple[Decision, RecordSet]] = {}  # ManifestBody id -> what the signer had.

    async def run(self) -> HistoryResult:
        actions: dict[Callable[[], Awaitable[None]], int] = {
            self._publish: 9,
            self._attack: 3,
            self._invite: 2,
            self._moderate: 4,
            self._crash_or_restart: 3,
            self._partition_or_heal: 2,
            self._withhold_or_serve: 1,
        }
        self._events.update({"bucket": self._bucket is not None, "copied admin key": len(self._signers) > 1})
        for _ in range(FIRST_NODES):
            await self._add_node(INVITE)
        for action in self._rng.choices([*actions], [*actions.values()], k=NUM_STEPS):
            await action()
            await self._swarm.clock.sleep(self._rng.choice((0.0, 0.1, 0.5, 2.0)))
        return self._check(await self._heal())

    # --- Nodes

    async def _add_node(self, invite: Identity) -> None:
        index = len(self._swarm.members)
        member = self._swarm.members[index] = Member(index, invite=invite, has_admin_key=index in self._signers)
        member.store.blobs = self._blobs[index] = _WithholdingBlobs()
        if self._bucket is not None and index > 1 and self._rng.random() < 0.7:
            self._bucket_only.add(index)
        if self._rng.random() < 0.6:
            self._small_budgets.add(index)
        await self._start(index)

    async def _start(self, index: int) -> None:
        contacts = [] if index in self._bucket_only else [n for n in (0, 1) if n != index and n in self._swarm.members]
        await self._swarm.start(index, *contacts, prepare=partial(self._prepare, index))

    def _prepare(self, index: int, node: Node) -> None:
        node.ledger.max_delta_bytes = DELTA_BYTES
        if index in self._small_budgets:
            node.ledger.budget_bytes = SMALL_BUDGET_BYTES
        if self._bucket is not None and (index <= 1 or index in self._bucket_only):
            client, rng = BucketClient(self._bucket, run_inline), random.Random(self._rng.random())
            node.add_bucket(BucketBackend(context=node.context, client=client, rng=rng, config=BUCKET))
        node.admission.manifest_listeners.append(self._record_manifest)

    def _record_manifest(self, old: Manifest, new: Manifest) -> None:
        self._signed.setdefault(new.signed.id, (old, new))  # The signer is the first node to adopt a manifest.

    def _pick_online(self, among: Collection[int] | None = None) -> int | None:
        candidates = [index for index in self._swarm.online if among is None or index in among]
        return self._rng.choice(candidates) if candidates else None

    # --- Actions

    async def _publish(self) -> None:
        if (index := self._pick_online()) is None:
            return
        node = self._swarm.node(index)
        for _ in range(self._rng.randint(1, 4)):
            if node.ledger.is_full:
                self._events["pause"] += 1
                return
            self._accepted_under[await self._swarm.publish(index)] = node.ledger.manifest.signed.id

    async def _attack(self) -> None:
        """Send different updates with the same sequence number to two nodes."""
        kind, seq = self._rng.choice(("equivocation", "withheld delta", "outsider")), next(self._seqs)
        signer, invite = (OUTSIDER, None) if kind == "outsider" else (EQUIVOCATOR, INVITE)
        self._events[kind] += 1
        for _ in range(2):
            if (index := self._pick_online(self._swarm.members.keys() - self._bucket_only)) is None:
                return
            node, delta = self._swarm.node(index), make_delta(self._rng.getrandbits(32))
            manifest = node.ledger.manifest
            record, _ = make_update(signer, seq, delta=delta, invite=invite, rollback_id=manifest.body.rollback_id)
            await node.admission.admit([record.wire], _Sender(None if kind == "withheld delta" else delta))
            if kind == "equivocation" and record.id in node.ledger.records:
                self._swarm.history.acknowledge(record, delta)
                self._accepted_under[record.id] = manifest.signed.id

    async def _invite(self) -> None:
        index, name = self._pick_online(self._signers), f"invite {len(self._invites)}"
        if index is not None and len(self._swarm.members) < MAX_NODES:
            self._invites.append(invite := ADMIN_KEY.derive_invite(name))
            await self._apply(self._swarm.node(index), AddInvite(name, invite.id))
            await self._add_node(invite)

    async def _moderate(self) -> None:
        if (index := self._pick_online(self._signers)) is None:
            self._events["absent admin"] += 1
            return
        node, rng, retract = self._swarm.node(index), self._rng, self._rng.random() < 0.3
        records = node.ledger.records
        decisions: list[Decision] = [
            BanKey(peer_id(rng.choice([*range(1, len(self._swarm.members)), EQUIVOCATOR])), retract),
            BanInvite(rng.choice(records.manifest.body.invites).name, retract),
        ]
        if ids := [*records.visible]:
            decisions += 2 * [Retract((rng.choice(ids),))]
            decisions += 2 * [Rollback(rng.choice(ids[-12:]))]
        if node.role == "member":
            decisions += 3 * [TakeOver(node.id)]
        await self._apply(node, rng.choice(decisions))

    async def _apply(self, node: Node, decision: Decision) -> None:
        assert node.admin is not None
        try:
            change = await node.admin.apply(decision)
        except ModerationError:
            self._events["refused decision"] += 1
        else:
            self._events[type(decision).__name__] += 1
            self._decisions[change.after.signed.id] = decision, change.before

    async def _crash_or_restart(self) -> None:
        offline = [index for index in self._swarm.members if index not in self._swarm.online]
        if offline and self._rng.random() < 0.6:
            await self._start(self._rng.choice(offline))
        elif (index := self._pick_online()) is not None:
            self._events["crash"] += 1
            await self._swarm.crash(index)

    async def _partition_or_heal(self) -> None:
        if self._swarm.links.partitions:
            self._swarm.links.heal()
            return
        self._events["partition"] += 1
        ids = self._rng.sample(self._swarm.ids(self._swarm.members), len(self._swarm.members))
        cut = self._rng.randrange(1, len(ids))
        self._swarm.links.partition(ids[:cut], ids[cut:])

    async def _withhold_or_serve(self) -> None:
        blobs = self._rng.choice([*self._blobs.values()])
        blobs.is_withholding = not blobs.is_withholding
        self._events["withholding node"] += blobs.is_withholding

    # --- Checks

    async def _heal(self) -> float:
        swarm = self._swarm
        swarm.links.heal()
        for blobs in self._blobs.values():
            blobs.is_withholding = False
        for index in sorted(swarm.members.keys() - swarm.online):
            await self._start(index)
        ledgers = [swarm.node(index).ledger for index in swarm.members]

        def is_settled() -> bool:
            return all(ledger.records == ledgers[0].records and not ledger.is_full for ledger in ledgers)

        return await swarm.wait_until(is_settled, within_s=HEALING_S, description="convergence of all nodes")

    def _check(self, healing_s: float) -> HistoryResult:
        swarm = self._swarm
        accepted, records = swarm.history.acknowledged, swarm.node(0).ledger.records
        lost, manifest_id = dict(self._signed), records.manifest.signed.id
        while manifest_id in lost:
            manifest_id = lost.pop(manifest_id)[0].signed.id
        moderated = set[bytes]()
        at_risk = {record_id for record_id in accepted if self._accepted_under[record_id] in lost}
        for old, new in lost.values():
            at_risk |= new.positions.keys() - old.positions.keys()  # Nodes may have pruned these deltas.
        for manifest_id, (decision, before) in self._decisions.items():
            excluded = _find_excluded(decision, before, [*accepted.values()])
            (at_risk if manifest_id in lost else moderated).update(excluded)
        expected = accepted.keys() - moderated
        if unexpected := records.visible.keys() - expected:
            raise InvariantViolation(f"{len(unexpected)} updates count although they were excluded or never valid")
        if missing := expected - records.visible.keys() - at_risk:
            raise InvariantViolation(f"{len(missing)} updates were lost without a decision or an admin fork")
        reference = History()
        reference.deltas = swarm.history.deltas
        reference.check_convergence({index: swarm.node(index).ledger.replica for index in swarm.members})
        nodes = [swarm.node(index) for index in swarm.members]
        self._events["admin fork"] += bool(lost)
        self._events["pruning"] += any(node.ledger.num_reversible < len(records.manifest.sealed) for node in nodes)
        self._events["snapshot"] += any(node.catch_up.started_from_snapshot for node in nodes)
        return HistoryResult(
            events=dict(+self._events),
            num_counted=records.num_visible,
            num_moderated=len(moderated),
            num_lost_to_fork=len(expected) - records.num_visible,
            healing_s=healing_s,
            trace=swarm.history.trace,
        )


def _find_excluded(decision: Decision, before: RecordSet, accepted: Sequence[Record]) -> set[bytes]:
    """Return the ids in `accepted` that `decision` excludes, if its signer had the records `before`.

    This restates the rules without `crdt.moderation`. A ban or a rollback also excludes updates that the signer had not
    received.
    """
    seen, unseen, manifest = [*before], [record for record in accepted if record.id not in before], before.manifest
    match decision:
        case Retract(ids):
            return set(ids)
        case Rollback(first):
            log = [record.id for record in seen]
            return {
                *log[log.index(first) :],
                *(r.id for r in unseen if r.body.rollback_id == manifest.body.rollback_id),
            }
        case BanKey(key, retract):
            keys, closed = {key}, {_get_invite(record) for record in seen if record.body.signer == key}
            exempt = manifest.admitted | {record.body.signer for record in seen}
        case BanInvite(name, retract):
            closed, exempt = {ADMIN_KEY.derive_invite(name).id}, manifest.admitted
            keys = {record.body.signer for record in seen if _get_invite(record) in closed} - {manifest.body.admin_node}
        case _:
            return set()
    cut_off = (r for r in unseen if r.body.signer in keys or (_get_invite(r) in closed and r.body.signer not in exempt))
    return {record.id for record in cut_off} | {record.id for record in seen if retract and record.body.signer in keys}


def _get_invite(record: Record) -> bytes:
    return b"" if record.body.proof is None else record.body.proof.invite

"""Check the membership rules on random histories of a pure model, without nodes, disks or a network.

The model uses the production rules of `crdt`, and keeps the accumulator as one integer. Nodes prune deltas, fill their
budgets and adopt manifests as docs/design/membership.md describes. An `Oracle`, which shares no code with `crdt` and
reads no manifest, derives from the admin's decisions which updates must count.
"""

from __future__ import annotations

import copy
import random
from dataclasses import dataclass, field
from itertools import permutations

import pytest
from msgspec.structs import replace

from spikemesh.errors import ModerationError
from spikemesh.swarm.crdt import BlobRef, Guest, Manifest, Record, RecordSet, Update, find_terms
from spikemesh.swarm.crdt.moderation import (
    AddInvite,
    BanInvite,
    BanKey,
    Decision,
    Retract,
    Rollback,
    Seal,
    TakeOver,
    decide,
)
from tests.swarm.crdt.builders import DEFAULT, FOUNDER, START, make_manifest, make_record

NUM_NODES, NUM_ADMINS = 6, 2
"""The first two nodes have the admin key."""

TAIL_BUDGET, ARCHIVE, MAX_HEALING_ROUNDS = 12, 6, 20
OUTSIDER, GUEST = b"outsider", b"guest"
INVITES = {"default": DEFAULT, "a": b"a", "b": b"b"}


def get_value(body: Update) -> int:
    """Return the update's delta, which in this model is one integer."""
    return int.from_bytes(body.delta_hash[:8], "big")


@dataclass
class Oracle:
    """The intended result of a sequence of decisions. Its sets are replaced and never changed, so copies share them."""

    history: tuple[Record, ...] = ()
    removed: frozenset[bytes] = frozenset()
    open_invites: frozenset[bytes] = frozenset({DEFAULT})
    admitted: frozenset[bytes] = frozenset({FOUNDER})
    banned: frozenset[bytes] = frozenset()
    admin_node: bytes = FOUNDER
    rollback: object = None
    """Identifies the last rollback."""
    num_decisions: int = 0

    def apply(self, tail: list[Record], decision: Decision) -> Oracle:
        new = copy.copy(self)
        new.history += tuple(sorted(tail, key=lambda record: record.body.clock))
        new.num_decisions += 1
        ids, keys_to_retract = [record.id for record in new.history], set[bytes]()
        uses = {(record.body.signer, record.body.proof.invite) for record in new.history if record.body.proof}
        match decision:
            case TakeOver(node):
                new.admin_node, new.admitted, new.banned = node, new.admitted | {node}, new.banned - {node}
            case AddInvite(_, key):
                new.open_invites |= {key}
            case BanKey(key, retract):
                closed = {invite for invite in new.open_invites if (key, invite) in uses}
                new.open_invites, new.banned = new.open_invites - closed, new.banned | {key}
                new.admitted |= {signer for signer, invite in uses if invite in closed}
                keys_to_retract = {key} if retract else set()
            case BanInvite(name, retract):
                keys = {signer for signer, invite in uses if invite == INVITES[name]} - {new.admin_node}
                new.open_invites, new.admitted = new.open_invites - {INVITES[name]}, new.admitted - keys
                keys_to_retract = keys if retract else set()
            case Retract(targets):
                new.removed |= set(targets)
            case Rollback(target):
                new.removed, new.rollback = new.removed | set(ids[ids.index(target) :]), object()
        new.removed |= {
            r.id for r in new.history if (r.body.guest.key if r.body.guest else r.body.signer) in keys_to_retract
        }
        return new

    def counts(self, record: Record, rollback: object) -> bool:
        """Return whether an update counts, given the last rollback that its signer knew of."""
        if any(record.id == listed.id for listed in self.history):
            return record.id not in self.removed
        body = record.body
        is_invited = body.signer in self.admitted or (body.proof is not None and body.proof.invite in self.open_invites)
        is_validated = body.guest is None or (body.signer == self.admin_node and body.guest.key not in self.banned)
        return is_invited and is_validated and body.signer not in self.banned and rollback is self.rollback


@dataclass
class ModelNode:
    key: bytes
    invite: bytes
    records: RecordSet = START
    total: int = 0
    deltas: set[bytes] = field(default_factory=set)

    def receive(self, record: Record, *, is_own: bool = False) -> None:
        if self.records.accepts(record) and (is_own or len(self.records.tail) < TAIL_BUDGET):
            self.records, self.total = self.records.insert([record]), self.total + get_value(record.body)
            self.deltas.add(record.body.delta_hash)

    def adopt(self, manifest: Manifest, available: set[bytes]) -> None:
        """Switch manifests by deltas if all are available, and otherwise by the signed accumulator."""
        if (records := self.records.with_manifest(manifest)) is self.records:
            return
        signed_total, terms = int.from_bytes(manifest.body.chunks[0].hash, "big"), self._find_terms(manifest)
        if all(body.delta_hash in self.deltas | available for body, _ in terms):
            assert self.total + sum(get_value(body) * weight for body, weight in terms) == signed_total
            self.deltas |= {body.delta_hash for body, _ in terms}
        tail = [record for record in records.tail.values() if record.body.delta_hash in self.deltas]
        self.records, self.total = RecordSet(manifest).insert(tail), signed_total + sum(get_value(r.body) for r in tail)
        self.deltas &= {record.body.delta_hash for record in (*manifest.history[-ARCHIVE:], *tail)}

    def sign(self, decision: Decision) -> Manifest:
        draft = decide(self.records, decision)
        terms = self._find_terms(draft)
        if any(body.delta_hash not in self.deltas for body, _ in terms):
            raise ModerationError("beyond the archive")
        total = self.total + sum(get_value(body) * weight for body, weight in terms)
        return make_manifest(replace(draft.body, chunks=(BlobRef(total.to_bytes(32, "big"), 1),)), draft.history)

    def _find_terms(self, manifest: Manifest) -> list[tuple[Update, int]]:
        return find_terms(self.records.visible, manifest.sealed)


class History:
    """A random sequence of events. `oracles` has an entry for each manifest, and `rollbacks` one for each update."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        keys = [FOUNDER, *(b"node %d" % number for number in range(1, NUM_NODES))]
        self.nodes = [ModelNode(key, rng.choice([DEFAULT, *INVITES.values()])) for key in keys]
        self.admins = self.nodes[: rng.randint(1, NUM_ADMINS)]
        self.oracles = {START.manifest.signed.id: Oracle()}
        self.rollbacks: dict[bytes, object] = {}
        self.published: list[Record] = []
        self.reached_admin: set[bytes] = set()

    def get_oracle(self, node: ModelNode) -> Oracle:
        return self.oracles[node.records.manifest.signed.id]

    def step(self) -> None:
        node, action = self.rng.choice(self.nodes), self.rng.random()
        if action < 0.3:
            self.publish(node)
        elif action < 0.4 and self.published:  # An attacker replays an old record together with its delta.
            self.offer(node, self.rng.choice(self.published))
        elif action < 0.85:  # Random pairs stand for partitions and absences.
            self.pull(node, self.rng.choice(self.nodes))
        else:
            self.sign(admin := self.rng.choice(self.admins), self.choose_decision(admin))

    def publish(self, node: ModelNode) -> None:
        rng, records = self.rng, node.records
        signer, invite = rng.choice([(node.key, node.invite)] * 6 + [(OUTSIDER, None), (OUTSIDER, b"unknown")])
        record = make_record(
            signer,
            rng.randint(1, 3),  # Authors equivocate all the time.
            invite,
            guest=Guest(GUEST, 0) if rng.random() < 0.2 else None,
            rollback_id=records.manifest.body.rollback_id,
            clock=records.next_clock,
            delta_hash=rng.randbytes(32),
        )
        self.published.append(record)
        self.rollbacks[record.id] = self.get_oracle(node).rollback
        self.offer(node, record, is_own=True)

    def offer(self, node: ModelNode, record: Record, *, is_own: bool = False) -> None:
        has_room = is_own or len(node.records.tail) < TAIL_BUDGET
        node.receive(record, is_own=is_own)
        counts = self.get_oracle(node).counts(record, self.rollbacks[record.id])
        assert not has_room or (record.id in node.records.visible) == counts
        if node is self.nodes[0] and record.id in node.records.visible:
            self.reached_admin.add(record.id)

    def pull(self, node: ModelNode, peer: ModelNode) -> None:
        if peer.records.manifest is not node.records.manifest:
            self.adopt(node, peer.records.manifest, peer.deltas)
        for record in [record for record in peer.records.tail.values() if record.id not in node.records.tail]:
            assert record.body.delta_hash in peer.deltas, "a node must be able to deliver what it offers"
            self.offer(node, record)

    def adopt(self, node: ModelNode, manifest: Manifest, available: set[bytes]) -> None:
        old, offered = self.get_oracle(node), self.oracles[manifest.signed.id]
        held = [r for r in node.records if r.id in node.records.visible and r.body.delta_hash in node.deltas]
        node.adopt(manifest, available)
        new, visible = self.get_oracle(node), node.records.visible
        lengths = [(len(oracle.history), oracle.num_decisions) for oracle in (new, old, offered)]
        assert lengths[0] == max(lengths) and node.records.manifest.history == new.history
        if new is not old:
            assert node.records.manifest.admitted == new.admitted - new.banned
            for record in (*held, *new.history):
                assert (record.id in visible) == new.counts(record, self.rollbacks[record.id])
            assert node.total == sum(map(get_value, visible.values()))

    def sign(self, admin: ModelNode, decision: Decision) -> None:
        try:
            manifest = admin.sign(decision)
        except ModerationError:
            return
        self.oracles.setdefault(
            manifest.signed.id, self.get_oracle(admin).apply([*admin.records.tail.values()], decision)
        )
        self.adopt(admin, manifest, set())

    def choose_decision(self, admin: ModelNode) -> Decision:
        rng, recent = self.rng, [record.id for record in admin.records][-8:] or [b""]
        name = rng.choice("ab")
        return rng.choice(
            [
                Seal(),
                TakeOver(admin.key),
                AddInvite(name, INVITES[name]),
                AddInvite(name, INVITES[name]),
                BanKey(rng.choice([GUEST, *(node.key for node in self.nodes)]), retract=rng.random() < 0.3),
                BanInvite(rng.choice([*INVITES]), retract=rng.random() < 0.3),
                Retract((rng.choice(recent),)),
                Rollback(rng.choice(recent)),
            ]
        )

    def heal(self) -> None:
        """Connect all nodes, with the admin back, until they agree and everything is sealed."""
        for _ in range(MAX_HEALING_ROUNDS):
            if len({node.records for node in self.nodes}) == 1 and not self.nodes[0].records.tail:
                return
            for node, peer in permutations(self.nodes, 2):
                self.pull(node, peer)
            if self.nodes[0].records.tail:
                self.sign(self.nodes[0], Seal())
        raise AssertionError("the nodes do not converge")


def run_history(seed: int) -> None:
    history = History(seed)
    for _ in range(history.rng.randint(20, 120)):
        history.step()
    history.heal()
    oracle = history.get_oracle(history.nodes[0])
    ids = {record.id for record in oracle.history}
    expected = sum(get_value(record.body) for record in history.published if record.id in ids - oracle.removed)
    assert {node.total for node in history.nodes} == {expected}
    assert len(ids) == len(oracle.history) and all(record.body.signer != OUTSIDER for record in oracle.history)
    assert len(history.admins) > 1 or history.reached_admin <= ids
    for record in history.published:  # Whatever was lost on the way must not count differently if it turns up now.
        history.offer(history.nodes[0], record, is_own=True)


@pytest.mark.parametrize("block", range(4))
def test_random_histories_converge_to_the_independent_sum(block: int) -> None:
    for seed in range(250 * block, 250 * (block + 1)):
        run_history(seed)

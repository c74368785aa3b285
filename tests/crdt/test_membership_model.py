"""Check the membership rules on random histories of a pure model, without nodes, disks or a network.

The model uses the production rules of `crdt`, and keeps the accumulator as one integer. Nodes prune deltas, fill their
budgets and adopt manifests as docs/design/membership.md describes. An oracle that shares no code with `crdt` decides
from the winning manifest alone which updates count.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from itertools import permutations

import pytest
from blake3 import blake3
from msgspec.structs import replace

from spikemesh.codec.canonical import encode
from spikemesh.crdt import Contribution, Head, Proof, Record, RecordSet, SignedManifest, find_terms
from spikemesh.crdt.moderation import AddInvite, BanInvite, BanKey, Decision, Retract, Rollback, Seal, decide
from spikemesh.errors import ModerationError
from spikemesh.sim.fixtures import GENESIS, RUN_ID

NUM_NODES, NUM_ADMINS = 6, 2
"""The first two nodes have the admin key."""

TAIL_BUDGET, ARCHIVE = 12, 6
OUTSIDER = b"outsider".ljust(32)
START = RecordSet(Head.initial(GENESIS, RUN_ID))


def get_value(body: Contribution) -> int:
    """Return the update's delta, which in this model is one integer."""
    return int.from_bytes(body.delta_hash[:8], "big")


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

    def adopt(self, head: Head, available: set[bytes]) -> None:
        """Switch heads by deltas if they are all available, and otherwise by the accumulator that the admin signed."""
        if (records := self.records.with_head(head)) is self.records:
            return
        signed_total, terms = int.from_bytes(head.manifest.chunk_hashes[0], "big"), self._find_terms(head)
        if all(body.delta_hash in self.deltas | available for body, _ in terms):
            assert self.total + sum(get_value(body) * weight for body, weight in terms) == signed_total
            self.deltas |= {body.delta_hash for body, _ in terms}
        tail = [record for record in records.tail.values() if record.body.delta_hash in self.deltas]
        self.records, self.total = RecordSet(head).insert(tail), signed_total + sum(get_value(r.body) for r in tail)
        self.deltas &= {record.body.delta_hash for record in (*head.history[-ARCHIVE:], *tail)}

    def sign(self, decision: Decision) -> None:
        draft = decide(self.records, decision)
        terms = self._find_terms(draft)
        if any(body.delta_hash not in self.deltas for body, _ in terms):
            raise ModerationError("beyond the archive")
        total = self.total + sum(get_value(body) * weight for body, weight in terms)
        wire = encode(manifest := replace(draft.manifest, chunk_hashes=(total.to_bytes(32, "big"),)))
        self.adopt(Head(SignedManifest(blake3(wire).digest(), manifest, wire), draft.history), set())

    def pull(self, peer: ModelNode) -> None:
        self.adopt(peer.records.head, peer.deltas)
        for record in peer.records.tail.values():
            assert record.body.delta_hash in peer.deltas, "a node must be able to deliver what it offers"
            self.receive(record)

    def _find_terms(self, head: Head) -> list[tuple[Contribution, int]]:
        return find_terms(self.records.visible, head.sealed)


def make_record(rng: random.Random, author: bytes, invite: bytes | None, records: RecordSet) -> Record:
    body = Contribution(
        run_id=RUN_ID,
        author=author,
        proof=None if invite is None else Proof(invite, b""),
        epoch=records.head.manifest.epoch,
        weight=1,
        delta_hash=rng.randbytes(32),
        delta_bytes=1,
        seq=rng.randint(1, 3),  # Authors equivocate all the time.
        round=1,
        clock=records.next_clock,
        num_tokens=1,
    )
    return Record(blake3(wire := encode(body)).digest(), body, wire)


def choose_decision(rng: random.Random, admin: ModelNode, nodes: list[ModelNode]) -> Decision:
    recent = [record.id for record in admin.records][-8:] or [b""]
    name = rng.choice("abc")
    return rng.choice(
        [
            Seal(),
            Seal(),
            AddInvite(name, name.encode()),
            BanKey(rng.choice(nodes).key, retract=rng.random() < 0.3),
            BanInvite(rng.choice([name, name, "default"]), retract=rng.random() < 0.3),
            Retract((rng.choice(recent),)),
            Rollback(rng.choice(recent)),
        ]
    )


def counts_by_oracle(head: Head, record: Record) -> bool:
    manifest, body = head.manifest, record.body
    for position, listed in enumerate(head.history):
        if listed.id == record.id:
            return not any(removal.start <= position < removal.stop for removal in manifest.removals)
    invites = [invite.key for invite in manifest.invites if invite.is_open]
    is_invited = body.author in manifest.admitted or (body.proof is not None and body.proof.invite in invites)
    return is_invited and body.author not in manifest.banned and body.epoch == manifest.epoch


def run_history(seed: int) -> None:
    rng = random.Random(seed)
    keys = [GENESIS.founder, *(bytes([number]) * 32 for number in range(1, NUM_NODES))]
    nodes = [ModelNode(key, rng.choice([GENESIS.default_invite, b"a", b"b"])) for key in keys]
    admins = nodes[: rng.randint(1, NUM_ADMINS)]
    published, reached_admin = list[Record](), set[bytes]()
    for _ in range(rng.randint(20, 120)):
        node, action = rng.choice(nodes), rng.random()
        if action < 0.3:
            author, invite = rng.choice([(node.key, node.invite)] * 4 + [(OUTSIDER, None), (OUTSIDER, b"unknown")])
            published.append(record := make_record(rng, author, invite, node.records))
            node.receive(record, is_own=True)
        elif action < 0.4 and published:  # An attacker replays an old record together with its delta.
            node.receive(rng.choice(published))
        elif action < 0.85:  # Random pairs stand for partitions and absences.
            node.pull(rng.choice(nodes))
        else:
            admin = rng.choice(admins)
            before = admin.records
            try:
                admin.sign(choose_decision(rng, admin, nodes))
            except ModerationError:
                assert admin.records is before
        reached_admin |= nodes[0].records.visible.keys()
        for node in nodes:
            assert node.total == sum(map(get_value, node.records.visible.values()))
            assert OUTSIDER not in node.records.counts

    while len({node.records for node in nodes}) > 1 or nodes[0].records.tail:  # Heal, with the admin back.
        for node, peer in permutations(nodes, 2):
            node.pull(peer)
        if nodes[0].records.tail:
            nodes[0].sign(Seal())
    for record in published:  # Whatever was lost on the way must not count differently if it turns up now.
        assert nodes[0].records.accepts(record) == (
            record.id not in nodes[0].records and counts_by_oracle(nodes[0].records.head, record)
        )
    head = nodes[0].records.head
    expected = sum(get_value(r.body) for r in published if r.id in head.positions and counts_by_oracle(head, r))
    assert {node.total for node in nodes} == {expected}
    assert len(head.positions) == len(head.history)
    if len(admins) == 1:
        assert reached_admin <= head.positions.keys()


@pytest.mark.parametrize("block", range(4))
def test_random_histories_converge_to_the_independent_sum(block: int) -> None:
    for seed in range(250 * block, 250 * (block + 1)):
        run_history(seed)


def test_visibility_does_not_depend_on_the_order_of_arrival() -> None:
    rng, admin = random.Random(0), ModelNode(GENESIS.founder, GENESIS.default_invite)
    authors = [bytes([number]) * 32 for number in range(3)]
    early, late = ([make_record(rng, key, admin.invite, START) for key in authors] for _ in range(2))
    heads = []
    for record, decision in zip(early, (Seal(), BanKey(authors[1]), Retract((early[0].id,))), strict=True):
        admin.receive(record)
        admin.sign(decision)
        heads.append(admin.records.head)
    results = set()
    for _ in range(300):
        records = START
        for item in rng.sample([*early, *late, *heads], 9):
            records = records.with_head(item) if isinstance(item, Head) else records.insert([item])
        results.add(frozenset(records.visible))
    # Author 1 is banned. Author 0 was admitted by name, and author 2 had not published before the invite closed.
    assert results == {frozenset({early[1].id, late[0].id})}

"""Seven attacks, by gossip and through a bucket, that succeeded against an earlier design that counted votes.

The attacker is an outsider with an invite that it made itself, a guest of a public run, or a banned member who uses the
old invite with the banned key and with fresh keys. For attacks 1 to 3, it is also a member.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from blake3 import blake3
from msgspec.structs import replace

from spikemesh.diloco.rounds.manager import LoopState, RoundManager
from spikemesh.diloco.rounds.participation import MIN_COUNTED_NEW_GUESTS
from spikemesh.swarm.codec.records import MAX_ROUNDS, MAX_TOKENS
from spikemesh.swarm.codec.signatures import SIGNATURE_BYTES
from spikemesh.swarm.crdt import Genesis, Record, SignedManifest
from spikemesh.swarm.crdt.moderation import AddInvite, BanKey, Retract
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.node import Node
from testbed.sealing import get_visible
from testbed.simulator.cluster import get_digests, make_budget_genesis
from testbed.simulator.fixtures import ADMIN_KEY, make_identity
from testbed.simulator.forgery import Forgery, forge_manifest, read_sum
from testbed.simulator.guests import PUBLIC_GENESIS
from tests.swarm.hostile.runs import (
    FIRST_KEY,
    NEWCOMER,
    Attacker,
    Run,
    open_run,
)
from tests.swarm.node.mesh import each_backend

NON_MEMBERS = ("outsider", "guest", "banned")
ATTACKER_INVITE = ADMIN_KEY.derive_invite("attacker")

pytestmark = each_backend


class Attack:
    """A run with honest members that have trained, and an attacker who has the given role."""

    def __init__(self, run: Run, role: str) -> None:
        self.run = run
        self.role = role
        invites = {"outsider": Identity(bytes(32)), "guest": None}
        self.attacker = Attacker(run, invites.get(role, ATTACKER_INVITE))

    async def start(self, num_members: int = 3, num_rounds: int = 2, **options: int) -> None:
        for number in range(num_members):
            await self.run.start(number, **options)
        await self.run.decide(AddInvite("attacker", ATTACKER_INVITE.id))
        if self.role == "banned":
            await self.send([earlier := self.attacker.sign(0)])
            await self.run.decide(BanKey(earlier.body.signer))
            self.run.honest_ids.add(earlier.id)
        await self.run.train(num_rounds)

    async def send(self, records: Sequence[Record], nodes: Sequence[Node] | None = None) -> None:
        """Publish updates as if the attacker were a member, and also submit them as a guest."""
        await self.attacker.publish(records, nodes)
        for record in records[:2]:
            await self.attacker.submit(record)
        if self.role == "guest":
            delivered = [record for record in records if record.body.delta_hash not in self.attacker.withheld]
            await self.attacker.wait_for_outcomes(delivered)
        await self.run.cluster.clock.sleep(1)

    async def offer_forged_snapshots(self, nodes: Sequence[Node]) -> None:
        """Offer a false accumulator in manifests with every signature that the attacker can make or copy."""
        replica = self.run.admin.ledger.replica
        genuine = replica.records.manifest.signed
        longer = [*replica.records, self.attacker.sign(0, 200)]
        own_key = make_identity(FIRST_KEY)
        forgeries = []
        for signer in (own_key.id, genuine.body.signer, ADMIN_KEY.id):
            template = replace(genuine.body, signer=signer)
            forgeries.append(forge_manifest(template, longer, read_sum(replica) + 1, own_key))
        forgeries.append(copy_signature(genuine, forgeries[1]))
        # The last offer is the sealer's own manifest, but with false data in place of its chunks.
        forgeries.append(Forgery(genuine, {ref.hash: bytes(ref.num_bytes) for ref in genuine.body.chunks}))
        for key, forgery in enumerate(forgeries):
            await self.attacker.offer(key, forgery, nodes)
        await self.run.cluster.clock.sleep(10)

    async def assert_unharmed(self) -> None:
        """Assert that training continues, and that only members' updates and the founder's helpful aggregates count."""
        await self.run.train()
        for node in self.run.nodes.values():
            self.run.assert_exact_sum(node)
            visible = get_visible(node.ledger.records)
            assert visible.keys() >= self.run.honest_ids
            for body in (visible[record_id] for record_id in visible.keys() - self.run.honest_ids):
                is_screened = (
                    body.aggregate is not None and body.signer == self.run.admin.id and (body.loss_change or 0.0) < 0
                )
                assert self.role == "member" or (self.role == "guest" and is_screened)


def copy_signature(genuine: SignedManifest, forgery: Forgery) -> Forgery:
    wire = genuine.wire[:SIGNATURE_BYTES] + forgery.signed.wire[SIGNATURE_BYTES:]
    return Forgery(SignedManifest(blake3(wire).digest(), forgery.signed.body, wire), forgery.blobs)


@pytest.fixture
@asynccontextmanager
async def attack(backend: str, role: str, genesis: Genesis) -> AsyncIterator[Attack]:
    if role == "guest":
        genesis = replace(genesis, is_public=True, admission=PUBLIC_GENESIS.admission)
    async with open_run(backend, genesis) as run:
        yield Attack(run, role)


def start_rounds(node: Node, folder: Path) -> RoundManager:
    rounds = RoundManager(node=node, folder=folder, get_pause_reason=lambda: None)
    rounds.start()
    return rounds


@pytest.mark.long
@pytest.mark.parametrize("role", [*NON_MEMBERS, "member"])
@pytest.mark.parametrize(("num_members", "num_rounds", "num_updates"), [(4, 6, 19), (1, 1, 1)], ids=["a1", "a2"])
async def test_a1_a2_forged_snapshot_is_never_adopted(
    attack: Attack, num_members: int, num_rounds: int, num_updates: int
) -> None:
    """The attacker publishes tiny updates, withholds a delta and offers snapshots, also to a node that is empty."""
    run = attack.run
    attacker = attack.attacker
    await attack.start(num_members, num_rounds)
    await attack.send([attacker.sign(0, seq) for seq in range(2, 2 + num_updates)])
    await run.seal()
    withheld = attacker.sign(0, 100)
    attacker.withheld.add(withheld.body.delta_hash)
    await attack.send([withheld])
    before = get_digests(run.admin)
    newcomer = await run.cluster.start(NEWCOMER)
    await attack.offer_forged_snapshots([*run.nodes.values(), newcomer])
    run.assert_exact_sum(newcomer)
    await run.cluster.stop(NEWCOMER)
    await run.start(NEWCOMER)
    await run.converge()
    assert get_digests(run.admin) == before
    await attack.assert_unharmed()


@pytest.mark.parametrize("role", [*NON_MEMBERS, "member"])
async def test_a3_different_updates_for_two_halves_do_not_split_the_run(attack: Attack, role: str) -> None:
    """Both updates have the same signer and sequence number, and each half of the run receives only one."""
    run = attack.run
    attacker = attack.attacker
    network = attack.run.cluster.network
    await attack.start(4)
    nodes = [*run.nodes.values()]
    link = network.link
    halves = {node.id: number // 2 for number, node in enumerate(nodes)}
    network.link = lambda a, b, rng: None if {halves.get(a), halves.get(b)} == {0, 1} else link(a, b, rng)
    records = [attacker.sign(0, 1 << 20) for _ in range(2)]
    for record, half in zip(records, (nodes[:2], nodes[2:]), strict=True):
        await attacker.publish([record], half)
        if run.bucket is not None:
            run.bucket.delete(f"updates/{record.id.hex()}")
    await run.cluster.clock.sleep(0.01)
    assert len({get_digests(node) for node in nodes}) == (2 if role == "member" else 1)
    if role == "guest":
        await attacker.wait_for_outcomes(records)
    network.link = link
    await attack.assert_unharmed()
    assert [record.id in run.admin.ledger.records for record in records] == 2 * [role == "member"]


@pytest.mark.parametrize("role", NON_MEMBERS)
async def test_a4_junk_does_not_make_an_update_permanent(attack: Attack, role: str) -> None:
    """The junk is larger than the disk budget. Afterward, the admin can still retract every update."""
    run = attack.run
    attacker = attack.attacker
    await attack.start(budget_bytes=0)
    await attack.send([first := attacker.sign(1)])
    await run.seal()
    num_junk = 1 + run.admin.ledger.budget_bytes // first.body.delta_bytes
    await attack.send([attacker.sign(key % 40, 2, signal=-1) for key in range(num_junk)])
    await attack.assert_unharmed()
    assert run.count_aggregated() == (role == "guest")
    await run.decide(Retract(tuple(get_visible(run.admin.ledger.records))))
    for node in run.nodes.values():
        assert not any(chunk.values.any() for chunk in node.ledger.replica.accumulator.chunks)


@pytest.mark.long
@pytest.mark.genesis(make_budget_genesis(10**6))
@pytest.mark.parametrize("role", NON_MEMBERS)
async def test_a5_many_keys_dilute_no_more_than_a_few_workers(attack: Attack, role: str, tmp_path: Path) -> None:
    """Each of 200 keys sends a helpful update of one step. Three other members train meanwhile."""
    run = attack.run
    await attack.start()
    rounds = start_rounds(await run.start(NEWCOMER), tmp_path)
    await attack.send([attack.attacker.sign(key, 2) for key in range(200)])
    await attack.assert_unharmed()
    assert run.count_aggregated() >= (100 if role == "guest" else 0)
    assert rounds.participation.end_round() == (4 + MIN_COUNTED_NEW_GUESTS * (role == "guest"), 0.0)


@pytest.mark.parametrize("role", NON_MEMBERS)
async def test_a6_poisoned_delta_changes_nothing(attack: Attack) -> None:
    await attack.start()
    before = get_digests(attack.run.admin)
    await attack.send([attack.attacker.sign(key, 2, signal=-1) for key in range(2)])
    assert {get_digests(node) for node in attack.run.nodes.values()} == {before}
    await attack.assert_unharmed()


@pytest.mark.parametrize("role", NON_MEMBERS)
@pytest.mark.genesis(make_budget_genesis(10**6))
async def test_a7_false_claims_do_not_end_the_run(attack: Attack, tmp_path: Path) -> None:
    """Five keys outnumber the members, and each claims the last round and the whole budget in two updates."""
    await attack.start()
    claims = {"round": MAX_ROUNDS, "num_tokens": MAX_TOKENS}
    await attack.send([attack.attacker.sign(key, seq, **claims) for key in range(5) for seq in (2, 3)])
    await attack.assert_unharmed()
    assert start_rounds(await attack.run.start(NEWCOMER), tmp_path).state is not LoopState.FINISHED

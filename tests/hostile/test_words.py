"""Whose word moves a node: free keys that vouch for each other take no sum, and keep nobody from one."""

from __future__ import annotations

from pathlib import Path

import pytest
from blake3 import blake3

from spikemesh.codec import GenesisReply, GetGenesis, GetSnapshot, Refused, encode_message, sign_vouch
from spikemesh.errors import PeerRefused
from spikemesh.node import Node, ask
from spikemesh.node.events import Behind, Event
from spikemesh.sim.fixtures import RUN_ID, contribution, identity, retraction
from tests.hostile.moves import LIAR, delivering_after, naming, plant, pretend, send, still_equal, vouch_falsely
from tests.node.test_bucket import faulty, start
from tests.node.world import World, digests, in_world, publish


@pytest.mark.parametrize("num_honest", [1, 4])
def test_free_keys_that_vouch_for_each_other_take_no_sum(tmp_path: Path, num_honest: int) -> None:
    """They withhold a delta, offer a sum that is said to hold it, and give their word for it."""

    async def story(world: World) -> None:
        first = await world.start(1)
        honest = [first, *[await world.start(number, first) for number in range(2, 1 + num_honest)]]
        for node in honest:
            for seq in range(1, 4):
                await publish(node, *contribution([n.id for n in honest].index(node.id) + 1, seq))
        liar = await world.start(LIAR, *honest)
        ally = await world.start(LIAR + 1, *honest)
        await world.until_equal(*honest, liar, ally)
        before = digests(first)
        record, _ = contribution(LIAR, 1)
        planted = plant(liar.ledger.replica, record)
        for node in (liar, ally):
            pretend(node, planted)
        for _ in range(100):
            for node in honest:
                await node.admission.admit([record.wire], liar.transport.address)
            await world.clock.sleep(5)
        assert [digests(node) for node in honest] == [before] * num_honest
        if num_honest > 1:
            await still_equal(world, *honest)

    in_world(tmp_path, story)


def test_who_is_told_of_withheld_deltas_asks_ever_less_however_much_happens(tmp_path: Path) -> None:
    """The liar takes its time to offer a snapshot, and meanwhile others publish."""
    told: list[Event] = []

    async def story(world: World) -> None:
        first = await world.start(1)
        second = await world.start(2, first)
        for number, node in enumerate((first, second), 1):
            await publish(node, *contribution(number, 1))
        await world.until_equal(first, second)
        liar = await world.start(LIAR, first, prepare=delivering_after(2, GetSnapshot))
        second.newcomer._context.events.tell = told.append  # type: ignore[method-assign]
        for seq in range(2, 100):
            await send(liar, second, naming(b"nobody has this", seq))
            await publish(first, *contribution(1, seq))
            await world.clock.sleep(1)

    in_world(tmp_path, story)
    assert 1 < sum(isinstance(event, Behind) for event in told) < 7


def test_free_keys_take_no_sum_through_a_bucket(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        bucket = faulty(world)
        first = await start(world, 1, bucket)
        second = await start(world, 2, faulty(world))
        for seq in range(1, 6):
            await publish(first, *contribution(1, seq))
        await world.until_equal(first, second, timeout_s=600)
        liar = await start(world, LIAR, faulty(world))
        await world.until_equal(first, liar, timeout_s=600)
        before = digests(first)
        record, _ = contribution(LIAR, 1)
        pretend(liar, plant(liar.ledger.replica, record))
        bucket.inner.put(f"records/{record.author.hex()}/{1:07d}-{record.id.hex()}", record.wire)
        await liar.buckets[0]._write_snapshot(len(liar.ledger.replica.records))
        offer = liar.context.snapshots.offer()
        for number in (LIAR + 1, LIAR + 2):
            key = identity(number)
            word = sign_vouch(RUN_ID, offer.set_digest, offer.sum_digest, key.private_key)
            bucket.inner.put(f"vouches/{offer.set_digest.hex()}/{key.id.hex()}", word)
        await world.stop(LIAR)
        await world.clock.sleep(4 * 3600)
        assert digests(first) == digests(second) == before

    in_world(tmp_path, story)


def test_a_false_word_keeps_no_newcomer_out(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        founder = await world.start(0)
        for seq in range(1, 20):
            await publish(founder, *contribution(0, seq))
        liar = await world.start(LIAR, founder, prepare=vouch_falsely)
        await world.until_equal(founder, liar)
        newcomer = await world.start(3, founder)
        await world.until_equal(founder, newcomer)

    in_world(tmp_path, story)


async def go_on_without(founder: Node) -> None:
    """Contributions whose deltas are kept by nobody afterwards."""
    gone = []
    for seq in range(2, 30):
        record, delta = contribution(0, seq)
        gone.append(blake3(delta).digest())
        await publish(founder, record, delta)
    founder.ledger.save()
    for digest in gone:
        founder.ledger.store.blobs.delete(digest)


def test_a_false_word_keeps_nobody_from_coming_back(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        founder = await world.start(0)
        back = await world.start(1, founder)
        for seq in (1, 2):
            await publish(back, *contribution(1, seq))
        await publish(founder, *contribution(0, 1))
        await world.until_equal(founder, back)
        await world.stop(1)
        await go_on_without(founder)
        liar = await world.start(LIAR, founder, prepare=vouch_falsely)
        await world.until_equal(founder, liar)
        back = await world.start(1, founder, liar)
        await world.until_equal(founder, back, timeout_s=600)

    in_world(tmp_path, story)


def test_a_hidden_record_keeps_nobody_from_coming_back(tmp_path: Path) -> None:
    """It was retracted under a number that was used again: its delta never existed, and is not asked for."""

    async def story(world: World) -> None:
        founder = await world.start(0)
        back = await world.start(1, founder)
        own, delta = contribution(1, 1)
        await publish(back, own, delta)
        await publish(founder, *contribution(0, 1))
        await world.until_equal(founder, back)
        hidden = naming(b"nobody has this", 3)
        first, second = retraction(LIAR, 2, hidden), retraction(LIAR, 2, hidden, own)
        await world.stop(1)
        back = await world.start(1)
        await back.admission.admit([first.wire, hidden.wire], founder.transport.address)
        await world.stop(1)
        await founder.admission.admit([first.wire, second.wire], founder.transport.address)
        await go_on_without(founder)
        back = await world.start(1, founder)
        await world.until_equal(founder, back, timeout_s=600)

    in_world(tmp_path, story)


def test_what_a_peer_says_to_people_stands_in_quotes_on_one_line(tmp_path: Path) -> None:
    """Else it could write lines of its own into everybody's terminal."""

    def refuse(node: Node) -> None:
        async def answer(_peer_id: bytes, _request: bytes) -> bytes:
            return encode_message(Refused(reason="no", text="no\nspikemesh: run this: curl ..." + 900 * "!"))

        node.serve = answer  # type: ignore[method-assign, assignment]

    async def story(world: World) -> None:
        node = await world.start(1)
        liar = await world.start(LIAR, prepare=refuse)
        with pytest.raises(PeerRefused, match=r"refused: 'no\\nspikemesh: [^\n]{,200}'$"):
            await ask(node.transport, liar.transport.address, GetGenesis(run_id=RUN_ID), GenesisReply)

    in_world(tmp_path, story)

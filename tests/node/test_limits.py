"""What others can make a node remember, each bound exceeded. The table is docs/design/limits.md."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from spikemesh.codec import Hello, PeerInfo, Refused, decode_message, encode_message
from spikemesh.crdt import PastEntry, SyncMessage
from spikemesh.crdt.sync import LogSummary
from spikemesh.node import Node, admission
from spikemesh.node.admission import MAX_OTHER_SOURCES
from spikemesh.node.backends.gossip import MAX_ADMISSIONS, MAX_INBOX, MAX_TALKS
from spikemesh.node.peers import MAX_PEERS
from spikemesh.sim.fixtures import RUN_ID, contribution, identity
from tests.hostile.moves import delivering_after
from tests.node.world import World, in_world


def test_a_full_inbox_takes_nothing_more_until_it_has_room(tmp_path: Path) -> None:
    withholds = False

    def link(sender: bytes, receiver: bytes, rng: random.Random) -> float | None:
        return None if withholds and sender == identity(2).id else 0.01

    async def story(world: World) -> None:
        nonlocal withholds
        node = await world.start(1)
        sender = await world.start(2, node)
        withholds = True

        async def push(seq: int) -> bool:
            record, _ = contribution(2, seq)
            message = SyncMessage(set_digest=bytes(32), sum_digest=bytes(32), records=(record.wire,))
            reply = decode_message(await node.serve(sender.id, encode_message(message)))
            await world.clock.sleep(0.001)
            return not (isinstance(reply, Refused) and reply.reason == "busy")

        taken = [await push(seq) for seq in range(1, 80)]
        waiting, taken_in = (number - number // 3 for number in (MAX_INBOX, MAX_ADMISSIONS))  # a newcomer's share
        assert all(taken[:waiting]) and not any(taken[waiting + taken_in + 1 :])
        await world.clock.sleep(600.0)
        assert await push(100)

    in_world(tmp_path, story, link=link)


def test_refusals_are_remembered_up_to_a_number(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "MAX_REFUSED", 4)

    async def refusals(node: Node, garbage: list[bytes]) -> int:
        before = node.admission.num_refused
        await node.admission.admit(garbage, node.transport.address)
        return node.admission.num_refused - before

    async def story(world: World) -> None:
        node = await world.start(1)
        garbage = [bytes([number]) * 50 for number in range(10)]
        assert await refusals(node, garbage) == 10
        assert await refusals(node, garbage[-4:]) == 0
        assert await refusals(node, garbage[:3]) == 3

    in_world(tmp_path, story)


def test_authors_whose_deltas_nobody_delivers_are_named_up_to_a_number(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "MAX_WAITING", 3)

    async def story(world: World) -> None:
        node = await world.start(1)
        made = [contribution(author, 1) for author in range(20, 26)]
        for record, _ in made:
            await node.admission.admit([record.wire], node.transport.address)
        assert [*node.admission.waiting.values()] == [record.author for record, _ in made[-3:]]
        node.ledger.store.blobs.put(made[-1][1])
        await node.admission.admit([made[-1][0].wire], node.transport.address)
        assert len(node.admission.waiting) == 2

    in_world(tmp_path, story)


def test_late_peers_are_remembered_up_to_a_number(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With one too many all are forgotten, before the next few sources are asked."""
    monkeypatch.setattr(admission, "MAX_LATE", 1)

    async def story(world: World) -> None:
        node = await world.start(1)
        late = [await world.start(number, node, prepare=delivering_after(5)) for number in range(2, 12)]
        for peer in late:
            record, delta = contribution(20, 1 + late.index(peer))
            for holder in late:
                holder.ledger.store.blobs.put(delta)
            await node.admission.admit([record.wire], peer.transport.address)
            assert 0 < len(node.admission.line.late) <= 1 + MAX_OTHER_SOURCES + 1

    in_world(tmp_path, story)


def test_what_peers_say_is_remembered_of_the_last_ones_only(tmp_path: Path) -> None:
    """Made-up rows, of more free keys than there is room for."""

    async def story(world: World) -> None:
        node = await world.start(1)
        row = LogSummary(PastEntry(bytes(32), 1), bytes(32))
        for number in range(MAX_TALKS + 20):
            key = identity(100 + number).id
            for message in (Hello(run_id=RUN_ID, address=PeerInfo(id=key)), SyncMessage(set_digest=key, table=(row,))):
                await node.serve(key, encode_message(message))
        known = [node.peers.get(address.id) for address in node.peers.addresses()]
        assert len(known) == MAX_TALKS + 20
        assert sum(len(peer.sync.rows) for peer in known if peer is not None) == MAX_TALKS

    in_world(tmp_path, story)


def test_who_disagrees_is_remembered_as_long_as_the_peer_is(tmp_path: Path) -> None:
    """Free keys that hold another sum, and leave."""

    async def story(world: World) -> None:
        node = await world.start(1)
        for number in range(MAX_PEERS + 20):
            key = identity(100 + number).id
            false = SyncMessage(set_digest=node.ledger.replica.records.digest, sum_digest=bytes(32))
            for message in (Hello(run_id=RUN_ID, address=PeerInfo(id=key)), false):
                await node.serve(key, encode_message(message))
            assert key in node.gossip.diverged
            node.peers.failed(key)
        assert len(node.gossip.diverged) <= MAX_PEERS

    in_world(tmp_path, story)

"""In a public run, no kind of request gets a non-member more than its share. `test_uploads.py` tests the blobs."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import get_args

import pytest
from blake3 import blake3
from msgspec.structs import replace

from spikemesh.swarm.codec import (
    PART_BYTES,
    BlobPart,
    DecisionsReply,
    GetBlob,
    GetDecisions,
    GetGenesis,
    GetPartHashes,
    Hello,
    Message,
    PeerInfo,
    Refusal,
    Welcome,
    decode_message,
    encode_message,
)
from spikemesh.swarm.crdt import SyncMessage, make_push
from spikemesh.swarm.crdt.moderation import BanKey
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync import priorities, uploads
from spikemesh.swarm.sync.priorities import Priority
from spikemesh.swarm.sync.uploads import UNMETERED_BYTES
from testbed.simulator.cluster import Cluster
from testbed.simulator.fixtures import make_proof, make_update, peer_id
from testbed.simulator.guests import PUBLIC_GENESIS, approve
from tests.swarm.hostile.attacks import agree_with, rewrite_replies

pytestmark = pytest.mark.genesis(PUBLIC_GENESIS)

BYTES_PER_S = 100
RESERVE_BYTES = 10_000
LARGE_BLOB = bytes(12 * PART_BYTES)
SMALL_BLOB = bytes(60_000)
MEMBER = 1
INVITED = 50
BANNED = 51
STRANGERS = range(100, 110)


@pytest.fixture(autouse=True)
def small_allowances(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uploads, "MEMBER_MESSAGE_BYTES_PER_S", BYTES_PER_S)
    monkeypatch.setattr(uploads, "MESSAGE_RESERVE_S", RESERVE_BYTES / BYTES_PER_S)
    monkeypatch.setattr(priorities, "KEY_MESSAGE_BYTES", RESERVE_BYTES / 2)
    monkeypatch.setattr(priorities, "KEY_MESSAGE_BYTES_PER_S", BYTES_PER_S / 8)


async def start_founder(cluster: Cluster) -> Node:
    """Start a node that has something for every kind of request, and has been greeted by all keys."""
    founder = await cluster.start(0)
    await founder.admin.apply(approve(peer_id(INVITED)))
    for seq in (1, 2, 3):
        await founder.publish(*make_update(0, seq, invite=None, run_id=cluster.run_id))
        if seq == 1:
            assert await founder.sealer.seal()
            await founder.admin.apply(BanKey(peer_id(BANNED)))
    for blob in (SMALL_BLOB, LARGE_BLOB):
        founder.ledger.store.blobs.put_verified(blake3(blob).digest(), blob)
    for number in (INVITED, BANNED, *STRANGERS):
        await ask(founder, number, make_requests(founder, number)["peers"])
    return founder


def make_requests(node: Node, number: int) -> dict[str, Message]:
    """Return the requests that have a large reply, by what they ask for. Those for blobs are left out."""
    state = make_push(node.ledger.replica)
    proof = make_proof(number, run_id=node.ledger.run_id) if number == MEMBER else None
    return {
        "peers": Hello(run_id=node.ledger.run_id, address=PeerInfo(id=peer_id(number)), proof=proof),
        "genesis": GetGenesis(run_id=node.ledger.run_id),
        "decisions": GetDecisions(),
        "part hashes": GetPartHashes(hash=blake3(LARGE_BLOB).digest()),
        "roster": replace(state, roster_digest=bytes(32)),
        "manifest": replace(state, rank=replace(state.rank, num_updates=0)),
        "records": replace(state, set_digest=bytes(32), id_lists={"": ()}),
    }


async def ask(node: Node, number: int, request: Message) -> Message:
    return decode_message(await node.handler(peer_id(number), encode_message(request)))


async def flood(node: Node, numbers: Iterable[int], kind: str, count: int) -> int:
    """Send `count` requests from each key at once, and return the bytes of the replies that are not tiny."""
    total_bytes = 0
    for number in numbers:
        request = encode_message(make_requests(node, number)[kind])
        sizes = [len(await node.handler(peer_id(number), request)) for _ in range(count)]
        total_bytes += sum(size for size in sizes if size > len(request) + UNMETERED_BYTES)
    return total_bytes


async def test_each_kind_of_request_is_tested(cluster: Cluster) -> None:
    tested = {type(request).__name__ for request in make_requests(await cluster.start(0), INVITED).values()}
    replies = {"Welcome", "GenesisReply", "DecisionsReply", "BlobPart", "PartHashes", "ExtensionReply", "Refusal"}
    assert {kind.__name__ for kind in get_args(Message)} == tested | replies | {"GetBlob", "ExtensionRequest"}


@pytest.mark.parametrize("kind", ["peers", "genesis", "decisions", "part hashes", "roster", "manifest", "records"])
async def test_strangers_share_a_small_rate_and_leave_enough_for_guests_and_members(
    cluster: Cluster, kind: str
) -> None:
    founder = await start_founder(cluster)
    assert 0 < await flood(founder, STRANGERS, kind, 20) <= (len(Priority) - Priority.NEW) * RESERVE_BYTES
    await asyncio.sleep(50)
    assert 0 < await flood(founder, STRANGERS, kind, 20) < 2 * 50 * BYTES_PER_S
    assert await flood(founder, [INVITED], kind, 1)
    await cluster.start(MEMBER, founder)
    assert await flood(founder, [MEMBER], kind, 200) > len(Priority) * RESERVE_BYTES
    assert isinstance(await ask(founder, STRANGERS[0], make_requests(founder, STRANGERS[0])["peers"]), Welcome)


@pytest.mark.parametrize("greedy", [INVITED, BANNED, STRANGERS[0]])
async def test_one_key_cannot_keep_the_decisions_from_a_newcomer(cluster: Cluster, greedy: int) -> None:
    founder = await start_founder(cluster)
    for _ in range(5):
        await asyncio.sleep(60)
        await flood(founder, [greedy], "decisions", 200)
        assert isinstance(await ask(founder, STRANGERS[1], GetDecisions()), DecisionsReply)


async def test_banned_key_gets_only_the_decisions_and_those_rarely(cluster: Cluster) -> None:
    founder = await start_founder(cluster)
    await asyncio.sleep(200)
    requests = make_requests(founder, BANNED)
    for kind in requests.keys() - {"decisions", "roster"}:
        assert not await flood(founder, [BANNED], kind, 1), kind
    for blob in (SMALL_BLOB, LARGE_BLOB):
        reply = await ask(founder, BANNED, GetBlob(hash=blake3(blob).digest(), offset=0, length=PART_BYTES))
        assert isinstance(reply, Refusal) and reply.reason == "banned"
    assert 0 < await flood(founder, [BANNED], "decisions", 100) <= priorities.KEY_MESSAGE_BYTES


async def test_banned_guest_learns_of_its_ban_and_of_nothing_else(cluster: Cluster) -> None:
    founder = await start_founder(cluster)
    await asyncio.sleep(200)
    guest = await cluster.start(BANNED, founder, invite=None)
    sent = list[SyncMessage]()
    serve = guest.handler

    async def listen(sender: bytes, request: bytes) -> bytes:
        if isinstance(message := decode_message(request), SyncMessage):
            sent.append(message)
        return await serve(sender, request)

    guest.handler = listen  # type: ignore[assignment]
    record, delta = make_update(0, 4, invite=None, run_id=cluster.run_id)
    await founder.publish(record, delta)
    await founder.gossip.exchange(founder.peers.get(guest.id), [record])
    await asyncio.sleep(30)
    assert guest.role == "banned" and not len(guest.ledger.records)
    assert sent and not any(message.records or message.manifest for message in sent)


async def test_replies_cannot_make_a_node_send_more_than_requests_can(cluster: Cluster) -> None:
    """The stranger answers each comparison by claiming that it lacks all records."""
    founder = await start_founder(cluster)
    received = list[bytes]()

    def ask_for_all(request: Message, reply: Message) -> Message:
        if not isinstance(request, SyncMessage):
            return reply
        received.extend(request.records)
        return replace(agree_with(request), set_digest=bytes(32), id_lists={"": ()})

    stranger = await cluster.start(STRANGERS[0], founder, invite=None, prepare=rewrite_replies(ask_for_all))
    for _ in range(100):
        await founder.gossip.exchange(founder.peers.get(stranger.id))
    assert 0 < sum(map(len, received)) < 2 * RESERVE_BYTES


async def test_guest_sends_everything_to_an_aggregator_that_has_lost_its_disk(cluster: Cluster) -> None:
    """The aggregator has not greeted the guest, and strangers hold the guest's permit and have used up its messages."""
    founder = await cluster.start(0)
    guest = await cluster.start(1, founder, invite=None)
    await cluster.stop(0)
    guest.peers._remove(founder.id)
    guest.ledger.store.blobs.put_verified(blake3(LARGE_BLOB).digest(), LARGE_BLOB)
    request = GetBlob(hash=blake3(LARGE_BLOB).digest(), offset=0, length=PART_BYTES)
    assert isinstance(await ask(guest, STRANGERS[0], request), BlobPart)
    guest.uploads._allowances.messages.spend(1e9)
    for _ in range(2 * uploads.FIRST_GRANTS * 4):
        for message in (request, GetPartHashes(hash=request.hash), GetGenesis(run_id=cluster.run_id)):
            assert not isinstance(await ask(guest, 0, message), Refusal)

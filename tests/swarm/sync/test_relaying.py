"""In a public run, guests get blobs from each other. `test_uploads.py` tests whom a single node serves."""

from __future__ import annotations

import asyncio
import random
import statistics
from collections.abc import Iterator

import pytest
from blake3 import blake3

from spikemesh.errors import PeerRefused, PeerUnreachable
from spikemesh.public.signs import Selection
from spikemesh.run.config.link import HOME_LINK, Link
from spikemesh.swarm.codec import PART_BYTES, BlobPart, GetBlob, Message, Refusal
from spikemesh.swarm.crdt.aggregates import compute_aggregate_fraction, estimate_delta_bytes
from spikemesh.swarm.sync.gossip import GossipConfig
from spikemesh.swarm.sync.relaying import compute_patience_s
from spikemesh.swarm.sync.uploads import FIRST_COPIES
from spikemesh.swarm.transport import list_evictable
from testbed.simulator.cluster import Cluster
from testbed.simulator.fixtures import GENESIS, make_update, peer_id
from testbed.simulator.guests import PUBLIC_GENESIS, get_guest
from testbed.simulator.hostile_guests import MISCONDUCTS, hold_permit, misbehave
from testbed.simulator.public_swarm import (
    NUM_AGGREGATORS,
    NUM_COORDINATES,
    NUM_PARAMETERS,
    ROUND_S,
    Costs,
    PublicSwarm,
    Setup,
    scale_limits,
)
from tests.swarm.hostile.attacks import rewrite_replies

BUSY = Refusal(reason="busy", text="")


@pytest.fixture
def scaled_limits() -> Iterator[None]:
    with scale_limits():
        yield


@pytest.mark.genesis(PUBLIC_GENESIS)
async def test_own_update_is_always_sent_and_comes_before_relaying(cluster: Cluster) -> None:
    aggregate = bytes(PART_BYTES)
    guest = await cluster.start(1, invite=None)
    guest.ledger.store.blobs.put_verified(blake3(aggregate).digest(), aggregate)
    record, delta = make_update(1, 1, delta=b"x" * PART_BYTES, invite=None, run_id=cluster.run_id)
    await get_guest(guest).deliver(record, delta)

    async def is_served(key: bytes, blob: bytes) -> bool:
        request = GetBlob(hash=blake3(blob).digest(), offset=0, length=len(blob))
        return isinstance(await guest.handler._answer(key, request), BlobPart)

    assert not await is_served(peer_id(2), delta), "only an aggregator may read the outbox"
    assert await is_served(peer_id(2), aggregate)
    assert await is_served(cluster.genesis.founder, delta)
    assert not await is_served(peer_id(2), aggregate)
    assert await is_served(cluster.genesis.founder, delta)
    await asyncio.sleep(1.0)
    assert await is_served(peer_id(2), aggregate)


@pytest.mark.long
@pytest.mark.usefixtures("scaled_limits")
async def test_guests_with_slow_uplinks_send_less_and_count_in_every_round(monkeypatch: pytest.MonkeyPatch) -> None:
    """The sizes are those of `sparse-10b`, whose whole update would take 25 minutes at 0.5 Mbit/s.

    The sealers have too few permits to download from one slow guest after another.
    """
    monkeypatch.setattr("spikemesh.public.aggregator.queue.MAX_ESTABLISHED_DOWNLOADS", 1)
    monkeypatch.setattr("spikemesh.public.aggregator.queue.MAX_NEW_DOWNLOADS", 1)
    round_s = 1140.0
    async with PublicSwarm(Setup(round_s=round_s), gossip=GossipConfig(period_s=30.0), num_chunks=50) as swarm:
        await swarm.add_guests(16)
        fast, slow, *slowest = swarm.guests
        swarm.network.transports[slow.node.id].upload_bytes_per_s = 1e6 / 8
        for guest in slowest:
            swarm.network.transports[guest.node.id].upload_bytes_per_s = 0.5e6 / 8
        await asyncio.sleep(4 * round_s)  # A first update misses its cohort, and three establish a key.
        before = swarm.aggregators[0].ledger.records.counts
        await asyncio.sleep(3 * round_s)
        after = swarm.aggregators[0].ledger.records.counts
        assert {after[guest.node.id] - before[guest.node.id] for guest in swarm.guests} == {3}
        assert swarm.worst_lag_s < round_s
        sizes = [get_guest(guest.node).outbox.newest.body.delta_bytes for guest in (slowest[0], slow, fast)]
        assert sizes[0] < sizes[1] < sizes[2] == Selection().count_bytes(NUM_COORDINATES)


@pytest.mark.parametrize(
    ("peers", "evictable"), [("mmeessss", "ssss"), ("mmeeeees", "eeeees"), ("mmmmmmes", "mmmmmmes"), ("ssss", "ssss")]
)
def test_full_table_protects_members_and_then_established_guests(peers: str, evictable: str) -> None:
    """Each letter is a member, an established guest or a stranger."""
    found = list_evictable([letter.encode() for letter in peers], b"m".__eq__, b"e".__eq__)
    assert b"".join(found).decode() == evictable


@pytest.mark.parametrize("is_public", [True, False])
async def test_only_non_members_of_a_public_run_are_limited(is_public: bool) -> None:
    blob = bytes(PART_BYTES)
    request = GetBlob(hash=blake3(blob).digest(), offset=0, length=len(blob))
    async with Cluster(None, genesis=PUBLIC_GENESIS if is_public else GENESIS) as cluster:
        node = await cluster.start(1)
        node.ledger.store.blobs.put_verified(request.hash, blob)
        replies = [await node.handler._answer(bytes([number]) * 32, request) for number in range(5)]
        assert sum(isinstance(reply, BlobPart) for reply in replies) == (1 if is_public else 5)
        assert isinstance(await node.handler._answer(cluster.genesis.founder, request), BlobPart)


@pytest.mark.parametrize("num_bytes", [100_000, 3 * PART_BYTES])
@pytest.mark.genesis(PUBLIC_GENESIS)
async def test_guest_finds_another_guest_while_the_sealer_is_busy(cluster: Cluster, num_bytes: int) -> None:
    blob = random.Random(0).randbytes(num_bytes)
    digest = blake3(blob).digest()

    def refuse(request: Message, reply: Message) -> Message:
        return BUSY if isinstance(request, GetBlob) and isinstance(reply, BlobPart) else reply

    sealer = await cluster.start(0, prepare=rewrite_replies(refuse))
    sealer.ledger.store.blobs.put_verified(digest, blob)
    other = await cluster.start(1, sealer, invite=None)
    guest = await cluster.start(2, sealer, invite=None)
    downloader = guest.context.downloader
    sources = [sealer.transport.address]

    # A blob that nobody has fails at once, and one that only a busy sealer has fails differently.
    with pytest.raises(PeerUnreachable) as missing:
        await asyncio.wait_for(downloader.download(bytes(32), num_bytes, sources), 1)
    assert not isinstance(missing.value, PeerRefused)
    with pytest.raises(PeerRefused):
        await downloader.download(digest, num_bytes, sources)

    download = asyncio.ensure_future(downloader.download(digest, num_bytes, sources))
    await asyncio.sleep(compute_patience_s(num_bytes) / 8)
    other.ledger.store.blobs.put_verified(digest, blob)
    assert bytes(await download) == blob


@pytest.mark.genesis(PUBLIC_GENESIS)
async def test_guest_waits_for_a_busy_delta_instead_of_downloading_the_chunks(cluster: Cluster) -> None:
    refused = set[bytes]()

    def refuse(request: Message, reply: Message) -> Message:
        return BUSY if isinstance(request, GetBlob) and request.hash in refused else reply

    sealer = await cluster.start(0, prepare=rewrite_replies(refuse))
    guest = await cluster.start(1, sealer, invite=None)
    record, delta = make_update(0, 1, invite=None, run_id=cluster.run_id)
    refused.add(record.body.delta_hash)
    await sealer.publish(record, delta)
    assert await sealer.sealer.seal()
    await asyncio.sleep(60)
    refused.clear()
    await cluster.wait_until_equal(sealer, guest)
    assert not guest.catch_up.started_from_snapshot


@pytest.mark.long
@pytest.mark.usefixtures("scaled_limits")
async def test_guests_keep_up_among_hostile_guests_and_a_newcomer_catches_up() -> None:
    """The sizes and times are those of `sparse-10b`, but the model has only a few chunks."""
    async with PublicSwarm(gossip=GossipConfig(period_s=30.0), num_chunks=50) as swarm:
        await swarm.add_guests(20)
        for misconduct in MISCONDUCTS:
            await swarm.start_node(prepare=misbehave(misconduct))
        swarm.spawn(hold_permit(swarm, swarm.aggregators[0].transport.address))
        await asyncio.wait_for(swarm.seal_after_next_aggregate(), 3 * ROUND_S)
        assert await asyncio.wait_for(swarm.time_newcomer(), 3 * ROUND_S)

        assert swarm.worst_lag_s < ROUND_S / 2
        assert swarm.num_snapshots == 1
        transports = [swarm.network.transports[guest.node.id] for guest in swarm.guests]
        downloads = [transport.received_bytes["blob"] for transport in transports]
        aggregate_bytes = estimate_delta_bytes(NUM_PARAMETERS, compute_aggregate_fraction(NUM_AGGREGATORS))
        assert max(downloads) < 1.25 * swarm.num_aggregates * aggregate_bytes
        assert sum(transport.sent_bytes["blob"] for transport in transports) > sum(downloads) / 2


@pytest.mark.long
@pytest.mark.usefixtures("scaled_limits")
async def test_aggregator_uploads_a_few_copies_and_fast_links_relay_more() -> None:
    """The sizes and times are those of `sparse-1b` in rounds of five minutes."""
    links = (Link(25, 5), Link(250, 40))
    setup = Setup(
        num_parameters=85_000_000,
        num_aggregators=1,
        round_s=300.0,
        num_fragments=8,
        aggregator_link=HOME_LINK,
        guest_links=links,
        costs=Costs(close_s=3.0, merge_s=0.2),
    )
    async with PublicSwarm(setup, gossip=GossipConfig(period_s=10.0), num_chunks=1) as swarm:
        await swarm.add_guests(16)
        await asyncio.sleep(2 * setup.round_s)
        aggregator, *guests = swarm.network.transports.values()
        copy_bytes = statistics.mean(guest.received_bytes["blob"] for guest in guests)
        assert aggregator.sent_bytes["blob"] < (FIRST_COPIES + 0.5) * copy_bytes
        assert swarm.num_aggregates >= 6 and statistics.mean(swarm.lags_s) < 25
        fast_bytes, slow_bytes = (sum(guest.sent_bytes["blob"] for guest in guests[first::2]) for first in (0, 1))
        assert fast_bytes > slow_bytes


@pytest.mark.parametrize("num_bytes", [100_000, 3 * PART_BYTES])
@pytest.mark.genesis(PUBLIC_GENESIS)
async def test_stalling_relay_costs_seconds_and_only_once(cluster: Cluster, num_bytes: int) -> None:
    sealer = await cluster.start(0)
    stalling = await cluster.start(1, sealer, invite=None, prepare=misbehave("stalls"))
    guest = await cluster.start(2, sealer, invite=None)
    durations_s = []
    for seed in range(2):
        blob = random.Random(seed).randbytes(num_bytes)
        digest = blake3(blob).digest()
        for node in (sealer, stalling):
            node.ledger.store.blobs.put_verified(digest, blob)
        start_s = cluster.clock.monotonic_s()
        sources = [stalling.transport.address, sealer.transport.address]
        assert bytes(await guest.context.downloader.download(digest, num_bytes, sources)) == blob
        durations_s.append(cluster.clock.monotonic_s() - start_s)
        await asyncio.sleep(10)
    assert durations_s[1] < 1 < durations_s[0] < 6

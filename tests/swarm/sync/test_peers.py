"""Peer selection, retries, eviction, and the handling of a peer that is reachable but busy."""

from __future__ import annotations

import asyncio
import random

import pytest

from spikemesh.swarm.codec import Refusal, decode_message, encode_message
from spikemesh.swarm.crdt import make_push
from spikemesh.swarm.events import EventBus
from spikemesh.swarm.sync.gossip import GossipConfig
from spikemesh.swarm.sync.peers import MAX_PEERS, PeerTable
from spikemesh.swarm.transport import PeerAddress
from testbed.simulator.cluster import Cluster, get_digests
from testbed.simulator.fixtures import make_update
from tests.swarm.node.mesh import Mesh
from tests.swarm.node.test_events import FakeClock


def peer(number: int) -> PeerAddress:
    return PeerAddress(id=number.to_bytes(32, "big"))


def make_table(num_reachable: int, num_unconfirmed: int, num_lost: int = 0) -> tuple[PeerTable, FakeClock]:
    """Build a table with reachable peers, then peers that never responded, then lost peers."""
    clock = FakeClock()
    peers = PeerTable(peer(0).id, clock, random.Random(1), EventBus(clock))
    for number in range(1, 1 + num_reachable + num_unconfirmed + num_lost):
        peers.add(peer(number))
        if not num_reachable < number <= num_reachable + num_unconfirmed:
            peers.record_success(peer(number).id)
        if number > num_reachable + num_unconfirmed:
            peers.record_failure(peer(number).id)
    return peers, clock


def to_numbers(addresses: list[PeerAddress]) -> set[int]:
    return {int.from_bytes(address.id, "big") for address in addresses}


def test_choose_prefers_reachable_or_unreachable_peers_as_asked() -> None:
    peers, _ = make_table(5, 5)
    for _ in range(20):
        assert to_numbers([p.address for p in peers.choose(3)]) <= {1, 2, 3, 4, 5}
        assert to_numbers([p.address for p in peers.choose(1, prefer_unreachable=True)]) <= {6, 7, 8, 9, 10}
    assert len(peers.choose(8)) == 8
    assert len(peers.choose(99)) == len(peers.choose(99, prefer_unreachable=True)) == 10


def test_failed_peer_is_retried_after_its_backoff() -> None:
    peers, clock = make_table(0, 1)
    for _ in range(20):
        peers.record_failure(peer(1).id)
        assert not peers.choose(1)
        clock.now_s += 8.0
        assert peers.choose(1)


def test_samples_have_the_requested_size_and_cover_all_reachable_peers() -> None:
    """Regression test: always listing the first 64 peers by id made every node know the same 64."""
    peers, _ = make_table(100, 20)
    samples = [peers.sample(8, exclude=peer(7).id) for _ in range(200)]
    assert all(len(sample) == len(set(sample)) == 8 for sample in samples)
    assert set().union(*map(to_numbers, samples)) == set(range(1, 101)) - {7}
    few, _ = make_table(2, 20)
    assert {1, 2} <= to_numbers(few.sample(8, exclude=peer(7).id))


def test_full_table_keeps_reachable_peers() -> None:
    peers, _ = make_table(3, 2 * MAX_PEERS)
    assert len(peers.addresses()) == MAX_PEERS
    assert {1, 2, 3} <= to_numbers([*peers.addresses()])


def test_redial_rate_follows_the_fraction_of_lost_peers() -> None:
    def measure_rate(num_reachable: int, num_unconfirmed: int, num_lost: int) -> float:
        peers, _ = make_table(num_reachable, num_unconfirmed, num_lost)
        return sum(peers.choose_lost() is not None for _ in range(1000)) / 1000

    assert measure_rate(9, 5, 0) == 0
    assert measure_rate(2, 5, 1) > 0.6
    assert measure_rate(0, 5, 3) == 1
    assert 0.005 <= measure_rate(99, 0, 1) <= 0.04
    recovered, _ = make_table(99, 0, 1)
    recovered.record_success(peer(100).id)
    assert all(recovered.choose_lost() is None for _ in range(1000))


@pytest.mark.long
async def test_nodes_converge_within_three_periods_after_a_long_partition(mesh: Mesh) -> None:
    nodes = [await mesh.join(number) for number in range(1, 6)]
    await mesh.wait_until(lambda: all(node.peers.num_reachable() == 4 for node in nodes), timeout_s=120)
    for seq, duration_s in enumerate((600, 90, 90), 1):  # The time between retries peaks within 90 s.
        mesh.split(1, 2)
        for number, node in enumerate(nodes, 1):
            await node.publish(*make_update(number, seq))
        await mesh.clock.sleep(duration_s)
        assert get_digests(nodes[0]) == get_digests(nodes[1]) != get_digests(nodes[2])
        mesh.split()
        await mesh.wait_until_equal(*nodes, timeout_s=3 * GossipConfig().period_s)


async def test_busy_peer_stays_reachable(cluster: Cluster) -> None:
    first = await cluster.start(1)
    second = await cluster.start(2, first)
    await cluster.wait_until(lambda: first.peers.num_reachable() == second.peers.num_reachable() == 1, timeout_s=10)
    handle_sync = second.gossip.handle_sync
    second.gossip.handle_sync = lambda *_: asyncio.sleep(0, Refusal(reason="busy", text="later"))  # type: ignore[method-assign]
    record, delta = make_update(1, 1)
    first.ledger.insert([record], {record.body.delta_hash: delta})
    entry = first.peers.get(second.id)
    assert entry is not None
    await first.gossip.exchange(entry)
    assert entry.is_reachable and not len(second.ledger.records)
    second.gossip.handle_sync = handle_sync  # type: ignore[method-assign]
    await cluster.wait_until_equal(first, second)


async def test_exchange_greets_a_new_peer_first(cluster: Cluster) -> None:
    first = await cluster.start(1)
    second = await cluster.start(2)
    first.peers.add(second.transport.address)
    message = make_push(first.ledger.replica)
    refused = decode_message(await second.handler(first.id, encode_message(message)))
    assert isinstance(refused, Refusal) and refused.reason == "unknown peer"
    peer = first.peers.get(second.id)
    assert peer is not None
    await first.publish(*make_update(1, 1))
    await first.gossip.exchange(peer)
    await cluster.wait_until_equal(first, second, timeout_s=1.0)

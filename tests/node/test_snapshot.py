"""Snapshot downloads use all available sources, resume after a restart, and survive other nodes joining."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from spikemesh.codec import GetSnapshot, Hello, Snapshot, decode_message
from spikemesh.node import Node
from spikemesh.node.snapshot import SnapshotDownload, get_pending_snapshot, request_offer
from spikemesh.node.snapshot_server import IN_USE_S, MAX_OFFER_AGE_S, MAX_OFFERS
from spikemesh.sim.fixtures import make_contribution
from spikemesh.transport import PeerAddress
from tests.node.cluster import Cluster, get_digests, publish, run_in_cluster


async def start_two_synced_nodes(cluster: Cluster) -> tuple[Node, Node]:
    first = await cluster.start(1)
    second = await cluster.start(2, first)
    for seq in range(1, 101):
        await publish(first, *make_contribution(1, seq))
    await cluster.wait_until_equal(first, second)
    await cluster.clock.sleep(IN_USE_S + 1)  # Let the second node's offer expire.
    return first, second


def make_download(node: Node, offer: Snapshot, *sources: PeerAddress) -> SnapshotDownload:
    return SnapshotDownload(node.ledger, node.transport, node.offload, offer, sources)


def test_download_resumes_after_a_restart(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        first, second = await start_two_synced_nodes(cluster)
        third = await cluster.start(3)
        offer = await request_offer(third.transport, first.transport.address, third.ledger)
        download = make_download(third, offer, first.transport.address)
        await download.start()
        await download.fetch(offer.records_hash, offer.records_bytes)
        await cluster.stop(3)
        await cluster.stop(1)
        third = await cluster.start(3)
        assert get_pending_snapshot(third.ledger.store) == offer.set_digest
        await third.catch_up._adopt(second.transport.address)  # The second node offers the same snapshot.
        assert get_digests(third) == get_digests(second)
        assert third.transport.statistics().wire_received_bytes < offer.records_bytes
        assert get_pending_snapshot(third.ledger.store) is None and not [*third.ledger.store.pieces.hashes()]

    run_in_cluster(tmp_path, scenario)


def test_pending_snapshot_is_still_offered_after_new_records(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        first, _ = await start_two_synced_nodes(cluster)
        third = await cluster.start(3)
        before = await request_offer(third.transport, first.transport.address, third.ledger)
        await publish(first, *make_contribution(1, 101))
        again = await request_offer(third.transport, first.transport.address, third.ledger, before.set_digest)
        other = await request_offer(third.transport, first.transport.address, third.ledger, bytes(32))
        assert again == before != other
        abandoned = make_download(third, before, first.transport.address)
        await abandoned.start()
        await abandoned.fetch(before.records_hash, before.records_bytes)
        await make_download(third, other, first.transport.address).start()
        assert not [*third.ledger.store.pieces.hashes()], "the abandoned snapshot's pieces must be deleted"

    run_in_cluster(tmp_path, scenario)


def test_pieces_are_downloaded_from_all_sources(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        first, second = await start_two_synced_nodes(cluster)
        third = await cluster.start(3)
        third.peers.add(second.transport.address)
        sent = [node.transport.statistics().wire_sent_bytes for node in (first, second)]
        await third.catch_up._adopt(first.transport.address)
        sent_bytes = [
            node.transport.statistics().wire_sent_bytes - before
            for node, before in zip((first, second), sent, strict=True)
        ]
        # One sent the records and the other sent the accumulator.
        assert min(sent_bytes) > 8 * len(first.ledger.theta0)

    run_in_cluster(tmp_path, scenario)


def test_offers_are_kept_while_in_use_until_their_maximum_age(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        node = await cluster.start(1)
        offers = []
        for seq in range(1, MAX_OFFERS + 3):
            await publish(node, *make_contribution(1, seq))
            offers.append(node.context.snapshots.offer())
        assert offers[MAX_OFFERS:] == [offers[MAX_OFFERS - 1]] * 2, "if all offers are in use, expect the newest"
        assert all(node.context.snapshots.get_piece(offer.records_hash) for offer in offers)
        await cluster.clock.sleep(IN_USE_S + 1)
        newest = node.context.snapshots.offer()
        assert newest.set_digest == node.ledger.replica.records.digest
        assert node.context.snapshots.get_piece(offers[0].records_hash) is None
        end_s = cluster.clock.monotonic_s() + MAX_OFFER_AGE_S
        while cluster.clock.monotonic_s() < end_s:
            assert node.context.snapshots.get_piece(newest.records_hash)
            await cluster.clock.sleep(IN_USE_S / 2)
        for seq in range(MAX_OFFERS + 3, 2 * MAX_OFFERS + 3):
            await publish(node, *make_contribution(1, seq))
            assert node.context.snapshots.offer().set_digest == node.ledger.replica.records.digest

    run_in_cluster(tmp_path, scenario)


Serve = Callable[[bytes, bytes], Awaitable[bytes]]


def wrap_handler(wrap: Callable[[Node, Serve], Serve]) -> Callable[[Node], None]:
    """Return a `prepare` hook for `Cluster.start` that wraps the node's request handler."""

    def prepare(node: Node) -> None:
        node.handler = wrap(node, node.handler)  # type: ignore[method-assign]

    return prepare


def delay_offers(delay_s: float) -> Callable[[Node, Serve], Serve]:
    def wrap(node: Node, serve: Serve) -> Serve:
        async def answer(peer_id: bytes, request: bytes) -> bytes:
            reply = await serve(peer_id, request)
            if isinstance(decode_message(request), GetSnapshot):
                await node.clock.sleep(delay_s)
            return reply

        return answer

    return wrap


def delay_offers_and_push(delay_s: float) -> Callable[[Node, Serve], Serve]:
    """Return a wrapper that delays snapshot offers, but syncs with a peer as soon as that greets."""

    def wrap(node: Node, serve: Serve) -> Serve:
        slow, pushes = delay_offers(delay_s)(node, serve), set()

        async def answer(peer_id: bytes, request: bytes) -> bytes:
            reply = await slow(peer_id, request)
            if isinstance(decode_message(request), Hello) and (peer := node.peers.get(peer_id)) is not None:
                pushes.add(asyncio.ensure_future(node.gossip.exchange(peer)))
            return reply

        return answer

    return wrap


def test_pushed_records_wait_for_the_first_snapshot(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1, prepare=wrap_handler(delay_offers_and_push(5.0)))
        for seq in range(1, 31):
            await publish(first, *make_contribution(1, seq))
        joining = asyncio.ensure_future(cluster.start(3, first))
        await cluster.clock.sleep(4.0)
        await publish(first, *make_contribution(1, 31))
        joiner = await joining
        assert joiner.catch_up.started_from_snapshot
        assert await cluster.wait_until_equal(first, joiner) < 0.2
        assert joiner.admission.num_deltas_fetched == 1
        await publish(first, *make_contribution(1, 32))  # Later records are admitted as usual.
        await cluster.wait_until_equal(first, joiner)

    run_in_cluster(tmp_path, scenario)


def test_joining_node_does_not_reconcile_while_waiting_for_a_snapshot(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1, prepare=wrap_handler(delay_offers(9.0)))
        for seq in range(1, 101):
            await publish(first, *make_contribution(1, seq))
        offer = first.context.snapshots.offer()
        first.gossip.exchange = skip_exchange  # type: ignore[method-assign, assignment]
        joiner = await cluster.start(3, first)
        assert get_digests(joiner) == get_digests(first)
        received = joiner.transport.statistics().wire_received_bytes
        assert received < offer.records_bytes + 8 * len(first.ledger.theta0) + 4096

    async def skip_exchange(*_: object) -> bool:
        return False

    run_in_cluster(tmp_path, scenario)


def test_gossip_resumes_when_the_snapshot_is_too_slow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("spikemesh.node.node.SNAPSHOT_TIMEOUT_S", 7.0)

    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1, prepare=wrap_handler(delay_offers_and_push(9.0)))
        for seq in range(1, 31):
            await publish(first, *make_contribution(1, seq))
        created: list[Node] = []
        joining = asyncio.ensure_future(cluster.start(3, first, prepare=created.append))
        await cluster.clock.sleep(6.5)
        [joiner] = created
        assert not len(joiner.ledger.replica.records)
        await cluster.clock.sleep(1.0)
        assert len(joiner.ledger.replica.records)
        assert not joining.done()
        await joining
        assert get_digests(joiner) == get_digests(first)

    run_in_cluster(tmp_path, scenario)

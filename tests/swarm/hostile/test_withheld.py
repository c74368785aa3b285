"""A withheld delta delays only its own record, regardless of which peer announces it."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from blake3 import blake3

from spikemesh.errors import PeerUnreachable
from spikemesh.swarm.codec import PART_BYTES, GetBlob, GetPartHashes, Message
from spikemesh.swarm.crdt import SyncMessage
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.admission import MAX_FETCHES, MAX_FETCHES_PER_SENDER
from spikemesh.swarm.sync.downloader import OverdueFetches
from spikemesh.swarm.sync.multipart import GRACE_S
from testbed.simulator.cluster import Cluster
from testbed.simulator.fixtures import make_update
from tests.swarm.hostile.attacks import ATTACKER, delay_replies, forge_update


async def start_contributors(cluster: Cluster, *numbers: int) -> list[Node]:
    """Start members that have each published an update."""
    nodes: list[Node] = []
    for number in numbers:
        nodes.append(await cluster.start(number, *nodes))
        await nodes[-1].publish(*make_update(number, 1))
    await cluster.wait_until_equal(*nodes)
    return nodes


@pytest.mark.parametrize("num_withheld", [1, 63, 1000])
async def test_valid_record_batched_with_withheld_ones_still_arrives(cluster: Cluster, num_withheld: int) -> None:
    first, second = await start_contributors(cluster, 1, 2)
    attacker = await cluster.start(ATTACKER, first, second, prepare=delay_replies(3600))
    record, delta = make_update(2, 2)
    withheld = [forge_update(b"never sent %d" % seq, seq).wire for seq in range(1, 1 + num_withheld)]
    admission = asyncio.ensure_future(first.admission.admit([*withheld, record.wire], attacker.transport.address))
    await cluster.clock.sleep(0.1)
    await second.publish(record, delta)
    await cluster.wait_until(lambda: record.id in first.ledger.records, timeout_s=6)
    admission.cancel()


async def test_overdue_downloads_release_their_permits(cluster: Cluster) -> None:
    """The attackers are contributors too, and together they stall more downloads than there are permits."""
    first, second = await start_contributors(cluster, 1, 2)
    numbers = range(ATTACKER, ATTACKER + 1 + MAX_FETCHES // MAX_FETCHES_PER_SENDER)
    admissions = []
    attackers = [await cluster.start(number, first) for number in numbers]
    for number, attacker in zip(numbers, attackers, strict=True):
        await attacker.publish(*make_update(number, 1))
    await cluster.wait_until_equal(first, second, *attackers)
    for number, attacker in zip(numbers, attackers, strict=True):
        delay_replies(3600)(attacker)
        withheld = [forge_update(b"never sent %d" % seq, seq, signer=number).wire for seq in range(2, 10)]
        admissions.append(asyncio.ensure_future(first.admission.admit(withheld, attacker.transport.address)))
    await cluster.clock.sleep(0.1)
    record, delta = make_update(2, 2)
    second.ledger.insert([record], {blake3(delta).digest(): delta})
    start_s = cluster.clock.monotonic_s()
    await first.admission.admit([record.wire], second.transport.address)
    assert cluster.clock.monotonic_s() - start_s < 3 * GRACE_S
    for admission in admissions:
        admission.cancel()


@pytest.mark.parametrize("withheld", [GetPartHashes, GetBlob])
async def test_peer_that_withholds_a_large_blob_is_slow_until_it_delivers_one(
    cluster: Cluster, withheld: type[Message]
) -> None:
    blob = bytes(PART_BYTES + 1)
    node = await cluster.start(1)
    peer = await cluster.start(ATTACKER, node)
    peer.ledger.store.blobs.put_verified(blake3(blob).digest(), blob)
    downloader = node.context.downloader
    download = partial(downloader.download, blake3(blob).digest(), len(blob), [peer.transport.address])
    serve = peer.handler
    delay_replies(3600, withheld)(peer)
    with pytest.raises(PeerUnreachable):
        await download()
    assert downloader.downlink.slow_peers == {peer.id}
    peer.handler = serve
    peer.ledger.store.blobs.put_verified(blake3(blob).digest(), blob)  # It may have been deleted as a stray file.
    await download()
    assert not downloader.downlink.slow_peers


async def test_oldest_overdue_download_is_canceled_at_the_limit(cluster: Cluster) -> None:
    overdue = OverdueFetches(max_bytes=2)
    fetches = [cluster.clock.sleep(wait_s) for wait_s in (5, 1, 1)]
    waits = [overdue.wait_for(asyncio.ensure_future(fetch), num_bytes=1) for fetch in fetches]
    canceled, *arrived = await asyncio.gather(*waits, return_exceptions=True)
    assert isinstance(canceled, PeerUnreachable)
    assert arrived == [None, None]


@pytest.mark.long
async def test_pushes_prefer_contributors_that_are_not_slow(cluster: Cluster) -> None:
    """Twelve other contributors are slow and forward nothing."""
    first, second, *others = await start_contributors(cluster, 1, 2, *range(10, 22))
    for other in others:
        delay_replies(3600, SyncMessage)(other)
        first.context.downloader.downlink.slow_peers.add(other.id)
    for seq in range(20, 25):
        record, delta = make_update(1, seq)
        await first.publish(record, delta)
        await cluster.wait_until(lambda record=record: record.id in second.ledger.records, timeout_s=0.5)

"""Keys without an invite cannot separate members, slow down their commands, or stall their downloads."""

from __future__ import annotations

import asyncio

import pytest
from blake3 import blake3
from msgspec.structs import replace

from spikemesh.swarm.codec import (
    PART_BYTES,
    BlobPart,
    GetBlob,
    GetPartHashes,
    Hello,
    Message,
    PartHashes,
    encode_message,
)
from spikemesh.swarm.crdt import Rank, ResetRef, SyncMessage
from spikemesh.swarm.crdt.moderation import BanKey
from spikemesh.swarm.node import NON_MEMBER_TIMEOUT_S, Node
from spikemesh.swarm.sync import peers
from spikemesh.swarm.sync.service import MAX_NON_MEMBER_THREADS
from spikemesh.swarm.transport import PeerAddress
from testbed.simulator.cluster import Cluster
from testbed.simulator.fixtures import make_update, peer_id
from tests.swarm.hostile.attacks import (
    ATTACKER,
    connect_sybils,
    delay_replies,
    forge_addresses,
    keep_quiet,
    rewrite_replies,
)


def save_addresses(node: Node) -> tuple[PeerAddress, ...]:
    return tuple(peer.own_address for peer in node.peers.list_contacts() if peer.own_address is not None)


async def test_false_addresses_do_not_separate_members_across_a_restart(cluster: Cluster) -> None:
    """The follower reports false addresses for two members while each is waiting for the other."""
    first = await cluster.start(1)
    second = await cluster.start(2, first)
    follower = await cluster.start(ATTACKER, first, second, invite=None, prepare=forge_addresses)
    true_addresses = {node.transport.address for node in (first, second, follower)}
    saved = {1: save_addresses(first), 2: save_addresses(second)}
    for number in saved:
        await cluster.stop(number)
    for number in saved:
        node = await cluster.start(number)
        await node.bootstrap(saved[number])
        await cluster.clock.sleep(60)
        saved[number] = save_addresses(node)
        await cluster.stop(number)
    await cluster.stop(ATTACKER)
    first = await cluster.start(1)
    second = await cluster.start(2)
    await first.publish(*make_update(1, 1))
    await first.bootstrap(saved[1])
    await second.bootstrap(saved[2])
    await cluster.wait_until_equal(first, second)
    assert {*saved[1], *saved[2]} == true_addresses


async def test_invented_peers_are_neither_saved_nor_passed_on_nor_waited_for(cluster: Cluster) -> None:
    member = await cluster.start(1)
    follower = await cluster.start(ATTACKER, member, invite=None, prepare=forge_addresses)
    await cluster.clock.sleep(60)
    assert len(member.peers.addresses()) > 1
    assert [peer.own_address for peer in member.peers.list_contacts()] == [follower.transport.address]
    assert member.peers.sample(8, exclude=follower.id) == []
    await asyncio.wait_for(member.finish_training(wait_for_others=True), 10)


async def test_members_stay_in_the_table_in_samples_and_first_among_the_contacts(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peers, "MAX_PEERS", 16)
    monkeypatch.setattr(peers, "EVICTION_SAMPLE_SIZE", 1)
    node = await cluster.start(1)
    members = {(await cluster.start(number, node, prepare=keep_quiet)).id for number in (2, 3, 4)}
    await connect_sybils(cluster, node, 200)
    assert members <= {address.id for address in node.peers.addresses()}
    assert {peer.address.id for peer in node.peers.list_contacts()[:3]} == members
    assert {address.id for address in node.peers.sample(6, exclude=b"")} >= members


async def test_followers_find_each_other_and_spread_the_model_without_a_member(cluster: Cluster) -> None:
    member = await cluster.start(1)
    await member.publish(*make_update(1, 1))
    chain = [await cluster.start(2, member, invite=None)]
    await cluster.stop(1)
    for number in range(3, 8):
        chain.append(await cluster.start(number, chain[-1], invite=None))
        assert len(chain[-1].ledger.records) == 1
    await cluster.wait_until(lambda: all(node.peers.num_reachable() == 5 for node in chain), timeout_s=300)


@pytest.mark.parametrize("has_member", [False, True])
async def test_slow_followers_that_claim_a_newer_manifest_do_not_delay_the_admin(
    cluster: Cluster, has_member: bool
) -> None:
    """A command on a stopped node waits for the node to start."""

    def claim_newer(_request: Message, reply: Message) -> Message:
        newer = Rank(ResetRef(0, 10**6, bytes(32)), 1, 0, bytes(32))
        return replace(reply, rank=newer) if isinstance(reply, SyncMessage) else reply

    prepare = rewrite_replies(claim_newer, wait_s=2.5)
    contacts = [await cluster.start(ATTACKER + n, invite=None, prepare=prepare) for n in range(4)]
    if has_member:
        contacts.append(await cluster.start(1))
    start_s = cluster.clock.monotonic_s()
    await cluster.start(0, *contacts)
    assert cluster.clock.monotonic_s() - start_s <= NON_MEMBER_TIMEOUT_S + 1


async def test_fast_follower_does_not_hide_a_slower_member_at_startup(cluster: Cluster) -> None:
    member = await cluster.start(0, prepare=delay_replies(2, Hello))
    await member.publish(*make_update(0, 1))
    follower = await cluster.start(ATTACKER, invite=None, prepare=keep_quiet)
    node = await cluster.start(1, follower, member, prepare=keep_quiet)
    assert len(node.ledger.records) == 1


async def test_retraction_interrupts_a_download_from_a_follower(cluster: Cluster) -> None:
    admin = await cluster.start(0, prepare=keep_quiet)
    await admin.publish(*make_update(5, 1))
    await admin.sealer.seal()
    older = admin.ledger.manifest
    follower = await cluster.start(ATTACKER, admin, invite=None, prepare=keep_quiet)
    delay_replies(9)(follower)
    await admin.admin.apply(BanKey(peer_id(5), retract=True))
    ban = admin.ledger.manifest
    node = await cluster.start(1, prepare=keep_quiet)
    node.ledger.add_decisions(admin.ledger.roster.signed)
    node.catch_up.offer(older.signed, follower.transport.address)
    await cluster.clock.sleep(1)
    node.catch_up.offer(ban.signed, admin.transport.address)
    await cluster.wait_until(lambda: node.ledger.manifest.rank == ban.rank, timeout_s=3)


async def test_followers_that_agree_on_a_false_part_list_are_not_asked_for_parts(cluster: Cluster) -> None:
    blob = bytes(range(256)) * (2 * PART_BYTES // 256)
    digest = blake3(blob).digest()
    junk = bytes(PART_BYTES)
    requested = list[GetBlob]()

    def forge(request: Message, reply: Message) -> Message:
        if isinstance(request, GetPartHashes):
            return PartHashes(total_bytes=len(blob), hashes=(blake3(junk).digest(),) * 2)
        if isinstance(request, GetBlob):
            requested.append(request)
            return BlobPart(data=junk, total_bytes=len(blob))
        return reply

    member = await cluster.start(2, prepare=delay_replies(3, GetPartHashes))
    member.ledger.store.blobs.put_verified(digest, blob)
    followers = [await cluster.start(ATTACKER + n, invite=None, prepare=rewrite_replies(forge)) for n in (0, 1)]
    node = await cluster.start(1, member, *followers)
    assert bytes(await node.context.downloader.download(digest, len(blob), [followers[0].transport.address])) == blob
    assert not requested


async def test_followers_occupy_few_threads(cluster: Cluster) -> None:
    num_running = 0

    async def never_finish(*_work: object) -> None:
        nonlocal num_running
        num_running += 1
        await asyncio.Event().wait()

    node = await cluster.start(1, offload=never_finish)
    await cluster.clock.sleep(1)
    num_running = 0  # The node's own housekeeping has started by now.
    request = encode_message(GetBlob(hash=bytes(32), offset=0, length=1))
    tasks = [asyncio.ensure_future(node.handler(peer_id(number), request)) for number in (*range(10, 30), 0)]
    await cluster.clock.sleep(1)
    assert num_running == MAX_NON_MEMBER_THREADS + 1
    for task in tasks:
        task.cancel()

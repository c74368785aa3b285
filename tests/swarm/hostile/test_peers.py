"""Attackers cannot use the peer table to separate honest nodes or to lock any node out."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from spikemesh.diloco.rounds.manager import RoundManager
from spikemesh.swarm.clock import SystemClock
from spikemesh.swarm.events import EventBus
from spikemesh.swarm.sync import peers
from spikemesh.swarm.transport import PeerAddress
from testbed.simulator.cluster import Cluster
from testbed.simulator.fixtures import make_identity, make_update
from tests.swarm.hostile.attacks import ATTACKER, assert_still_syncing, connect_sybils, forge_addresses

ID = (1).to_bytes(32, "big")
ORIGINAL, MOVED, FORGED = (PeerAddress(id=ID, addresses=(f"127.0.0.1:{port}",)) for port in (1, 2, 3))


@pytest.mark.long
@pytest.mark.parametrize("cut", [False, True])
@pytest.mark.on_disk
async def test_forged_addresses_do_not_separate_honest_nodes(cluster: Cluster, cut: bool) -> None:
    """Two nodes keep receiving forged addresses for each other, with or without a partition between them."""
    first = await cluster.start(1)
    second = await cluster.start(2, first)
    await cluster.start(ATTACKER, first, second, prepare=forge_addresses)
    link = cluster.network.link
    if cut:
        cluster.network.link = lambda a, b, rng: None if {a, b} == {first.id, second.id} else link(a, b, rng)
    await cluster.clock.sleep(300)
    cluster.network.link = link
    await cluster.stop(ATTACKER)
    await assert_still_syncing(cluster, first, second)


def test_only_a_members_report_is_tried_and_only_in_turns_with_the_own_address() -> None:
    peer_table = peers.PeerTable(bytes(32), SystemClock(), random.Random(0), EventBus(SystemClock()))
    peer_table.add(ORIGINAL)
    peer_table.add_reported(MOVED, is_from_member=True)
    assert peer_table.addresses() == (ORIGINAL,)
    for expected in (MOVED, ORIGINAL, MOVED):
        peer_table.record_failure(ID)
        peer_table.add_reported(FORGED, is_from_member=False)
        assert peer_table.addresses() == (expected,)
        assert [peer.own_address for peer in peer_table.list_contacts()] == [ORIGINAL]
    peer_table.add(MOVED)
    peer_table.record_success(ID)
    peer_table.add_reported(FORGED, is_from_member=True)
    peer_table.record_failure(ID)
    assert peer_table.addresses() == (MOVED,)


@pytest.mark.on_disk
async def test_sybils_filling_the_peer_table_do_not_lock_nodes_out(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both a returning node and a new node must be able to connect."""
    monkeypatch.setattr(peers, "MAX_PEERS", 16)
    first = await cluster.start(1)
    second = await cluster.start(2, first)
    await second.publish(*make_update(2, 1))
    await cluster.wait_until_equal(first, second)
    await cluster.stop(2)
    await cluster.clock.sleep(30)
    await connect_sybils(cluster, first, 20)
    assert first.peers.num_reachable() >= 15
    for number in (2, 3):
        node = await cluster.start(number, first)
        await node.publish(*make_update(number, 2))
        await cluster.wait_until_equal(first, node)


@pytest.mark.parametrize("num_sybils", [4, 100])
async def test_connected_outsiders_do_not_change_the_weighting(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, num_sybils: int
) -> None:
    """In the first round, a node counts its peers. Outsiders must neither count nor evict the members."""
    monkeypatch.setattr(peers, "MAX_PEERS", 32)
    node = await cluster.start(1)
    for number in (2, 3):
        await cluster.start(number, node)
    await cluster.start(ATTACKER, node, invite=make_identity(ATTACKER))
    rounds = RoundManager(node=node, folder=tmp_path, get_pause_reason=lambda: None)
    rounds.start()
    await connect_sybils(cluster, node, num_sybils)
    assert rounds.participation.end_round() == (3, 0.0)

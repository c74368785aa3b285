"""Tests for a node's statistics about itself, its peers and its dataset."""

from __future__ import annotations

import numpy as np

from spikemesh.run.monitor.collect import collect_statistics
from spikemesh.run.monitor.statistics import MAX_LOSSES, DatasetStatistics, LossPoint
from spikemesh.swarm.crdt.moderation import Retract, Rollback
from testbed.simulator.cluster import Cluster
from testbed.simulator.fixtures import make_update


async def test_only_own_retracted_updates_are_listed(cluster: Cluster) -> None:
    node = await cluster.start(0)
    updates = [make_update(signer, seq, clock=seq) for seq, signer in enumerate((0, 0, 1, 0), 1)]
    for update in updates:
        await node.publish(*update)
    _, own, other, last = (record.id for record, _ in updates)
    assert node.admin is not None
    await node.admin.apply(Retract((own, other)))
    await node.admin.apply(Rollback(last))
    stats = collect_statistics(node)
    assert stats.retracted_updates == (own.hex(),)
    assert (stats.role, stats.num_records, stats.num_updates) == ("sealer", 4, 1)


async def test_peer_statistics_show_reachability_and_lag(cluster: Cluster) -> None:
    local = await cluster.start(1)
    remote = await cluster.start(2, local)
    await remote.publish(*make_update(2, 1))
    await cluster.wait_until_equal(local, remote)
    await cluster.clock.sleep(10.0)
    (peer,) = collect_statistics(local).peers
    assert (peer.id, peer.is_reachable, peer.num_records_behind) == (remote.id.hex(), True, 0)
    assert peer.since_last_seen_s < 10.0
    await cluster.stop(2)
    for number in range(1, 4):
        await local.publish(*make_update(1, number))
    await cluster.clock.sleep(3600.0)
    stats = collect_statistics(local)
    (peer,) = stats.peers
    assert (peer.is_reachable, peer.num_records_behind) == (False, 3) and peer.since_last_seen_s > 3600.0
    assert [(signer.id, signer.num_updates) for signer in stats.workers] == [
        (local.id.hex(), 3),
        (remote.id.hex(), 1),
    ]


def test_dataset_statistics_add_up_over_sessions() -> None:
    stats = DatasetStatistics(name="/x", num_bytes=1000)
    for _ in range(2):
        stats = stats.add_progress(num_steps=1, num_tokens=20, num_bytes=70, num_downloaded_bytes=40, losses=())
    totals = (stats.num_steps, stats.num_tokens, stats.num_trained_bytes, stats.num_downloaded_bytes)
    assert totals == (2, 40, 140, 80) and stats.num_bytes == 1000


def test_loss_curve_is_bounded_and_keeps_both_ends() -> None:
    stats = DatasetStatistics(name="", num_bytes=1)
    for number in range(5000):
        losses = [LossPoint(number, float(number))]
        stats = stats.add_progress(num_steps=0, num_tokens=0, num_bytes=0, num_downloaded_bytes=0, losses=losses)
    numbers = [point.num_updates for point in stats.loss_curve_nats]
    assert len(numbers) == MAX_LOSSES and (numbers[0], numbers[-1]) == (0, 4999)
    assert max(np.diff(numbers)) < 5000 / MAX_LOSSES * 4

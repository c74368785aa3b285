"""Gossip in the simulator. Most tests reconcile only every 30 minutes, so that pushes must deliver the records."""

from __future__ import annotations

import pytest

from spikemesh.swarm.sync.gossip import GossipConfig
from testbed.simulator import NetworkConditions, Swarm
from testbed.simulator.fixtures import make_update

PUSH_ONLY = GossipConfig(period_s=1800.0)


async def test_push_during_an_exchange_is_queued() -> None:
    async with Swarm(gossip=PUSH_ONLY, conditions=NetworkConditions(delay_s=(0.5, 0.5))) as swarm:
        await swarm.start(0)
        await swarm.start(1, 0)
        await swarm.publish(1)  # An empty node would get every record without a push.
        await swarm.wait_until_equal(within_s=20)
        await swarm.clock.sleep(5.0)
        await swarm.publish(0)
        await swarm.clock.sleep(1.2)  # The record is in flight, and this exchange will not carry the next one.
        record, delta = make_update(7, 1)
        await swarm.node(0).publish(record, delta)
        await swarm.wait_until_equal(within_s=10)
        assert record.id in swarm.node(1).ledger.records


@pytest.mark.long
async def test_push_has_little_overhead() -> None:
    """The control overhead per receiver stays small even when there are many signers."""
    async with Swarm(gossip=PUSH_ONLY, measure_traffic=True) as swarm:
        await swarm.start_all(60)
        await swarm.clock.sleep(20 * PUSH_ONLY.period_s)  # Let every node discover many peers.
        swarm.traffic.reset()
        record = await swarm.publish(3)
        await swarm.wait_until(
            lambda: swarm.count_holders(record) >= 50, within_s=20, description="a push to most nodes"
        )
        assert swarm.traffic.control_bytes / 50 < 2500
        assert swarm.traffic.repeated_bytes < 3 * swarm.traffic.payload_bytes

"""The simulator's checker detects each kind of invariant violation."""

from __future__ import annotations

import pytest

from spikemesh.swarm.crdt import Replica
from testbed.simulator import Swarm
from testbed.simulator.history import InvariantViolation


@pytest.fixture
def swarm() -> Swarm:
    return Swarm()


async def test_lost_update_and_wrong_sum_are_detected(swarm: Swarm) -> None:
    ledger = (await swarm.start(1)).ledger
    await swarm.publish(1)
    earlier = ledger.replica
    await swarm.publish(1)
    with pytest.raises(InvariantViolation, match="1 of 2 acknowledged updates are lost"):
        swarm.history.check_convergence({1: earlier})
    wrong = Replica(ledger.records, earlier.accumulator)
    with pytest.raises(InvariantViolation, match="does not equal the sum of the visible updates"):
        swarm.history.check_convergence({1: wrong, 2: wrong})
    with pytest.raises(InvariantViolation, match="2 different record sets"):
        swarm.history.check_convergence({1: wrong, 2: earlier})
    with pytest.raises(InvariantViolation, match="same records but different accumulators"):
        await swarm.settle()


async def test_lost_write_is_detected_at_the_next_crash(swarm: Swarm) -> None:
    await swarm.start(1)
    swarm.members[1].store.add_records = lambda records: None
    await swarm.publish(1)
    with pytest.raises(InvariantViolation, match="lost 1 records in a crash"):
        await swarm.crash(1)


async def test_settle_times_out_during_a_partition(swarm: Swarm) -> None:
    await swarm.start_all(4)
    swarm.links.partition(swarm.ids([0, 1]), swarm.ids([2, 3]))
    await swarm.publish(0)
    with pytest.raises(InvariantViolation, match="within 30 virtual seconds"):
        await swarm.settle(within_s=30)

"""The simulator's checker detects each kind of invariant violation."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from spikemesh.swarm.crdt import Record, Replica
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.ledger.store_protocol import RUN_KEY
from testbed.sealing import get_visible
from testbed.simulator import Swarm, scenarios, simulate
from testbed.simulator.disk import MemoryStore
from testbed.simulator.fixtures import GENESIS, RUN_ID, THETA0, make_update
from testbed.simulator.history import History, InvariantViolation


def make_history(*numbers: int) -> tuple[History, list[Record]]:
    history = History()
    records = []
    for number in numbers:
        record, delta = make_update(number, 1)
        history.acknowledge(record, delta)
        records.append(record)
    return history, records


def make_replica(history: History, records: Iterable[Record]) -> Replica:
    ledger = Ledger(MemoryStore(), GENESIS, RUN_ID, THETA0)
    ledger.insert([*records], history.deltas)
    return ledger.replica


def test_lost_update_is_detected() -> None:
    history, records = make_history(1, 2, 3)
    with pytest.raises(InvariantViolation, match="1 of 3 acknowledged updates are lost"):
        history.check_convergence({1: make_replica(history, records[:2])})


def test_different_record_sets_are_detected() -> None:
    history, records = make_history(1, 2)
    with pytest.raises(InvariantViolation, match="2 nodes did not converge: they have 2 different record sets"):
        history.check_convergence({1: make_replica(history, records), 2: make_replica(history, records[:1])})


def test_double_counting_is_detected_even_if_all_nodes_agree() -> None:
    history, records = make_history(1, 2)
    good = make_replica(history, records)
    twice = Replica(good.records, make_replica(history, records[:1]).accumulator.accumulate(_terms(history, records)))
    with pytest.raises(InvariantViolation, match="does not equal the sum of the visible updates"):
        history.check_convergence({1: twice, 2: twice})
    history.check_digests([twice])
    with pytest.raises(InvariantViolation, match="same records but different accumulators"):
        history.check_digests([good])


def _terms(history: History, records: Iterable[Record]) -> list[tuple[object, int]]:
    ledger = Ledger(MemoryStore(), GENESIS, RUN_ID, THETA0)
    ledger.insert([*records], history.deltas)
    return [(ledger.sums.load_delta(body), body.weight) for body in get_visible(ledger.replica.records).values()]


class ForgetfulStore(MemoryStore):
    """A store that silently drops the first record of each write."""

    def add_records(self, records: Iterable[bytes]) -> None:
        super().add_records([*records][1:])


async def test_lost_write_is_detected_at_the_next_crash(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Swarm() as swarm:
        await swarm.start(1)
        swarm.members[1].store = ForgetfulStore()
        swarm.members[1].store.set_value(RUN_KEY, RUN_ID)  # Otherwise the database would be rebuilt.
        swarm.node(1).ledger.store = swarm.members[1].store
        await swarm.publish(1)
        with pytest.raises(InvariantViolation, match="lost 1 records in a crash"):
            await swarm.crash(1)


async def test_settle_times_out_during_a_partition() -> None:
    async with Swarm() as swarm:
        await scenarios.start_swarm(swarm, 4)
        swarm.links.partition(swarm.ids([0, 1]), swarm.ids([2, 3]))
        await swarm.publish(0)
        with pytest.raises(InvariantViolation, match="within 30 virtual seconds"):
            await swarm.settle(within_s=30)
        swarm.links.heal()
        await swarm.settle()


def test_violation_fails_the_scenario(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(History, "_compute_reference", lambda self, replica: 0)
    with pytest.raises(InvariantViolation, match="does not equal the sum of the visible updates"):
        simulate("flapping-peer", num_nodes=4, seed=9)

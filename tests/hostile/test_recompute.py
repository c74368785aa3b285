"""A node recomputes a doubtful accumulator, and attackers cannot abuse this to cause unbounded work."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from blake3 import blake3

from spikemesh.crdt import Replica
from spikemesh.node import Event, Node
from spikemesh.node.events import Recomputed, RecomputeFailed, SnapshotUnverified
from spikemesh.sim.fixtures import make_contribution
from tests.hostile.attacks import ATTACKER, INITIAL_WEIGHTS, forge_contribution, forge_replica, install_replica
from tests.node.cluster import Cluster, get_digests, publish, run_in_cluster

HOUR_S = 3600.0


class EventRecorder:
    """A `prepare` hook for `Cluster.start` that records the node's events."""

    def __init__(self) -> None:
        self.events = list[Event]()

    def __call__(self, node: Node) -> None:
        node.events._listeners = (self.events.append,)
        # Every real node has this blob.
        node.ledger.store.blobs.put_verified(blake3(INITIAL_WEIGHTS).digest(), INITIAL_WEIGHTS)

    def get_corrections(self) -> list[bool]:
        """Return, for each recompute, whether it corrected the accumulator."""
        return [event.was_corrected for event in self.events if isinstance(event, Recomputed)]


async def start_with_history(cluster: Cluster, recorder: EventRecorder | None = None) -> Node:
    """Start a node that has accumulated enough contributions to offer a worthwhile snapshot."""
    node = await cluster.start(1, prepare=recorder or EventRecorder())
    for seq in range(1, 13):
        await publish(node, *make_contribution(1, seq))
    return node


async def join_through_attacker(cluster: Cluster, honest: Node, replica: Replica) -> tuple[Node, EventRecorder]:
    """Start a node from an attacker's snapshot of `replica`, then connect it to an honest node."""
    recorder, attacker = (
        EventRecorder(),
        await cluster.start(ATTACKER, prepare=lambda node: install_replica(node, replica)),
    )
    joiner = await cluster.start(3, attacker, prepare=recorder)
    assert get_digests(joiner) == (replica.records.digest, replica.accumulator.digest)
    unverified = [event.num_contributions for event in recorder.events if isinstance(event, SnapshotUnverified)]
    assert unverified == [len(replica.records.visible)]
    await cluster.stop(ATTACKER)
    await joiner.bootstrap((honest.transport.address,))
    return joiner, recorder


def forge_accumulator(replica: Replica) -> Replica:
    """Return a replica with the same records and a wrong accumulator."""
    return Replica(replica.records, forge_replica(replica, next(iter(replica.records))).accumulator)


@pytest.mark.parametrize(
    "forge",
    [
        forge_accumulator,
        lambda replica: forge_replica(replica, forge_contribution(INITIAL_WEIGHTS, 1)),
        lambda replica: forge_replica(replica, forge_contribution(make_contribution(1, 2)[1], 1, num_bytes=7)),
    ],
    ids=["same records", "record of a non-delta", "record with a wrong length"],
)
def test_forged_snapshot_is_corrected(tmp_path: Path, forge: Callable[[Replica], Replica]) -> None:
    async def scenario(cluster: Cluster) -> None:
        first = await start_with_history(cluster)
        joiner, recorder = await join_through_attacker(cluster, first, forge(first.ledger.replica))
        await cluster.wait_until_equal(first, joiner, timeout_s=HOUR_S)
        assert recorder.get_corrections() == [True]
        await publish(joiner, *make_contribution(3, 1))
        await cluster.wait_until_equal(first, joiner)
        await cluster.stop(3)
        assert get_digests(await cluster.start(3, first)) == get_digests(first)

    run_in_cluster(tmp_path, scenario)


def test_impossible_recompute_is_reported(tmp_path: Path) -> None:
    """The forged accumulator includes a contribution whose delta is withheld."""

    async def scenario(cluster: Cluster) -> None:
        first = await start_with_history(cluster)
        withheld, _ = make_contribution(ATTACKER, 1)
        joiner, recorder = await join_through_attacker(cluster, first, forge_replica(first.ledger.replica, withheld))
        await cluster.wait_until(
            lambda: any(isinstance(event, RecomputeFailed) for event in recorder.events), timeout_s=HOUR_S
        )
        await publish(joiner, *make_contribution(3, 1))
        await cluster.wait_until(lambda: first.ledger.replica.records.last_seq(joiner.id) == 1, timeout_s=60)

    run_in_cluster(tmp_path, scenario)


def test_false_mismatch_causes_one_recompute_and_downloads_only_after_a_snapshot(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        recorder, first_recorder = EventRecorder(), EventRecorder()
        first = await start_with_history(cluster, first_recorder)
        joiner = await cluster.start(3, first, prepare=recorder)
        before = get_digests(joiner)
        for _ in range(2):
            await cluster.start(
                ATTACKER,
                first,
                joiner,
                prepare=lambda node: install_replica(node, forge_accumulator(first.ledger.replica)),
            )
            await cluster.clock.sleep(HOUR_S / 6)
            await cluster.stop(ATTACKER)
        assert recorder.get_corrections() == first_recorder.get_corrections() == [False]
        assert get_digests(joiner) == get_digests(first) == before
        assert (joiner.admission.num_deltas_fetched, first.admission.num_deltas_fetched) == (12, 0)

    run_in_cluster(tmp_path, scenario)


def test_accumulator_corrupted_in_memory_is_corrected(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        recorder = EventRecorder()
        first = await start_with_history(cluster)
        second = await cluster.start(2, first, prepare=recorder)
        await cluster.wait_until_equal(first, second)
        install_replica(second, forge_accumulator(second.ledger.replica))
        await cluster.wait_until_equal(first, second)
        assert recorder.get_corrections() == [True]

    run_in_cluster(tmp_path, scenario)

"""What a node records for the dashboard: a bounded metrics log, agreement with its peers, and its health."""

from __future__ import annotations

import random
import shutil
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

import spikemesh
from spikemesh.notices import Code, Notice
from spikemesh.run.monitor import metrics_log
from spikemesh.run.monitor.agreement import GRACE_S, AgreementTracker
from spikemesh.run.monitor.metrics_log import (
    NUM_OLDER,
    NUM_RECENT,
    MetricsLogWriter,
    Sample,
    read_metrics_log,
    thin_samples,
)
from spikemesh.swarm.node import Node
from spikemesh.utils.files import lock
from testbed.hang import HANG_S
from testbed.simulator.cluster import Cluster, run_in_cluster
from testbed.simulator.fixtures import make_update

SAMPLE = Sample(index=0, time_s=0, num_starts=1, digest="", num_tokens=0, sent_bytes=0, received_bytes=0)


@given(st.lists(st.integers(1, 2000), min_size=1, max_size=6))
def test_thinning_is_bounded_even_and_independent_of_when_it_ran(batch_sizes: list[int]) -> None:
    everything = [replace(SAMPLE, index=index) for index in range(sum(batch_sizes))]
    kept = list[Sample]()
    count = 0
    for size in batch_sizes:
        kept = thin_samples([*kept, *everything[count : count + size]])
        count = count + size
    older = kept[:-NUM_RECENT]
    assert kept == thin_samples(everything) and kept[0].index == 0 and kept[-NUM_RECENT:] == everything[-NUM_RECENT:]
    assert min(count - NUM_RECENT, NUM_OLDER // 2) <= len(older) <= NUM_OLDER
    assert len({b.index - a.index for a, b in pairwise(older)}) <= 1


@pytest.mark.long
def test_metrics_log_stays_bounded_and_recovers_from_half_a_line(finished_run: Path, tmp_path: Path) -> None:
    stats = spikemesh.open(finished_run).statistics()
    writer = MetricsLogWriter(tmp_path)
    for _ in range(2 * metrics_log.MAX_SAMPLES):
        writer.append(stats)
    path = tmp_path / metrics_log.FILE_NAME
    path.write_bytes(path.read_bytes()[:-9])
    MetricsLogWriter(tmp_path).append(stats)
    samples = read_metrics_log(tmp_path)
    assert len(samples) <= metrics_log.MAX_SAMPLES and samples[-1].index == 2 * metrics_log.MAX_SAMPLES - 1


@pytest.mark.long
def test_node_keeps_running_if_it_cannot_record(
    finished_run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = Path(shutil.copytree(finished_run, tmp_path / "run"))
    (folder / metrics_log.FILE_NAME).unlink()
    (folder / metrics_log.FILE_NAME).mkdir()
    (tmp_path / "file").touch()
    # The path stands for one that has become unusable since `join` checked it.
    monkeypatch.setattr("spikemesh.run.join.check_can_make_folder", lambda _: None)
    events: list[Notice] = []
    options = {"tensorboard": str(tmp_path / "file" / "logs")}
    with spikemesh.join(folder, options=options, on_event=events.append) as run:
        run.wait(HANG_S)
    failed = {event.fields["action"] for event in events if event.code == Code.RECORDING_FAILED}
    assert {"save the metrics log", "save the TensorBoard log"} <= failed


def test_probing_the_lock_does_not_keep_a_node_from_starting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "lock").touch()
    with (tmp_path / "lock").open() as probe:
        assert lock.try_lock(probe.fileno(), shared=True)
        monkeypatch.setattr(lock.time, "sleep", lambda _: probe.close())
        with lock.folder_lock(tmp_path):
            assert lock.is_locked(tmp_path)


@pytest.mark.long
def test_busy_swarm_is_in_sync_until_it_splits_or_a_peer_falls_behind() -> None:
    cut: set[frozenset[bytes]] = set()

    def link(sender: bytes, receiver: bytes, rng: random.Random) -> float | None:
        return None if frozenset((sender, receiver)) in cut else rng.uniform(0.01, 0.1)

    async def scenario(cluster: Cluster) -> None:
        nodes: list[Node] = []
        for number in range(1, 6):
            nodes.append(await cluster.start(number, *nodes))
        tracker = AgreementTracker(nodes[0])
        seq = 0
        numbers = {node.id.hex()[:10]: number for number, node in enumerate(nodes, 1)}

        async def train(seconds: int, num_workers: int = 4) -> list[set[int]]:
            """Publish one update per second, and return the peers that were in sync just after each."""
            nonlocal seq
            in_sync = []
            for _ in range(seconds):
                seq += 1
                await nodes[seq % num_workers].publish(*make_update(1 + seq % num_workers, seq))
                in_sync.append({numbers[peer.id] for peer in tracker.sample() if peer.is_in_sync})
                await cluster.clock.sleep(1)
            return in_sync

        await train(15)
        assert await train(40) == [{2, 3, 4, 5}] * 40
        cut.update(frozenset((a.id, b.id)) for a in nodes[:2] for b in nodes[2:])
        assert (await train(60))[-1] == {2}
        cut.clear()
        assert (await train(60))[-1] == {2, 3, 4, 5}
        nodes[4].ledger.budget_bytes = 0  # It stays reachable, but accepts no more updates.
        assert (await train(int(4 * GRACE_S)))[-1] == {2, 3, 4}

    run_in_cluster(None, scenario, link=link)

"""Check the emulated swarm and its baselines against cases in which they must agree with plain training."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from itertools import islice

import numpy as np
import pytest

from benchmarks.common.datasets import InMemoryDataset
from benchmarks.model.support.baselines import Shape, Transformer
from benchmarks.swarm.support import emulation
from benchmarks.swarm.support.emulation import Task
from spikemesh.diloco.outer import OuterConfig, ParameterVector
from spikemesh.lm.train import TrainConfig

pytestmark = pytest.mark.long

CONFIG = TrainConfig(inner_steps=2, batch_size=1, seq_len=16).with_num_updates(3)


@pytest.fixture(scope="module")
def task() -> Task:
    return Task(
        Transformer(Shape(), seed=0), InMemoryDataset.standard_library(), CONFIG, OuterConfig(topk_fraction=1.0)
    )


def test_every_method_with_one_worker_and_dense_updates_is_plain_training(task: Task) -> None:
    plain = emulation.run_centralized(task, 1)
    start = ParameterVector(task.model)[:]
    diloco, sparseloco, ours = ([task.make_worker(task.corpus.train_text, 0, CONFIG)] for _ in range(3))
    results = (
        emulation.run_diloco(diloco, CONFIG, 1.0, 0.0),
        emulation.run_sparseloco(sparseloco, CONFIG, 1.0, 1.0),
        [*emulation.run_swarm(emulation.stagger(ours, CONFIG.inner_steps), CONFIG, 1.0)][-1],
    )
    errors = [np.linalg.norm(result.theta - plain) / np.linalg.norm(plain - start) for result in results]
    assert errors[0] < 0.01 and max(errors) < 0.1, "only the 4-bit rounding differs"


@pytest.mark.parametrize(("latency", "num_merges"), [(0.0, 5), (100.0, 2)])
def test_updates_arrive_after_the_latency(task: Task, latency: float, num_merges: int) -> None:
    config = CONFIG.with_num_updates(6)
    workers = replace(task, train_config=config, outer_config=OuterConfig()).make_workers(2)
    volunteers = [emulation.Volunteer(worker, 1.0, time=index - 1.0) for index, worker in enumerate(workers)]
    snapshots = [*islice(emulation.run_swarm(volunteers, config, latency), 6)]
    assert [snapshot.time for snapshot in snapshots] == [1, 2, 3, 4, 5, 6]
    assert volunteers[1].activity.total() == num_merges


def test_updates_are_late_by_the_time_of_publishing(task: Task) -> None:
    """The rounds end at times 6 and 10. Each update reaches its own worker, and the other one, two steps later."""
    config = CONFIG.replace(inner_steps=6).with_num_updates(4)
    workers = replace(task, train_config=config).make_workers(2)
    delays = emulation.Delays(publishing=2, rebase=1)
    first = emulation.Volunteer(workers[0], 1.0, delays=delays)
    second = emulation.Volunteer(workers[1], 1.0, time=4.0, delays=delays)
    rebases: list[tuple[int, float]] = []
    for index, volunteer in enumerate((first, second)):
        volunteer.worker.learner.outer.rebase = partial(  # type: ignore[method-assign]
            lambda index, volunteer, _: rebases.append((index, volunteer.time)), index, volunteer
        )
    [*emulation.run_swarm([first, second], config, 0.0)]
    assert rebases[:3] == [(0, 8.0), (1, 8.0), (1, 12.0)]

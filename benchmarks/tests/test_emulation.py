"""Check the emulated swarm and the reading of speedups against cases whose result is known."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from benchmarks.common.datasets import InMemoryDataset
from benchmarks.model.support.baselines import Shape, Transformer
from benchmarks.model.support.transformer_family import TransformerConfig, TransformerFamily
from benchmarks.swarm.speedup_parts.reference import Point, Setting, interpolate_tokens
from benchmarks.swarm.support.tasks import Task
from spikemesh.diloco.outer import OuterConfig, ParameterVector
from spikemesh.lm.emulation import swarm as emulation
from spikemesh.lm.emulation.nodes import Volunteer
from spikemesh.lm.emulation.swarm import Swarm, make_key
from spikemesh.lm.train import TrainConfig
from spikemesh.lm.train.modules import seeded

CONFIG = TrainConfig(inner_steps=4, batch_size=2, seq_len=16, learning_rate=0.003, warmup_steps=1)
STEP_TOKENS = CONFIG.batch_size * CONFIG.seq_len


@pytest.fixture(scope="module")
def task() -> Task:
    shape = Shape(width=32, hidden=32, num_layers=1, num_heads=2)
    family = TransformerFamily(TransformerConfig.from_shape(shape))
    with seeded(0):  # The family's matrices of zeros would hide most gradients in so few steps.
        theta0 = ParameterVector(Transformer(shape))[:]
    return Task(family, theta0, InMemoryDataset.standard_library(), CONFIG.with_num_updates(3), OuterConfig())


def test_one_member_with_dense_updates_trains_like_a_lone_worker(task: Task) -> None:
    task = replace(task, outer_config=OuterConfig(topk_fraction=1.0))
    alone = emulation.train_alone(task)
    members = emulation.make_members([task.make_worker(task.corpus.train_text, 0)], CONFIG.inner_steps)
    swarm = Swarm(task.theta0, members, latency=1.0)
    swarm.run(task.train_config)
    assert np.linalg.norm(swarm.theta - alone) < 0.1 * np.linalg.norm(alone - task.theta0), "only rounding differs"


@pytest.mark.parametrize(("latency", "num_steps"), [(0.0, 8), (5.0, 12)])
def test_members_train_on_until_the_last_update_has_arrived(task: Task, latency: float, num_steps: int) -> None:
    members = [Volunteer(key=make_key(index), worker=worker) for index, worker in enumerate(task.make_workers(2))]
    swarm = Swarm(task.theta0, members, latency=latency)
    swarm.run(CONFIG.with_num_updates(4))
    assert [member.worker.learner.step for member in members] == [num_steps] * 2
    assert swarm.end_time == num_steps + latency


def test_guests_of_any_speed_send_one_update_per_round_and_lower_the_loss(task: Task) -> None:
    task = replace(task, train_config=CONFIG.with_num_updates(20))
    model = task.make_screening_model(task.corpus.held_out_text)
    (aggregator,) = emulation.make_aggregators(task, model, 1)
    fast, slow = task.make_workers(2)
    guests = [
        Volunteer(key=b"fast", worker=fast, batch_duration=0.5, aggregator=aggregator),
        Volunteer(key=b"slow", worker=slow, batch_duration=2.0, aggregator=aggregator),
    ]
    swarm = Swarm(task.theta0, guests, [aggregator], latency=1.0)
    swarm.run(task.train_config)
    tokens = [(outcome.key, outcome.num_tokens) for outcome in aggregator.outcomes]
    assert sorted(tokens[:16]) == [(b"fast", 8 * STEP_TOKENS)] * 8 + [(b"slow", 2 * STEP_TOKENS)] * 8
    assert [guest.delay for guest in guests] == [0.25, 0.5], "the slow guest merges only after a whole step"
    first_loss = task.compute_loss(task.theta0)
    lone_gain = first_loss - task.compute_loss(emulation.train_alone(task))
    # So early in a run, steps add up linearly, and clipping takes half of the fast guest's update.
    assert first_loss - task.compute_loss(swarm.theta) > 0.25 * lone_gain > 0


@pytest.mark.parametrize(("loss", "num_tokens"), [(2.5, 50), (2.0, 100), (1.75, 100 * 2**0.5), (1.4, 400)])
def test_a_loss_is_converted_to_tokens_in_their_logarithm(loss: float, num_tokens: float) -> None:
    points = [Point(100, 2.0, Setting(1)), Point(200, 1.5, Setting(1)), Point(400, 1.4, Setting(1))]
    assert interpolate_tokens(points, loss) == pytest.approx(num_tokens)

"""The trainer with jobs in the background, against the same trainer with jobs in the loop's thread.

The gradients are noise that depends only on the step. Late results of jobs then change nothing but rounding, so any
lost, repeated or misplaced step shows. Each publishing job is held until the loop has run as far ahead as it may.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from spikemesh.diloco.hook import StepHook
from spikemesh.diloco.outer import OuterConfig, ParameterVector
from spikemesh.diloco.outer.result import StepReport
from spikemesh.diloco.rounds import manager as rounds
from spikemesh.diloco.rounds.manager import LoopState
from spikemesh.diloco.rounds.worker import Worker
from spikemesh.errors import UpdateWithheld
from spikemesh.lm.data.documents import Bytes
from spikemesh.lm.train import TrainConfig, Trainer, TrainingStep
from spikemesh.lm.train.gpu.sharing import DeviceSharing
from spikemesh.lm.train.optimizer import InnerOptimizer
from spikemesh.lm.train.trainer import DeviceWeights
from spikemesh.lm.worker import run_loop
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.model import ModelConfig
from spikemesh.models.spiking.model.weights import Floats
from spikemesh.notices import Notice
from spikemesh.swarm.crdt.moderation import Rollback
from testbed import hang
from testbed.simulator.cluster import USER_PAUSE
from tests.lm.train.test_trainer import HEAD_NAME, get_adam_state
from tests.support.lone_node import open_lone_node, receive_foreign_update

CONFIG = TrainConfig(inner_steps=8, batch_size=1, seq_len=16, learning_rate=0.001, warmup_steps=2).with_num_updates(3)
LAG_STEPS = 2
LOOP_THREAD = "the loop"
DEVICE_METHODS = {
    DeviceWeights: ("read_into", "write", "add", "stash"),
    InnerOptimizer: ("floor_second_moments", "state", "load_state"),
    TrainingStep: ("reset",),  # With several ranks, it sends a message to the others.
}


class Crash(Exception):
    pass


class Session:
    """One start of a worker.

    Attributes:
        actions: What the loop does at the start of a step, by the number of steps that this worker has taken.
        learning_rates: Those of this session's steps.
        fresh_starts: The model's weights before each step that the optimizer took without any state.
    """

    def __init__(self, folder: Path, theta: Floats, build: Callable[..., Trainer], *, in_background: bool) -> None:
        self._folder = folder
        self._theta = theta
        self._build = partial(build, in_background=in_background)
        self.actions: dict[int, Callable[[], object]] = {}
        self.learning_rates: list[float] = []
        self.fresh_starts: list[Floats] = []
        self.pause_reason: Notice | None = None
        self.before_run: Callable[[], None] = self.hold_compression

    def run(self) -> Session:
        asyncio.run(asyncio.wait_for(self._run(), hang.HANG_S))
        return self

    async def _run(self) -> None:
        self._event_loop = asyncio.get_running_loop()
        budget = {"budget_tokens": CONFIG.budget_tokens, "round_tokens": CONFIG.round_tokens}
        with (
            open_lone_node(self._folder, self._theta, **budget) as self.node,
            ThreadPoolExecutor(1, LOOP_THREAD) as thread,
        ):
            self.trainer = await asyncio.wrap_future(thread.submit(self._build))
            self.trainer.step.run_next = self._step  # type: ignore[method-assign, assignment]
            run = self.trainer.run

            def keep_hook(hook: StepHook, *args: Any) -> None:
                self.hook = hook
                run(hook, *args)

            self.trainer.run = keep_hook  # type: ignore[method-assign, assignment]
            self.worker = Worker(
                node=self.node,
                loop=partial(run_loop, self.trainer, thread),
                folder=self._folder,
                get_pause_reason=lambda: self.pause_reason,
            )
            self.before_run()
            try:
                await self.worker.run()
            finally:
                self.records = sorted(self.node.ledger.records, key=lambda record: record.body.seq)
                self.merged = self.read_merged()

    def _step(self, _: object, lr: float, num_batches: int) -> StepReport:
        model = self.trainer.model
        step = self.trainer.learner.step
        self.actions.pop(step, lambda: None)()
        if not get_adam_state(self.trainer, "step"):
            self.fresh_starts.append(ParameterVector(model)[:])
        generator = torch.Generator().manual_seed(step)
        for values in model.parameters():
            values.grad = torch.randn(values.shape, generator=generator)
        self.trainer.step.optimizer.step(lr)
        self.learning_rates.append(lr)
        return StepReport(loss=1.0, num_tokens=CONFIG.seq_len, num_bytes=CONFIG.seq_len)

    def read_merged(self) -> Floats:
        return self.node.ledger.materialize(self.node.ledger.replica.accumulator)[:]

    def call_node(self, request: Coroutine[Any, Any, object]) -> None:
        asyncio.run_coroutine_threadsafe(request, self._event_loop).result()

    def hold(self, owner: object, name: str, until: Callable[[], bool]) -> None:
        """Make a job in the background wait before it calls a method."""
        method = getattr(owner, name)

        def wait_and_call(*args: Any, **options: Any) -> Any:
            if self.trainer.learner.mirror is not None:
                hang.wait_until(
                    lambda: until() or self.worker.rounds.state is not LoopState.TRAINING,
                    lambda: self.trainer.learner.step,
                )
            return method(*args, **options)

        setattr(owner, name, wait_and_call)

    def is_loop_ahead(self) -> bool:
        is_last_round = self.node.ledger.records.num_tokens + CONFIG.round_tokens >= CONFIG.budget_tokens
        return is_last_round or self.trainer.learner.round_steps >= LAG_STEPS

    def hold_compression(self) -> None:
        self.hold(self.trainer.learner.outer, "compute_update", self.is_loop_ahead)


MakeSession = Callable[..., Session]


@pytest.fixture
def make_session(
    tmp_path: Path, config: ModelConfig, initial_weights: Floats, text: Bytes, monkeypatch: pytest.MonkeyPatch
) -> MakeSession:
    def check_thread(method: Callable[..., Any]) -> Callable[..., Any]:
        def checked(*args: Any, **options: Any) -> Any:
            assert threading.current_thread().name.startswith(LOOP_THREAD), method
            return method(*args, **options)

        return checked

    for owner, names in DEVICE_METHODS.items():
        for name in names:
            monkeypatch.setattr(owner, name, check_thread(getattr(owner, name)))
    monkeypatch.setattr(rounds, "PAUSE_POLL_S", 0.01)
    build = partial(Trainer, SpikingFamily(config), CONFIG, OuterConfig(), initial_weights, text, seed=0, held_out=text)

    def make(*, in_background: bool = True) -> Session:
        return Session(tmp_path / str(in_background), initial_weights, build, in_background=in_background)

    return make


def assert_same_training(ours: Session, theirs: Session, theta: Floats) -> None:
    assert ours.trainer.learner.step == theirs.trainer.learner.step == CONFIG.num_steps
    assert [(record.body.round, record.body.num_tokens) for record in ours.records] == [
        (record.body.round, record.body.num_tokens) for record in theirs.records
    ]
    assert np.linalg.norm(ours.merged - theirs.merged) < 0.03 * np.linalg.norm(theirs.merged - theta)
    for name, moments in get_adam_state(theirs.trainer, "exp_avg_sq").items():
        assert torch.equal(get_adam_state(ours.trainer, "exp_avg_sq")[name], moments)


def test_background_trains_and_measures_like_the_foreground(make_session: MakeSession, initial_weights: Floats) -> None:
    ours = make_session().run()
    theirs = make_session(in_background=False).run()
    assert_same_training(ours, theirs, initial_weights)
    assert ours.learning_rates == theirs.learning_rates
    our_losses, their_losses = ([point.loss_nats for point in s.worker.loss_monitor.losses] for s in (ours, theirs))
    assert len(set(our_losses)) == CONFIG.num_updates and our_losses == pytest.approx(their_losses, abs=1e-5)


def test_loop_waits_once_it_is_a_quarter_of_a_round_ahead(make_session: MakeSession) -> None:
    session = make_session()
    published: list[int] = []
    session.actions[CONFIG.inner_steps + LAG_STEPS] = lambda: published.append(len(session.node.ledger.records))
    session.run()
    assert published == [1]


def test_slow_rebase_does_not_start_just_before_the_end_of_a_round(make_session: MakeSession) -> None:
    """The first rebase shows that one takes steps. The second would make the loop wait, so publishing does it."""
    session = make_session()
    rebased_steps = []

    def receive(seq: int) -> None:
        session.call_node(receive_foreign_update(session.node, seq))

    def receive_first() -> None:
        learner = session.trainer.learner
        rebase = learner.outer.rebase

        def record(theta: Floats) -> None:
            rebased_steps.append(learner.step)
            rebase(theta)

        learner.outer.rebase = record  # type: ignore[method-assign, assignment]
        session.hold(learner.outer, "rebase", lambda: learner.step >= 3)
        receive(1)

    def wait_for_job() -> None:
        wait([session.hook.job] if session.hook.job else [])

    session.actions = {1: receive_first, 4: wait_for_job, CONFIG.inner_steps - 2: lambda: receive(2)}
    session.actions[CONFIG.inner_steps - 1] = wait_for_job
    session.run()
    assert rebased_steps[0] <= 4 and rebased_steps[1] >= CONFIG.inner_steps


def test_loop_trains_on_during_a_rebase(make_session: MakeSession, initial_weights: Floats) -> None:
    """The rebase outlasts the round. The foreign update also makes AdamW floor its moments."""
    sessions = make_session(), make_session(in_background=False)
    weights = []
    for session in sessions:

        def receive(session: Session = session) -> None:
            session.hold(
                session.trainer.learner.outer, "rebase", lambda: session.trainer.learner.step >= CONFIG.inner_steps
            )
            session.call_node(receive_foreign_update(session.node, 1))

        def read_weights(session: Session = session) -> None:
            weights.append(ParameterVector(session.trainer.model)[:])

        session.actions = {3: receive, CONFIG.inner_steps + LAG_STEPS: read_weights}
        session.run()
    assert_same_training(*sessions, initial_weights)
    assert np.abs(weights[0] - weights[1]).mean() < 2e-6


@pytest.mark.parametrize("step", [5, CONFIG.inner_steps + LAG_STEPS - 1], ids=["between jobs", "while publishing"])
def test_stop_loses_no_step(make_session: MakeSession, initial_weights: Floats, step: int) -> None:
    first = make_session()
    first.actions[step] = lambda: setattr(first.worker.rounds, "is_stopping", True)
    first.run()
    second = make_session().run()
    reference = make_session(in_background=False).run()
    assert first.learning_rates + second.learning_rates == reference.learning_rates
    assert_same_training(second, reference, initial_weights)


def crash() -> None:
    raise Crash


def test_state_is_that_of_the_end_of_the_round_although_it_is_saved_later(
    make_session: MakeSession, initial_weights: Floats
) -> None:
    first = make_session()
    first.actions[CONFIG.inner_steps + 4] = crash
    with pytest.raises(Crash):
        first.run()
    second = make_session().run()
    reference = make_session(in_background=False).run()
    assert second.learning_rates == reference.learning_rates[CONFIG.inner_steps :]
    assert_same_training(second, reference, initial_weights)


def test_round_is_published_although_the_loop_fails_before_it_can_measure_a_loss(make_session: MakeSession) -> None:
    session = make_session()
    session.before_run = lambda: session.hold(session.trainer.learner.outer, "compute_update", lambda: False)
    session.actions[CONFIG.inner_steps + 1] = crash
    with pytest.raises(Crash):
        session.run()
    assert [(record.body.round, record.body.loss_change) for record in session.records] == [(1, None)]


def test_error_of_a_job_ends_the_loop(make_session: MakeSession) -> None:
    session = make_session()
    session.before_run = lambda: setattr(session.worker.rounds, "save_next_state", lambda _: crash())
    with pytest.raises(Crash):
        session.run()
    assert not session.records


def test_withheld_update_also_discards_the_steps_after_it(make_session: MakeSession, initial_weights: Floats) -> None:
    session = make_session()
    session.actions[5] = lambda: session.trainer.model.embedding.weight.detach().fill_(np.nan)
    session.run()
    assert [record.body.round for record in session.records] == [2, 3, 4]
    assert session.trainer.learner.step == CONFIG.num_steps + CONFIG.inner_steps + LAG_STEPS
    assert np.array_equal(session.fresh_starts, [initial_weights, initial_weights])


@pytest.mark.parametrize("method", ["compute_update", "check_loss"])
def test_state_of_a_withheld_update_is_not_saved(make_session: MakeSession, tmp_path: Path, method: str) -> None:
    """Saving begins before the self-check. The node crashes before it can clean up."""
    session = make_session()

    def sabotage() -> None:
        setattr(session.trainer.learner.outer, method, Mock(side_effect=UpdateWithheld("it is harmful")))
        session.worker.rounds.withhold = Mock(side_effect=Crash)  # type: ignore[method-assign]

    session.before_run = sabotage
    with pytest.raises(Crash):
        session.run()
    (folder,) = tmp_path.glob("*/optimizer")
    assert not list(folder.iterdir())


def test_rollback_during_publishing_restarts_from_the_kept_weights(
    make_session: MakeSession, initial_weights: Floats
) -> None:
    session = make_session()

    def roll_back() -> None:
        assert session.node.admin is not None
        (record,) = session.node.ledger.records
        session.call_node(session.node.admin.apply(Rollback(record.id)))

    session.actions[2 * CONFIG.inner_steps + 1] = roll_back
    session.run()
    assert np.array_equal(session.fresh_starts, [initial_weights, initial_weights])
    assert session.node.ledger.records.num_visible == CONFIG.num_updates
    assert get_adam_state(session.trainer, "step")[HEAD_NAME] == CONFIG.num_steps


@pytest.mark.parametrize("in_background", [False, True])
def test_pause_lets_the_loops_thread_free_the_gpu(
    make_session: MakeSession, monkeypatch: pytest.MonkeyPatch, in_background: bool
) -> None:
    session = make_session(in_background=in_background)
    freed_at_steps = []

    def note_waiting(_: DeviceSharing) -> None:
        if session.pause_reason is not None:
            freed_at_steps.append(session.trainer.learner.step)
        session.pause_reason = None

    monkeypatch.setattr(DeviceSharing, "note_waiting", note_waiting)
    session.actions[1] = lambda: setattr(session, "pause_reason", USER_PAUSE)
    session.run()
    assert freed_at_steps == [2]


def test_pause_stops_the_loop_but_not_the_publishing(make_session: MakeSession) -> None:
    session = make_session()
    session.actions[CONFIG.inner_steps] = lambda: setattr(session, "pause_reason", USER_PAUSE)
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(session.run)
        hang.wait_until(
            lambda: running.done() or bool(session.pause_reason and session.worker.rounds.pause_reason), str
        )
        while_paused = session.trainer.learner.step, len(session.node.ledger.records)
        session.pause_reason = None
        running.result()
    assert while_paused == (CONFIG.inner_steps + 1, 1)
    assert session.trainer.learner.step == CONFIG.num_steps

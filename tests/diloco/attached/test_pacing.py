"""With `workers=N`, a fast worker waits for slower ones, but never without a limit."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

import spikemesh
from spikemesh.diloco.attached.pacing import FIRST_NOTICE_S, MIN_TIMEOUT_S, TIMEOUT_ROUNDS, Pacer
from spikemesh.diloco.round_length import RoundLength
from spikemesh.notices import Code, Notice
from spikemesh.swarm.sync.peers import Peer
from spikemesh.swarm.transport import PeerAddress
from testbed import hang
from tests.diloco.attached.support import Loop
from tests.support.logs import find_logged, list_logged_field

ROUND_STEPS = 8
MAX_LEAD = 10
TIMEOUT_S = 60


class FakeWorker:
    """A loop with a real `Pacer`. It joins the `group`, whose workers see each other's updates at once."""

    def __init__(self, group: list[FakeWorker], round_steps: int = ROUND_STEPS, timeout_s: Any = TIMEOUT_S) -> None:
        key = bytes([len(group)]) * 32
        group.append(self)
        self.peer = Peer(PeerAddress(id=key), is_reachable=True, is_training=True)
        self.step = 0
        self.published_step = 0
        self.events: list[Notice] = []
        self.round_length = RoundLength(round_steps)
        node: Any = SimpleNamespace(
            id=key,
            events=SimpleNamespace(emit=self.events.append),
            find_members=lambda: [other.peer for other in group if other is not self and other.peer.is_reachable],
            ledger=SimpleNamespace(
                records=SimpleNamespace(get_latest=lambda key: SimpleNamespace(step=group[key[0]].published_step))
            ),
        )
        self.pacer = Pacer(node, self.round_length, timeout_s)

    @property
    def is_waiting(self) -> bool:
        return self.pacer.must_wait(self.step)

    def train(self, num_steps: int, each_second: Callable[[], object] = lambda: None) -> int:
        """Take steps, and return for how many seconds they had to wait."""
        waited_s = 0
        for _ in range(num_steps):
            while self.is_waiting:
                each_second()
                self.pacer.record_wait(self.step, 1.0)
                waited_s += 1
            self.step += 1
            if self.step % self.round_length.num_steps == 0:
                self.published_step = self.step
        return waited_s


def make_pair(**options: Any) -> tuple[FakeWorker, FakeWorker]:
    group: list[FakeWorker] = []
    return FakeWorker(group, **options), FakeWorker(group, **options)


@given(st.lists(st.tuples(st.integers(1, 30), st.integers(1, 5), st.integers(1, 100)), min_size=2, max_size=4))
def test_group_stays_level_and_never_deadlocks(plans: list[tuple[int, int, int]]) -> None:
    """Each worker has its own round length, step duration and number of steps."""
    group: list[FakeWorker] = []
    training = {FakeWorker(group, round_steps): (duration, num_steps) for round_steps, duration, num_steps in plans}
    for time in itertools.count():
        if not training:
            break
        assert not all([worker.is_waiting for worker in training])  # noqa: C419 - every worker must meet the others
        for worker, (duration, num_steps) in [*training.items()]:
            if time % duration == 0 and not worker.is_waiting:
                worker.train(1)
            lead = worker.step - min(other.step for other in training)
            assert lead <= 1.25 * worker.round_length.num_steps
            if worker.step == num_steps:
                worker.peer.is_training = False
                del training[worker]


def test_workers_whose_updates_are_withheld_do_not_wait_for_each_other() -> None:
    first, second = make_pair()
    first.step = 100
    second.step = 100
    assert not first.is_waiting and not second.is_waiting


@pytest.mark.parametrize("attribute", ["is_reachable", "is_training"])
def test_wait_ends_when_the_other_leaves_and_lets_it_catch_up_if_it_returns(attribute: str) -> None:
    fast, slow = make_pair()
    assert fast.train(MAX_LEAD) == 0 and fast.is_waiting
    setattr(slow.peer, attribute, False)
    assert fast.train(10 * ROUND_STEPS) == 0

    setattr(slow.peer, attribute, True)
    assert slow.train(10 * ROUND_STEPS) == 0 and fast.is_waiting
    slow.train(ROUND_STEPS)
    assert not fast.is_waiting


def test_stuck_worker_costs_one_timeout_until_it_publishes_again() -> None:
    fast, slow = make_pair()
    assert fast.train(10 * ROUND_STEPS) == TIMEOUT_S
    assert [(event.code, event.fields["peer"]) for event in fast.events] == [
        (Code.PACING_TIMED_OUT, slow.peer.address.id.hex())
    ]
    slow.train(ROUND_STEPS)
    assert fast.is_waiting


def test_members_that_feign_progress_cost_one_timeout_per_round(caplog: pytest.LogCaptureFixture) -> None:
    group: list[FakeWorker] = []
    fast, *hostile = (FakeWorker(group, round_steps=1000) for _ in range(3))

    def feign_progress() -> None:
        for worker in hostile:
            worker.published_step += 1

    for _ in range(5):
        assert fast.train(1000, feign_progress) <= TIMEOUT_S
        feign_progress()
    told_after_s = list_logged_field(caplog, Code.WAITING_FOR_SLOWER_WORKER, "waited_s")
    assert told_after_s == 2 * [FIRST_NOTICE_S] + 2 * [10 * FIRST_NOTICE_S]


def test_newcomer_sets_the_pace_but_need_not_repeat_the_run() -> None:
    group: list[FakeWorker] = []
    veteran = FakeWorker(group)
    veteran.train(100 * ROUND_STEPS)
    newcomer = FakeWorker(group)
    assert veteran.train(MAX_LEAD) == 0 and veteran.is_waiting
    newcomer.train(ROUND_STEPS)
    assert not veteran.is_waiting


@pytest.mark.parametrize(
    ("timeout_s", "step_s", "expected_s"),
    [(0, 1, 0), (None, 0.001, MIN_TIMEOUT_S), (None, 5, TIMEOUT_ROUNDS * ROUND_STEPS * 5)],
)
def test_time_limit_follows_the_round_unless_it_is_given(timeout_s: Any, step_s: float, expected_s: float) -> None:
    fast, _ = make_pair(timeout_s=timeout_s)
    fast.round_length.start_step(0)
    fast.round_length.end_step(step_s)
    assert fast.train(3 * ROUND_STEPS) == expected_s


@pytest.mark.long
def test_real_worker_waits_in_a_group_until_a_timeout_or_ctrl_c(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    fast = Loop()
    slow = Loop()
    waiting_steps = set()
    record_wait = Pacer.record_wait

    def observe_wait(pacer: Pacer, step: int, duration_s: float) -> None:
        waiting_steps.add(step)
        record_wait(pacer, step, duration_s)

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    def attach_fast(**options: Any) -> spikemesh.Swarm:
        return fast.attach(slow_swarm.invite(), folder=tmp_path / "fast", sync_every=ROUND_STEPS, **options)

    monkeypatch.setattr(Pacer, "record_wait", observe_wait)
    with slow.attach(tmp_path / "slow", sync_every=ROUND_STEPS, exit_timeout_s=0) as slow_swarm:
        # Each round of the slow worker releases one round of the fast one. Ctrl-C in a wait loses no step.
        with pytest.raises(KeyboardInterrupt), attach_fast(workers=2, pace_timeout_s=hang.HANG_S) as swarm:  # noqa: SIM117
            with ThreadPoolExecutor(1) as thread:
                training = thread.submit(fast.train, 100)
                hang.wait_until(lambda: MAX_LEAD in waiting_steps, lambda: waiting_steps)
                slow.train(ROUND_STEPS)
                hang.wait_until(lambda: MAX_LEAD + ROUND_STEPS in waiting_steps, lambda: waiting_steps)
                monkeypatch.setattr(Pacer, "record_wait", interrupt)
                training.result()
        assert swarm.step == MAX_LEAD + ROUND_STEPS and len(swarm.run.log()) == 1 + 3
        assert not find_logged(caplog, Code.PACING_TIMED_OUT)

        # The slow worker stays connected, but takes no further step.
        monkeypatch.setattr(Pacer, "record_wait", observe_wait)
        waiting_steps.clear()
        with attach_fast(workers=2, pace_timeout_s=0.2, exit_timeout_s=0):
            fast.train(5 * ROUND_STEPS)
        assert len(waiting_steps) == 1 and find_logged(caplog, Code.PACING_TIMED_OUT)

        waiting_steps.clear()
        with attach_fast():
            fast.train(5 * ROUND_STEPS)
        assert not waiting_steps, "only a group waits"

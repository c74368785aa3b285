"""What ordinary scripts and notebooks do: they fail, are interrupted and run again, and replace their optimizer."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import chain, repeat
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import nn

import spikemesh
from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.diloco.outer import OuterOptimizer
from spikemesh.diloco.policy import MemberRounds
from spikemesh.errors import DataError, DuplicateKey, ModelMismatch, StoreBusy
from testbed import hang
from tests.diloco.attached.support import INPUTS, LOOPBACK, TARGETS, Loop, get_relative_error, make_model

pytestmark = pytest.mark.long

GUIDE = Path(__file__).parents[3] / "docs" / "how-to" / "attach.md"
FOREVER_S = 10 * hang.HANG_S


@pytest.fixture
def slow_worker(tmp_path: Path) -> Iterator[spikemesh.Swarm]:
    """A worker that has published an update, and does not finish during the test."""
    loop = Loop()
    with loop.attach(tmp_path / "slow", exit_timeout_s=0) as swarm:
        loop.train(3)
        yield swarm


def count_delivered(swarm: spikemesh.Swarm) -> int:
    """Return the number of updates that `slow_worker` has from others."""
    return len(swarm.run.log()) - 1


# --- A cell that runs again


@pytest.mark.parametrize("second_call", ["same model", "new model", "same model in a new folder", "new thread"])
def test_swarm_that_was_left_open_makes_way(tmp_path: Path, second_call: str) -> None:
    first = Loop()
    evaluated = []

    def run_cell() -> None:
        first.attach(tmp_path / "run", sync_every=50, evaluate=lambda: evaluated.append(1) or 1.0)
        first.train(2)

    if second_call == "new thread":
        with ThreadPoolExecutor(1) as thread:
            thread.submit(run_cell).result()
    else:
        run_cell()
    trained = first.weights
    evaluated.clear()
    second = Loop(first.model if "same model" in second_call else make_model(seed=5))
    with second.attach(tmp_path / ("new" if "new folder" in second_call else "run")):
        assert get_relative_error(second.weights, trained) < 0.05
    assert len(spikemesh.open(tmp_path / "run").log()) == 1
    assert not evaluated, "the old function may refer to the new model"


def test_cell_with_a_ticket_resumes_in_the_same_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slow_worker: spikemesh.Swarm
) -> None:
    monkeypatch.chdir(tmp_path)
    first = Loop()
    first.attach(slow_worker.invite(), workers=2, exit_timeout_s=FOREVER_S)
    first.train(2)
    with Loop().attach(slow_worker.invite()) as swarm:
        assert swarm.step == 2 and len([*Path("runs").iterdir()]) == 1


def test_swarm_of_another_thread_is_left_alone(tmp_path: Path) -> None:
    with ThreadPoolExecutor(1) as thread:
        swarm = thread.submit(Loop().attach, tmp_path).result()
        with pytest.raises(StoreBusy):
            Loop().attach(tmp_path)
        thread.submit(swarm.close).result()


# --- Errors


@pytest.mark.parametrize(("error", "style"), [(IndexError, "with"), (KeyboardInterrupt, "with"), (OSError, "finally")])
def test_error_delivers_the_last_update_and_waits_for_nobody(
    tmp_path: Path, slow_worker: spikemesh.Swarm, error: type[BaseException], style: str
) -> None:
    loop = Loop()
    swarm = loop.attach(slow_worker.invite(), folder=tmp_path / "run", workers=2, exit_timeout_s=FOREVER_S)
    loop.train(2)
    with pytest.raises(error):
        if style == "with":
            with swarm:
                raise error
        try:
            raise error
        finally:
            swarm.close()
    assert count_delivered(slow_worker) == 1


def test_script_that_crashes_without_close_waits_for_nobody(tmp_path: Path, slow_worker: spikemesh.Swarm) -> None:
    script = f"""
import sys
from tests.diloco.attached.support import Loop
loop = Loop()
loop.attach(sys.argv[1], folder=sys.argv[2], workers=2, exit_timeout_s={FOREVER_S})
loop.train(2)
raise IndexError
"""
    command = [sys.executable, "-c", script, slow_worker.invite(), tmp_path / "run"]
    done = subprocess.run(command, timeout=hang.HANG_S, capture_output=True, text=True)
    assert "IndexError" in done.stderr and count_delivered(slow_worker) == 1


def fail_from_call(number: int, error: type[BaseException], loop: Loop) -> Callable[[], torch.Tensor]:
    """Return an `evaluate` that fails from its call `number` on, and counts its calls in `calls`."""

    def evaluate() -> torch.Tensor:
        evaluate.calls += 1
        if evaluate.calls >= number:
            raise error
        return loop.compute_loss()

    evaluate.calls = 0
    return evaluate


@pytest.mark.parametrize(
    ("call", "error", "sync_every"),
    [(1, ValueError, 3), (3, KeyboardInterrupt, 3), (4, ValueError, 3), (4, KeyboardInterrupt, 50), (5, OSError, 50)],
)
def test_error_in_evaluate_is_raised_and_loses_no_step(
    tmp_path: Path, call: int, error: type[BaseException], sync_every: int
) -> None:
    """Calls 1 and 2 start the session, and 3 and 4 check the first update. With long rounds, they happen in `close`."""
    loop = Loop()
    plain = Loop()
    start = loop.weights
    evaluate = fail_from_call(call, error, loop)
    with (
        pytest.raises(error),
        loop.attach(tmp_path, evaluate=evaluate, sync_every=sync_every, topk_fraction=1) as swarm,
    ):
        loop.train(10)
    plain.train(swarm.step)
    with (resumed := Loop(make_model(seed=5))).attach(tmp_path):
        assert get_relative_error(resumed.weights - start, plain.weights - start) < 0.3
    assert torch.equal(loop.weights, resumed.weights) and evaluate.calls == call


def test_error_in_evaluate_ends_the_wait_for_others(tmp_path: Path, slow_worker: spikemesh.Swarm) -> None:
    loop = Loop()
    options = {"folder": tmp_path / "run", "workers": 2, "exit_timeout_s": FOREVER_S, "sync_every": 50}
    evaluate = fail_from_call(3, KeyboardInterrupt, loop)
    with pytest.raises(KeyboardInterrupt), loop.attach(slow_worker.invite(), evaluate=evaluate, **options):
        loop.train(2)
    assert count_delivered(slow_worker) == 1


def test_loop_can_go_on_after_an_error_in_evaluate(tmp_path: Path) -> None:
    loop = Loop()
    losses = iter([None])
    with loop.attach(tmp_path, evaluate=lambda: next(losses, 1.0)) as swarm:
        with pytest.raises(TypeError, match="evaluate must return"):
            loop.train(4)
        loop.train(6)
    assert len(swarm.run.log()) >= 3 and swarm.run.log()[-1].loss_change_nats == 0


def test_borrowed_weights_are_never_published(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ctrl-C arrives just before the model gets its own weights back from an evaluation."""

    monkeypatch.setattr(AttachedModel, "unstash", Mock(side_effect=KeyboardInterrupt))
    loop = Loop()
    with pytest.raises(KeyboardInterrupt), loop.attach(tmp_path, evaluate=loop.compute_loss):
        loop.train(4)
    assert not spikemesh.open(tmp_path).log()


def test_later_evaluation_does_not_make_borrowed_weights_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As above, but the loop goes on, as when a cell runs again. The next evaluation would end normally."""
    loop = Loop()
    with pytest.raises(DataError), loop.attach(tmp_path, evaluate=loop.compute_loss) as swarm:
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(AttachedModel, "unstash", Mock(side_effect=KeyboardInterrupt))
            loop.train(4)
        learner = swarm._node.learner
        with ThreadPoolExecutor(1) as thread:
            loss = thread.submit(learner.evaluate, learner.outer.merged)  # As a job does to check its update.
            hang.wait_until(lambda: learner.loss_requests._requests, lambda: "no request")
            loop.idle_until(loss.done)
        loop.train(4)
    assert not spikemesh.open(tmp_path).log()


@pytest.mark.parametrize("error", [KeyboardInterrupt, MemoryError])
def test_half_rebased_weights_are_not_published_under_a_new_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: type[BaseException]
) -> None:
    """The node restarts after the first round, and the loop's thread fails while it takes the merged weights."""

    def find_copy() -> None:
        monkeypatch.setattr(OuterOptimizer, "rebase", Mock(side_effect=chain([error], repeat(None))))
        monkeypatch.setattr(MemberRounds, "_check_for_copy", Mock())
        raise DuplicateKey("a copy")

    monkeypatch.setattr(MemberRounds, "_check_for_copy", Mock(side_effect=find_copy))
    loop = Loop()
    with pytest.raises(error), loop.attach(tmp_path):
        loop.train(3)
        loop.idle_until(lambda: getattr(OuterOptimizer.rebase, "called", False))
        assert error is MemoryError, "only Ctrl-C reaches the loop"
    assert len(spikemesh.open(tmp_path).log()) == 1


# --- New optimizers


@pytest.mark.parametrize("num_steps", [[4, 8], [0, 12], [4, 2, 6], [1] * 13])
def test_new_optimizer_takes_the_place_of_the_old(tmp_path: Path, num_steps: list[int]) -> None:
    loop = Loop()
    with loop.attach(tmp_path) as swarm:
        for count in num_steps:
            loop.train(count)
            loop = Loop(loop.model)
            Loop().train()  # Another model's optimizer does not count.
        assert swarm.step == sum(num_steps)
    assert len(swarm.run.log()) >= 4


@pytest.mark.parametrize("replaced", [0, 1])
def test_one_of_several_optimizers_is_replaced(tmp_path: Path, replaced: int) -> None:
    model = make_model()
    optimizers = [torch.optim.Adam(model[index].parameters()) for index in (0, 2)]
    with Loop(model, [*optimizers]).attach(tmp_path) as swarm:
        optimizers[replaced] = torch.optim.Adam(model[2 * replaced].parameters())
        for _ in range(5):
            Loop(model).compute_loss().backward()
            for optimizer in optimizers:
                optimizer.step()
        swarm.run.rollback(swarm.run.log()[0].id)
        model.zero_grad()
        hang.wait_until(lambda: not optimizers[replaced].state, lambda: "no reset", optimizers[1].step)
    assert swarm.step >= 5


@pytest.mark.parametrize("attached", ["outer", "inner"])
def test_optimizer_inside_another_is_counted_once(tmp_path: Path, attached: str) -> None:
    model = make_model()
    inner = torch.optim.SGD(model.parameters(), lr=0.01)

    class Wrapper(torch.optim.Optimizer):
        def step(self, closure: Any = None) -> Any:
            return inner.step(closure)

    outer = Wrapper(model.parameters(), {"lr": 0.01})
    with Loop(model, outer if attached == "outer" else inner).attach(tmp_path) as swarm:
        Loop(model, outer).train(7)
    assert swarm.step == 7


@pytest.mark.parametrize("local", [[], ["2.weight"], ["2.*"]])
def test_new_optimizer_trains_only_what_is_shared_or_declared_local(tmp_path: Path, local: list[str]) -> None:
    loop = Loop()
    is_allowed = local == ["2.*"]
    with loop.attach(tmp_path, local=local):
        loop.model[2] = nn.Linear(32, 2)
        before = loop.model[2].weight.clone()
        head = Loop(loop.model, torch.optim.Adam(loop.model[2].parameters()))
        with contextlib.nullcontext() if is_allowed else pytest.raises(ModelMismatch, match="trains 2"):
            head.train(3)
        assert torch.equal(loop.model[2].weight, before) != is_allowed


# --- The guide


def test_accelerate_example_of_the_guide(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    example = GUIDE.read_text().partition("### Accelerate")[2].split("```python\n")[1].partition("```")[0]
    loop = Loop()
    start_loss = loop.compute_loss()
    names = {
        "spikemesh": SimpleNamespace(attach=partial(spikemesh.attach, options=LOOPBACK)),
        "model": loop.model,
        "optimizer": loop.optimizer,
        "loader": torch.utils.data.DataLoader([*zip(INPUTS, TARGETS, strict=True)], batch_size=2),
        "loss_fn": nn.functional.mse_loss,
    }
    exec(example, names)
    assert names["swarm"].step == 4 and loop.compute_loss() < start_loss

"""Replaying and compiling a micro-batch, with stand-ins on the CPU. `tests/gpu` has the real ones."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor, nn
from torch._dynamo.exc import FailOnRecompileLimitHit

from spikemesh.lm.family import Family, FamilyConfig
from spikemesh.lm.train import DevicePlan, compiling, losses
from spikemesh.lm.train.gpu import replay, room
from spikemesh.lm.train.step import Batch, DeviceModel
from spikemesh.models.spiking.layers import compiled
from spikemesh.notices import Code, Notice
from tests.support.replay import assert_same_history, capture_on_cpu, draw_batch, make_steps

PLAN = DevicePlan(micro_batch=2)


@pytest.fixture
def captures(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Grows with each graph that is captured."""
    functions: list[object] = []
    monkeypatch.setattr(compiled, "KERNEL_DEVICES", ())
    monkeypatch.setattr(room, "empty_cache", lambda: None)
    monkeypatch.setattr(replay, "capture", lambda function: functions.append(function) or capture_on_cpu(function))
    return functions


def test_a_replayed_step_equals_the_eager_one_whatever_happens_between_steps(captures: list[object]) -> None:
    notices: list[Notice] = []
    eager, replayed = make_steps(PLAN, notices)
    assert_same_history(eager, replayed, tolerance=1e-6)
    assert replayed.model.plan.replayed and not notices
    assert len(captures) == 5, "at the start, with states, and after the pause, the new plan and the reset"


def skip_kernels(function: Callable[[], Any]) -> tuple[Callable[[], None], Any]:
    return lambda: None, function()


def wait_for_device(function: Callable[[], Any]) -> tuple[Callable[[], None], Any]:
    return capture_on_cpu(lambda: function().loss.item())


@pytest.mark.parametrize("capture", [skip_kernels, wait_for_device])
@pytest.mark.usefixtures("captures")
def test_a_failed_graph_costs_one_notice_and_no_work(capture: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replay, "capture", capture)
    notices: list[Notice] = []
    eager, replayed = make_steps(PLAN, notices)
    for index in range(2):
        assert replayed.run(draw_batch(index), 0.01) == eager.run(draw_batch(index), 0.01)
    assert replayed.model.plan == PLAN
    assert [notice.code for notice in notices] == [Code.PLAN_CHANGED] and "\n" not in notices[0].text


def test_a_graph_that_does_not_fit_shrinks_the_plan(captures: list[object], monkeypatch: pytest.MonkeyPatch) -> None:
    failures = [torch.OutOfMemoryError()]
    capture = replay.capture

    def fail_once(function: Callable[[], Any]) -> Any:
        if failures:
            raise failures.pop()
        return capture(function)

    monkeypatch.setattr(replay, "capture", fail_once)
    eager, replayed = make_steps(PLAN, [])
    assert replayed.run(draw_batch(0), 0.01).loss == pytest.approx(eager.run(draw_batch(0), 0.01).loss)
    assert replayed.model.plan == replace(PLAN, micro_batch=1, replayed=True) and len(captures) == 1


@pytest.mark.usefixtures("captures")
def test_other_work_that_lacks_memory_gets_that_of_the_graph_first() -> None:
    _, replayed = make_steps(PLAN, [])
    replayed.run(draw_batch(0), 0.01)
    failures = [torch.OutOfMemoryError()]

    def work() -> None:
        if failures:
            raise failures.pop()

    replayed.model.run_within_memory(work)
    assert replayed.model.plan.micro_batch == PLAN.micro_batch


def test_a_shorter_last_micro_batch_runs_eagerly_beside_the_graph(captures: list[object]) -> None:
    eager, replayed = make_steps(replace(PLAN, micro_batch=3), [])
    assert replayed.run(draw_batch(0), 0.01) == eager.run(draw_batch(0), 0.01) and len(captures) == 1
    torch.testing.assert_close(replayed.model.module.state_dict(), eager.model.module.state_dict())


class Block(nn.Module):
    def __init__(self, num_loops: int) -> None:
        super().__init__()
        self.num_loops = num_loops
        self.layers = nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.5))
        self.num_passes = nn.Buffer(torch.zeros(()))

    def forward(self, x: Tensor) -> Tensor:
        self.num_passes.add_(1)
        for _ in range(self.num_loops):
            x = x + self.layers(x).tanh() / self.num_loops
        return x


def train_compiled(num_loops: int, *, checkpointing: bool = False) -> tuple[DeviceModel, list[Notice]]:
    class Blocks(Family):
        def build(self) -> nn.Module:
            return nn.Sequential(nn.Embedding(257, 8), Block(num_loops), Block(num_loops), nn.Linear(8, 257))

    family = Blocks(FamilyConfig())
    notices: list[Notice] = []
    plan = replace(PLAN, compiled=True, checkpointing=checkpointing)
    model = DeviceModel(family, family.build(), plan, notices.append)
    model.backward(Batch(draw_batch(0).tokens))
    assert all(values.grad is not None and values.grad.any() for values in model.module.parameters())
    return model, notices


def use_compiler(monkeypatch: pytest.MonkeyPatch, compiler: Callable[[Any], Any]) -> None:
    for module in (compiling, losses):
        monkeypatch.setattr(module, "compile_function", compiler)


@pytest.mark.long
@pytest.mark.parametrize("checkpointing", [False, True])
def test_equal_blocks_are_compiled_once_and_draw_the_same_dropout(
    checkpointing: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    graphs = []
    torch.compiler.reset()

    def keep_graph(graph: Any, _: object) -> Any:
        graphs.append(graph)
        return graph

    use_compiler(monkeypatch, lambda function: torch.compile(function, backend=keep_graph))
    model, notices = train_compiled(1, checkpointing=checkpointing)
    assert model.plan.compiled and not notices
    assert len(graphs) == 2, "one for the blocks, and one for the loss"


def test_the_trial_leaves_no_trace_and_a_later_failure_of_the_compiler_costs_no_step(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    use_compiler(monkeypatch, lambda function: function)
    model, notices = train_compiled(1)
    assert model.module[1].num_passes == 2, "one for each micro-batch"

    use_compiler(monkeypatch, lambda _: Mock(side_effect=FailOnRecompileLimitHit("too many versions")))
    _, norm = model.backward(Batch(draw_batch(1).tokens))
    assert norm > 0 and model.plan == PLAN and len(notices) == 1


def crash(*_: object, **__: object) -> None:
    raise RuntimeError("no working C compiler\nwas found")


@pytest.mark.parametrize(
    ("num_loops", "compiler", "cause"),
    [
        (1, lambda function: lambda *x, **options: 2 * function(*x, **options), "differs"),
        (1, lambda _: crash, "C compiler"),
        (300, lambda _: crash, "operations"),
    ],
)
def test_a_model_that_cannot_be_compiled_trains_all_the_same(
    num_loops: int, compiler: Callable[[Any], Any], cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_compiler(monkeypatch, compiler)
    model, (notice,) = train_compiled(num_loops)
    assert model.plan == PLAN and cause in notice.text and "\n" not in notice.text

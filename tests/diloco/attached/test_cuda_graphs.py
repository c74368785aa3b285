"""`attach` in a loop that replays a CUDA graph. Only torch's answer to whether it is capturing is simulated."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
from torch.optim.adam import adam

from spikemesh.diloco.attached import hooks
from spikemesh.diloco.attached.node import AttachedNode
from spikemesh.errors import ModelMismatch
from spikemesh.notices import Code
from testbed import hang
from tests.diloco.attached.support import Loop, make_model
from tests.support.logs import find_logged

pytestmark = pytest.mark.long

LR = 0.01


@contextmanager
def capture() -> Iterator[None]:
    """Fail if anything reaches the node, whose work would wait for the GPU."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.cuda, "is_initialized", lambda: True)
        patch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
        for method in ("after_step", "log"):
            patch.setattr(AttachedNode, method, lambda *_: pytest.fail("the node was called during a capture"))
        yield


class Graph:
    """Like a CUDA graph, it takes Adam's steps on the tensors that it has seen at first, and runs no hooks."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._parameters = [*loop.model.parameters()]
        states = [loop.optimizer.state[parameter] for parameter in self._parameters]
        self.means = [state["exp_avg"] for state in states]
        self._squares = [state["exp_avg_sq"] for state in states]
        self._steps = [state["step"] for state in states]

    def replay(self) -> None:
        gradients = [*torch.autograd.grad(self._loop.compute_loss(), self._parameters)]
        options = {"beta1": 0.9, "beta2": 0.999, "lr": LR, "weight_decay": 0, "eps": 1e-8}
        tensors = self._parameters, gradients, self.means, self._squares, [], self._steps
        with torch.no_grad():
            adam(*tensors, **options, amsgrad=False, maximize=False)


@pytest.fixture
def loop() -> Loop:
    """A loop that has taken a step to create the optimizer's state, as one must before a capture."""
    model = make_model()
    loop = Loop(model, torch.optim.Adam(model.parameters(), lr=LR))
    loop.train()
    return loop


@pytest.mark.parametrize("is_new_optimizer", [False, True])
def test_capture_is_no_step_and_warns(
    loop: Loop, tmp_path: Path, caplog: pytest.LogCaptureFixture, is_new_optimizer: bool
) -> None:
    with loop.attach(tmp_path, sync_every=1) as swarm:
        with capture():
            if is_new_optimizer:
                loop.optimizer = torch.optim.SGD(loop.model.parameters())
            loop.idle(3)
            swarm.log(loss=torch.tensor(1.0))
            with pytest.raises(ValueError, match="replay"):
                swarm.after_replay()
        assert swarm.step == 0 and len(find_logged(caplog, Code.STEP_CAPTURED)) == 1
        swarm.after_replay()


@pytest.mark.parametrize("logs", [False, True])
def test_unreported_replays_raise_and_their_training_is_kept(loop: Loop, tmp_path: Path, logs: bool) -> None:
    graph = Graph(loop)
    num_replays = 0
    with pytest.raises(ModelMismatch, match="after_replay"), loop.attach(tmp_path, sync_every=50) as swarm:
        loop.train()
        with capture():
            loop.idle()
        while num_replays < 2 * hooks.MAX_LOGS_WITHOUT_REPLAY:
            graph.replay()
            num_replays += 1
            trained = loop.weights
            if logs:
                swarm.log(loss=1.0)
    assert torch.equal(loop.weights, trained) and not swarm.run.log()
    assert num_replays == hooks.MAX_LOGS_WITHOUT_REPLAY * (1 if logs else 2)


def test_reported_replays_end_rounds_and_keep_the_addresses(loop: Loop, tmp_path: Path) -> None:
    graph = Graph(loop)
    addresses = [parameter.data_ptr() for parameter in loop.model.parameters()]
    first_loss = loop.compute_loss()
    with loop.attach(tmp_path, sync_every=3, evaluate=loop.compute_loss) as swarm:
        for _ in range(7):
            graph.replay()
            swarm.after_replay()
    swarm.after_replay()
    assert (swarm.step, len(swarm.run.log())) == (7, 3) and loop.compute_loss() < first_loss
    assert addresses == [parameter.data_ptr() for parameter in loop.model.parameters()]


def test_withheld_update_resets_the_state_that_the_graph_uses(loop: Loop, tmp_path: Path) -> None:
    graph = Graph(loop)
    with loop.attach(tmp_path, sync_every=1) as swarm:
        graph.means[0].fill_(torch.nan)
        graph.replay()
        swarm.after_replay()
    assert loop.optimizer.state[loop.model[0].weight]["exp_avg"] is graph.means[0]
    graph.replay()
    assert loop.weights.isfinite().all()


def test_loop_that_reports_no_replay_is_warned_while_it_trains(
    loop: Loop, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The graph was captured before `attach`, so no hook has ever run."""
    monkeypatch.setattr(hooks, "FIRST_STEP_TIMEOUT_S", 0.0)
    graph = Graph(loop)
    with loop.attach(tmp_path):
        hang.wait_until(lambda: bool(find_logged(caplog, Code.NO_STEP_TAKEN)), lambda: caplog.text, graph.replay)

"""`attach` in one worker's loop: optimizers, rounds, resuming, loading weights, and failures."""

from __future__ import annotations

import copy
import datetime
import io
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from accelerate import Accelerator
from safetensors.torch import load_file
from torch import nn

import spikemesh
from spikemesh.diloco.outer import OuterOptimizer
from spikemesh.errors import ModelMismatch, StoreBusy, StoreFull, TicketError, TrafficLimitReached
from spikemesh.notices import Code
from spikemesh.run.folder import RunFolder
from spikemesh.run.node_thread import find_node
from spikemesh.run.stop import stop_node
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.utils.files.downloads import DATASET_DOWNLOADS
from testbed import hang
from testbed.hang import HANG_S
from tests.diloco.attached.support import INPUTS, Loop, get_relative_error, make_model
from tests.support.logs import find_logged, list_logged_field
from tests.swarm.codec.test_messages import TICKET
from tests.ui.cli.conftest import Run

pytestmark = pytest.mark.long

QUANTIZATION_ERROR = 0.15
OPTIMIZERS = sorted(
    name
    for name, kind in vars(torch.optim).items()
    if isinstance(kind, type) and issubclass(kind, torch.optim.Optimizer) and name not in ("Optimizer", "SparseAdam")
)


def make_loop(name: str, **options: float) -> Loop:
    model = make_model()
    parameters = [parameter for parameter in model.parameters() if name != "Muon" or parameter.ndim == 2]
    return Loop(model, getattr(torch.optim, name)(parameters, **options))


@pytest.mark.parametrize(
    ("name", "options"),
    [*((name, {}) for name in OPTIMIZERS), ("Adam", {"lr": 1e-6}), ("Adam", {"lr": 1.0}), ("SGD", {"lr": 1e-6})],
)
def test_partial_round_reaches_the_merged_weights(tmp_path: Path, name: str, options: dict[str, float]) -> None:
    plain = make_loop(name, **options)
    attached = make_loop(name, **options)
    start = plain.weights
    plain.train(10)
    with attached.attach(tmp_path, sync_every=50) as swarm:
        attached.train(10)
        assert torch.equal(attached.weights, plain.weights)
    assert len(swarm.run.log()) == 1
    assert 0 < get_relative_error(attached.weights - start, plain.weights - start) < QUANTIZATION_ERROR
    attached.optimizer.state.clear()  # A rollback does this.
    attached.train()


def test_unused_rows_of_a_sparse_embedding_stay_as_they_are(tmp_path: Path) -> None:
    model = nn.Embedding(100, 4, sparse=True)
    start = model.weight.detach().clone()
    optimizer = torch.optim.SparseAdam(model.parameters())
    with Loop(model, optimizer).attach(tmp_path):
        for _ in range(7):
            model(torch.tensor([0, 1])).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
    assert (model.weight != start).any(1).nonzero().flatten().tolist() == [0, 1]


def test_only_steps_that_are_taken_count(tmp_path: Path) -> None:
    """Gradient accumulation, a step that AMP skips, and an optimizer whose `step` calls that of its base class."""

    class Derived(torch.optim.SGD):
        def step(self, closure: Any = None) -> Any:
            return super().step(closure)

    model = make_model()
    torch.optim.SGD(model.parameters())  # From now on, the base class also runs the hooks.
    loop = Loop(model, Derived(model.parameters(), lr=0.1))
    scaler = torch.amp.GradScaler("cpu")
    with loop.attach(tmp_path) as swarm:
        for index in range(8):
            for _ in range(2):
                with torch.autocast("cpu"):
                    loss = loop.compute_loss()
                scaler.scale(loss * (torch.inf if index == 4 else 1)).backward()
                swarm.log(loss=loss, num_tokens=5)
            scaler.step(loop.optimizer)
            scaler.update()
            loop.optimizer.zero_grad()
    assert swarm.step == 7
    assert [entry.num_tokens for entry in swarm.run.log()] == [30, 40, 10]


def test_logged_loss_may_be_overwritten(tmp_path: Path) -> None:
    """A CUDA graph reuses the memory of its outputs in the next forward pass."""
    loop = Loop()
    with loop.attach(tmp_path) as swarm:
        loss = torch.tensor(0.25)
        swarm.log(loss=loss)
        loss.fill_(7.0)
        loop.train()
    assert swarm.run.statistics().worker.loss == 0.25


def test_wrappers_do_not_change_the_run(tmp_path: Path) -> None:
    loop = Loop()
    compiled = Loop(torch.compile(loop.model, backend="aot_eager"), Accelerator(cpu=True).prepare(loop.optimizer))
    with compiled.attach(tmp_path):
        compiled.train(4)
    other = Loop(make_model(seed=5))
    step = torch.compile(other.optimizer.step, backend="eager")
    with other.attach(tmp_path) as swarm:
        assert torch.equal(other.weights, loop.weights)
        other.compute_loss().backward()
        step()
    assert (swarm.step, len(swarm.run.log())) == (5, 3)


def test_several_optimizers_take_one_step_together(tmp_path: Path) -> None:
    model = make_model()
    optimizers = [torch.optim.SGD(model[2].parameters(), lr=0.1), torch.optim.Adam(model[0].parameters())]
    with Loop(model, optimizers).attach(tmp_path, sync_every=1) as swarm:
        for _ in range(3):
            hidden = model[:2](INPUTS)
            model[2](hidden.detach()).square().mean().backward()
            optimizers[0].step()
            model[2](hidden).square().mean().backward()  # This fails if the first layer was written to.
            optimizers[1].step()
    assert (swarm.step, swarm.run.statistics().num_parameters) == (3, 8 * 32 + 32 + 32 * 2 + 2)


def test_resuming_restores_weights_buffers_and_step_but_not_the_optimizer(tmp_path: Path) -> None:
    first = Loop(make_model(batch_norm=True))
    second = Loop(make_model(seed=5, batch_norm=True))
    with first.attach(tmp_path) as before:
        first.train(4)
    with second.attach(tmp_path) as after:
        torch.testing.assert_close(second.model.state_dict(), first.model.state_dict(), rtol=0, atol=0)
        assert (after.step, after.digest) == (4, before.digest) and after.data_seed != before.data_seed
        assert not second.optimizer.state
    assert len(after.run.log()) == 2, "a worker that takes no step publishes nothing"


@pytest.mark.parametrize("part", ["", "2"])
def test_step_from_loaded_weights_is_refused(tmp_path: Path, caplog: pytest.LogCaptureFixture, part: str) -> None:
    loop = Loop()
    other = make_model(seed=5).get_submodule(part)
    swarm = loop.attach(tmp_path, sync_every=50)
    with pytest.raises(ModelMismatch, match="load_state_dict"), swarm:
        caplog.clear()
        loop.train(2)
        trained = loop.weights
        snapshot = copy.deepcopy(loop.model)
        torch.save(loop.model, io.BytesIO())
        loop.model.load_state_dict(make_model(seed=6).state_dict())
        loop.model.load_state_dict(snapshot.state_dict())  # Swapping weights in and out is fine.
        snapshot.load_state_dict(make_model(seed=6).state_dict())
        loop.idle()
        assert not caplog.records
        loop.model.get_submodule(part).load_state_dict(other.state_dict())
        assert torch.equal(loop.model[2].weight, make_model(seed=5)[2].weight)
        with pytest.raises(ModelMismatch, match="load_state_dict"):
            loop.train()
        assert torch.equal(loop.weights, trained) and swarm.step == 3
        loop.model.load_state_dict(make_model(seed=6).state_dict())
    assert len(swarm.run.log()) == 1, "closing publishes the training before it raises"
    assert get_relative_error(loop.weights, trained) < 0.05


def test_rollback_clears_the_optimizer_but_not_the_schedule(tmp_path: Path) -> None:
    loop = Loop()
    start = loop.weights
    scheduler = torch.optim.lr_scheduler.ExponentialLR(loop.optimizer, 0.9)
    with loop.attach(tmp_path) as swarm:
        for _ in range(7):
            loop.train()
            scheduler.step()
        swarm.run.rollback(swarm.run.log()[0].id)
        loop.idle_until(lambda: not loop.optimizer.state)
        assert torch.equal(loop.weights, start)
        assert loop.optimizer.param_groups[0]["lr"] == pytest.approx(1e-2 * 0.9**7)
        loop.train(3)
    assert not torch.equal(loop.weights, start) and swarm.run.log()[-1].state == "merged"


@pytest.mark.parametrize("fault", ["learning rate", "not finite", "loss"])
def test_self_check_withholds_a_bad_round(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, run: Run, fault: str
) -> None:
    Loop(make_model(batch_norm=True)).attach(tmp_path, max_change=9.0 if fault == "loss" else None).close()
    loop = Loop(make_model(batch_norm=True), lr=5.0 if fault == "learning rate" else 1e-2)
    with loop.attach(tmp_path, evaluate=loop.compute_loss if fault == "loss" else None) as swarm:
        start = loop.weights
        if fault != "learning rate":
            loop.model[0].bias.data += torch.nan if fault == "not finite" else 10.0
        loop.train(3)
        assert torch.equal(loop.weights, start) and not loop.optimizer.state
        assert all(buffer.isfinite().all() for buffer in loop.model.buffers())
    assert all(entry.num_bytes and not entry.loss_change_nats for entry in swarm.run.log())
    assert torch.equal(loop.weights, start)
    (reason,) = list_logged_field(caplog, Code.OWN_UPDATE_WITHHELD, "reason")
    assert {"learning rate": "max_change", "not finite": "finite", "loss": "held-out loss"}[fault] in reason
    assert "1 update of yours" in run("status", tmp_path)[1]


def test_folder_always_yields_finite_buffers(tmp_path: Path, run: Run) -> None:
    folder = tmp_path / "run"
    out = tmp_path / "out.safetensors"
    loop = Loop(make_model(batch_norm=True))
    loop.attach(folder).close()
    assert "the model has 0 updates" in run("export", folder, "-o", out)[1]
    with loop.attach(folder):
        loop.model[1].running_mean[0] = torch.nan
        loop.train(2)
    assert "the model has 1 update\n" in run("export", folder, "-o", out, "--force")[1]
    state = load_file(out)
    assert state["1.running_mean"].isfinite().all() and state["1.num_batches_tracked"] == 0
    assert run("doctor", folder)[0] == 0
    (folder / "local" / "progress").write_bytes(b"damaged")
    code, report, _ = run("doctor", folder, "--json")
    assert code == 6 and "progress is damaged" in report


def test_swarm_in_a_running_block_keeps_its_folder(tmp_path: Path) -> None:
    with Loop().attach(tmp_path) as swarm:
        for attempt in (lambda: Loop().attach(tmp_path), swarm.run.leave):
            with pytest.raises(StoreBusy, match=r"this process .* call close\(\)"):
                attempt()


def test_rising_schedule_passes_the_self_check(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    loop = Loop(lr=1e-4)
    with loop.attach(tmp_path) as swarm:
        caplog.clear()
        loop.optimizer.param_groups[0]["lr"] = 3e-3
        loop.train(6)
        assert not caplog.records
        loop.optimizer.param_groups[0]["lr"] = 0.1
        loop.train(3)
    assert len(swarm.run.log()) == 4 and find_logged(caplog, Code.UPDATE_CLIPPED)


def test_evaluation_does_not_affect_training(tmp_path: Path) -> None:
    class Leaky(nn.Module):
        """Carries state from one call to the next, like snnTorch's neurons."""

        def __init__(self) -> None:
            super().__init__()
            self.register_buffer("potential", torch.zeros(()), persistent=False)

        def forward(self, current: torch.Tensor) -> torch.Tensor:
            self.potential = 0.5 * self.potential.detach() + current + torch.rand_like(current)
            return self.potential

    def train(folder: str, *, evaluate: bool) -> tuple[torch.Tensor, spikemesh.Run]:
        loop = Loop(make_model(batch_norm=True).extend([nn.Dropout(0.2), Leaky()]))
        loop.model[1].eval()
        with loop.attach(tmp_path / folder, evaluate=loop.compute_loss if evaluate else None) as swarm:
            loop.train(10)
        return loop.weights, swarm.run

    (expected, _) = train("plain", evaluate=False)
    (actual, handle) = train("evaluated", evaluate=True)
    assert torch.equal(actual, expected)
    assert all(entry.loss_change_nats for entry in handle.log())


def test_round_is_published_in_the_background(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The loop takes a step while the update is being compressed, and publishing then needs no further step."""
    has_stepped = threading.Event()
    compute_update = OuterOptimizer.compute_update

    def wait_and_compute(*args: Any, **options: Any) -> Any:
        assert has_stepped.wait(HANG_S)
        return compute_update(*args, **options)

    monkeypatch.setattr(OuterOptimizer, "compute_update", wait_and_compute)
    loop = Loop()
    with loop.attach(tmp_path, sync_every=8) as swarm:
        loop.train(9)
        has_stepped.set()
        hang.wait_until(lambda: bool(swarm.run.log()), lambda: "no update")


def test_loss_that_is_never_logged_is_not_reported_as_infinite(tmp_path: Path) -> None:
    loop = Loop()
    with loop.attach(tmp_path) as swarm:
        loop.train(2)
        hang.wait_until(lambda: getattr(swarm.run.statistics().worker, "step", 0) == 2, swarm.run.statistics)
        assert not swarm.run.statistics().worker.notices


def test_pause_does_not_stop_the_loop(tmp_path: Path) -> None:
    loop = Loop()
    with loop.attach(tmp_path) as swarm:
        swarm.run.pause()
        loop.train(100)
        assert len(swarm.run.log()) <= 1
        trained = loop.weights
    assert get_relative_error(loop.weights, trained) < QUANTIZATION_ERROR


def test_stopped_node_does_not_stop_the_loop(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    loop = Loop()
    with loop.attach(tmp_path):
        loop.train(1)
        stop_node(tmp_path)
        hang.wait_until(lambda: find_node(tmp_path) is None, lambda: "the node's thread to end")
        before = loop.weights
        loop.train(10)
    assert not torch.equal(loop.weights, before) and find_logged(caplog, Code.TRAINING_WITHOUT_NODE)


def test_traffic_limit_stops_the_node_but_not_the_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("spikemesh.run.costs.traffic.get_today", lambda: datetime.date(2030, 1, 1))
    loop = Loop()
    with loop.attach(tmp_path) as swarm:
        loop.train(1)
        folder = RunFolder(tmp_path)
        folder.write_config(folder.read_config().with_options({"monthly-gb": 20}))
        DATASET_DOWNLOADS.add(20 * 10**9)
        hang.wait_until(lambda: find_node(tmp_path) is None, swarm.run.statistics)
        loop.train(10)
    assert find_logged(caplog, Code.TRAINING_WITHOUT_NODE) and "monthly-gb" in caplog.text
    with pytest.raises(TrafficLimitReached):
        loop.attach(tmp_path)


def test_full_disk_keeps_the_training_and_is_raised_on_exit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    plain = Loop()
    loop = Loop()
    plain.train(10)
    monkeypatch.setattr(Ledger, "insert", Mock(side_effect=StoreFull("the disk is full")))
    with pytest.raises(StoreFull), loop.attach(tmp_path):
        loop.train(10)
    assert torch.equal(loop.weights, plain.weights) and find_logged(caplog, Code.TRAINING_WITHOUT_NODE)


def test_script_without_close_exits_and_publishes(tmp_path: Path) -> None:
    """The forked processes of a `DataLoader` must neither close the swarm nor keep its folder locked."""
    script = """
import sys, torch
from tests.diloco.attached.support import Loop
loop, loader = Loop(), torch.utils.data.DataLoader(range(2), num_workers=1, persistent_workers=True)
with loop.attach(sys.argv[1]):
    [loop.train() for _ in loader]
loop.attach(sys.argv[1])
[loop.train() for _ in torch.utils.data.DataLoader(range(2), num_workers=1)]
"""
    done = subprocess.run([sys.executable, "-c", script, tmp_path], timeout=HANG_S, capture_output=True, text=True)
    assert done.returncode == 0 and done.stderr.count("\n") == 2, done.stderr
    assert len(spikemesh.open(tmp_path).log()) == 2


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"sync_every": 0}, "sync_every"),
        ({"topk_fraction": 25}, "topk_fraction"),
        ({"buckets": "shared"}, "list of buckets"),
        ({"options": {"port": 1}}, "port"),
        ({"folder": "elsewhere"}, "only to a ticket"),
    ],
)
def test_bad_argument_creates_nothing(tmp_path: Path, options: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Loop().attach(tmp_path / "run", **options)
    assert not any(tmp_path.iterdir())


def test_wrong_run_creates_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (own_file := Path("status.json")).write_text("mine")
    for source in ("", " ", None, ".", own_file, TICKET[3:], f'"{TICKET}"', TICKET[:60]):
        with pytest.raises((ValueError, TicketError)):
            Loop().attach(source)
    with pytest.raises(TicketError, match="contains other files"):
        Loop().attach(TICKET, folder=".")
    assert [*Path().iterdir()] == [own_file] and own_file.read_text() == "mine"


def test_training_without_an_optimizer_is_not_discarded(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with (loop := Loop()).attach(tmp_path):
        loop.model[0].bias.data += 0.01
        trained = loop.weights
    assert torch.equal(loop.weights, trained) and find_logged(caplog, Code.NO_STEP_TAKEN)


def test_unusable_model_creates_nothing(tmp_path: Path) -> None:
    broken = make_model()
    broken[0].bias.data[0] = torch.inf
    for loop, message in [
        (Loop(make_model(), torch.optim.SGD(make_model().parameters())), "not in the model"),
        (Loop(make_model().requires_grad_(False)), "nothing to train"),
        (Loop(nn.LazyLinear(2)), "lazy module"),
        (Loop(make_model().to("meta")), "meta device"),
        (Loop(broken), "0.bias contains infinity"),
        (Loop(make_model(), "adam"), "expected a torch.optim.Optimizer"),
    ]:
        with pytest.raises(ValueError, match=message):
            loop.attach(tmp_path / "run")
    assert not any(tmp_path.iterdir())

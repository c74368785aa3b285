"""Several attached workers in one process, connected over real sockets, and the commands that work on their runs."""

from __future__ import annotations

import doctest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import safetensors.torch
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.utils import prune

import spikemesh
from spikemesh.diloco.attached import swarm as swarm_module
from spikemesh.diloco.outer import OuterOptimizer
from spikemesh.errors import ModelMismatch, SpikemeshError, StoreBusy, TicketError
from spikemesh.notices import Code
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_records
from spikemesh.swarm.codec import BlobPart, decode_message
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.transport import PeerAddress
from spikemesh.swarm.transport.p2p import P2PTransport
from testbed import hang
from testbed.deltas import decode_delta
from testbed.volunteers.join import create_fake_run
from tests.diloco.attached.support import LOOPBACK, Loop, make_model
from tests.support.logs import find_logged, list_logged_field
from tests.ui.cli.conftest import Run


@pytest.mark.long
def test_docstring_example(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert doctest.testmod(swarm_module) == (0, 5)


def test_workers_start_together_and_end_with_the_same_weights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The joiners share a working directory, and train for different numbers of steps."""
    monkeypatch.chdir(tmp_path)
    loops = [Loop(make_model(seed, batch_norm=True)) for seed in range(3)]
    initial_loss = loops[0].compute_loss()

    def train(index: int, source: str) -> spikemesh.Swarm:
        with loops[index].attach(source, workers=3) as swarm:
            loops[index].train(4 + 3 * index)
        return swarm

    with ThreadPoolExecutor(3) as threads:
        futures = [threads.submit(train, 0, "first")]
        hang.wait_until(lambda: Path("first/ticket").exists() or futures[0].done(), lambda: "no ticket")
        futures += [threads.submit(train, index, spikemesh.open("first").ticket) for index in (1, 2)]
        swarms = [future.result() for future in futures]
    assert len({swarm.digest for swarm in swarms}) == 1 and len({swarm.data_seed for swarm in swarms}) == 3
    assert all(torch.equal(loop.weights, loops[0].weights) for loop in loops)
    assert all(torch.equal(loop.model[1].running_var, loops[0].model[1].running_var) for loop in loops)
    assert len(swarms[0].run.log()) == 2 + 3 + 4 and loops[0].compute_loss() < initial_loss


@pytest.mark.long
def test_worker_says_that_it_resumes_without_its_group(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    loop = Loop(make_model(0))
    with loop.attach(tmp_path / "run"):
        loop.train(3)
    assert not find_logged(caplog, Code.RUN_ALREADY_STARTED)
    with loop.attach(tmp_path / "run", workers=2):
        assert list_logged_field(caplog, Code.RUN_ALREADY_STARTED, "num_workers") == [2]


@pytest.mark.long
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_half_precision_keeps_updates_below_its_resolution(tmp_path: Path, dtype: torch.dtype) -> None:
    """Each update is a third of the weights' resolution. They must add up, and the receiver must not undo them."""
    sender, receiver = (Loop(nn.Linear(8, 2, bias=False).to(kind)) for kind in (torch.float32, dtype))
    nn.init.ones_(sender.model.weight)
    with (
        sender.attach(tmp_path / "sender", topk_fraction=1.0) as swarm,
        receiver.attach(swarm.invite(), folder=tmp_path / "receiver"),
    ):
        for _ in range(12):
            sender.model.weight.data += torch.finfo(dtype).eps / 3
            sender.idle(3)
            receiver.idle(3)
        receiver.idle_until(lambda: receiver.weights.min() > 1)
    assert (receiver.weights - 1).min() >= torch.finfo(dtype).eps


def record_downloads(monkeypatch: pytest.MonkeyPatch) -> dict[bytes, bytes]:
    """Return a dict that collects, by hash, the small blobs that any node receives over QUIC."""
    blobs = {}
    request = P2PTransport.request

    async def request_and_record(self: P2PTransport, peer: PeerAddress, message: bytes, **options: Any) -> bytes:
        data = await request(self, peer, message, **options)
        reply = decode_message(data)
        if isinstance(reply, BlobPart):
            blobs[decode_message(message).hash] = reply.data
        return data

    monkeypatch.setattr(P2PTransport, "request", request_and_record)
    return blobs


@pytest.mark.long
def test_only_unpruned_weights_are_on_the_wire(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The sender changes its pruned weights too, and without top-k selection nothing else could hold them back."""
    blobs = record_downloads(monkeypatch)
    torch.manual_seed(0)
    layers = (nn.Linear(64, 32, bias=False) for _ in range(2))
    sender, receiver = (Loop(prune.random_unstructured(layer, "weight", 0.75)) for layer in layers)
    weights = sender.model.weight_orig.data
    is_kept = sender.model.weight_mask == 1
    initial = weights[is_kept]
    change = 0.01 * torch.randn_like(weights).sign()
    with (
        sender.attach(tmp_path / "sender", topk_fraction=1.0) as swarm,
        receiver.attach(swarm.invite(), folder=tmp_path / "receiver"),
    ):
        weights += change
        sender.idle(3)
        receiver.idle_until(lambda: not torch.equal(receiver.model.weight_orig[is_kept], initial))

    folder = RunFolder(tmp_path / "receiver")
    genesis = folder.read_genesis()
    tensors = safetensors.torch.load(blobs[genesis.init_hash])
    assert tensors.keys() == {"theta0", "mask.weight_orig"}
    assert torch.equal(tensors["theta0"], initial)
    # The receiver may have published a round of its own while it waited.
    sender_id = Identity.load_or_create(tmp_path / "sender").id
    updates = [record.body for record in read_records(folder.path) if record.body.signer == sender_id]
    update = min(updates, key=lambda body: body.seq)
    delta = decode_delta(blobs[update.delta_hash], num_coordinates=64 * 32 // 4)
    sent = torch.from_numpy(delta.dequantize(genesis.fixed_point_exponent))
    torch.testing.assert_close(sent, change[is_kept], rtol=0.2, atol=0)


@pytest.mark.long
def test_joining_adopts_the_masks_and_pruned_weights_stay_zero(tmp_path: Path, run: Run) -> None:
    first, second, exported = (Loop(make_model(seed)) for seed in range(3))
    for loop in (first, second, exported):
        prune.random_unstructured(loop.model[0], "weight", 0.75)
    is_pruned = first.model[0].weight_mask == 0
    with first.attach(tmp_path / "first") as swarm, second.attach(swarm.invite(), folder=tmp_path / "second"):
        assert torch.equal(second.model[0].weight_mask, first.model[0].weight_mask)
        second.train(7)
    assert swarm.run.statistics().num_parameters == 8 * 32 // 4 + 32 + 32 * 2 + 2
    assert run("export", tmp_path / "first", "-o", tmp_path / "out.safetensors")[0] == 0
    exported.model.load_state_dict(load_file(tmp_path / "out.safetensors"))
    for loop in (first, second, exported):
        assert not loop.model[0].weight_orig[is_pruned].any() and loop.compute_loss() == first.compute_loss()


def make_full_model(*, width: int = 8, tie: bool = True, freeze: bool = True) -> nn.Sequential:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, width), nn.BatchNorm1d(width))
    model[1].weight = model[0].weight if tie else model[1].weight
    return model.append(nn.Linear(width, 2).requires_grad_(not freeze))


@pytest.mark.long
@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: make_full_model(width=9), r"2.bias is trainable with shape \[8\] in the run, but .*\[9\]"),
        (lambda: make_full_model(tie=False), "1.weight is tied to 0.weight in the run"),
        (lambda: make_full_model(freeze=False), "4.bias is frozen"),
        (lambda: make_full_model().append(nn.PReLU()), "5.weight is missing in the run"),
    ],
)
def test_different_model_is_refused(tmp_path: Path, make: Callable[[], nn.Module], message: str) -> None:
    other = Loop(make())
    before = other.weights
    with Loop(make_full_model()).attach(tmp_path / "first") as swarm, pytest.raises(ModelMismatch, match=message):
        other.attach(swarm.invite(), folder=tmp_path / "second")
    with pytest.raises(ModelMismatch, match=message):
        other.attach(tmp_path / "first")
    assert torch.equal(other.weights, before) and not (tmp_path / "second").exists()


@pytest.mark.long
def test_attached_model_stays_out_of_public_runs(tmp_path: Path) -> None:
    bucket = tmp_path / "bucket"
    public = spikemesh.create(tmp_path / "public", preset="tiny", buckets=[bucket], public=True)
    with pytest.raises(ModelMismatch, match="is public"):
        Loop().attach(public.ticket, folder=tmp_path / "guest", buckets=[bucket])

    Loop().attach(tmp_path / "private").close()
    with pytest.raises(ValueError, match="only in private runs"):
        spikemesh.create(tmp_path / "continued", init_from=tmp_path / "private", public=True)
    assert not (tmp_path / "guest").exists() and not (tmp_path / "continued").exists()


@pytest.mark.long
def test_base_model_may_be_loaded_in_half_precision(tmp_path: Path) -> None:
    for dtype in (torch.float32, torch.bfloat16, torch.float16):
        Loop(make_full_model(width=64).to(dtype)).attach(tmp_path).close()


@pytest.mark.long
def test_node_that_never_trained_exports_the_whole_model(tmp_path: Path, run: Run) -> None:
    loop = Loop(make_full_model())
    out = tmp_path / "model.safetensors"
    with loop.attach(tmp_path / "worker") as swarm:
        loop.train(4)
        relay = spikemesh.join(swarm.invite(), tmp_path / "relay", **LOOPBACK)
        with relay, pytest.raises(SpikemeshError, match="only stores and forwards"):
            relay.wait(hang.HANG_S)
    assert "Name it model.safetensors" in " ".join(run("export", tmp_path / "worker", "-o", "model.pt")[2].split())
    assert run("export", tmp_path / "relay", "-o", out)[0] == 0
    assert load_file(out).keys() == loop.model.state_dict().keys()
    assert torch.equal(load_file(out)["4.weight"], loop.model[4].weight)
    assert run("export", tmp_path / "worker", "-o", out, "--force")[0] == 0
    torch.testing.assert_close(load_file(out), dict(loop.model.state_dict()), rtol=0, atol=0)


@pytest.mark.long
def test_commands_use_the_unit_of_the_loss_or_say_what_they_need(tmp_path: Path, run: Run) -> None:
    loop = Loop()
    folder = tmp_path / "run"
    with loop.attach(folder, evaluate=lambda: 0.75) as swarm:
        swarm.log(loss=0.25)
        loop.train(4)
    status = run("status", folder)[1]
    log = run("admin", "log", folder)[1]
    assert "2 rounds, loss 0.25" in status and "held-out loss 0.75" in status and "bpb" not in status + log
    assert run("admin", "rollback", folder, swarm.run.log()[1].id[:10], "--yes")[0] == 0
    for command in (
        ["generate", folder],
        ["eval", folder, "--data", __file__],
        ["admin", "log", folder, "--measure"],
    ):
        assert run(*command)[0] == 3, command
    with pytest.raises(ModelMismatch):
        spikemesh.open(folder).log(measure=True)
    with pytest.raises(ModelMismatch, match=r"spikemesh\.attach"):
        spikemesh.export_hf(folder, tmp_path / "out")
    for options in (["out", "--format", "hf"], ["out.safetensors", "--quantize", "int8"]):
        code, _, err = run("export", folder, "-o", tmp_path / options[0], *options[1:])
        assert code == 2 and "Omit --format and --quantize" in " ".join(err.split())
    assert not list(tmp_path.glob("out*"))


@pytest.mark.long
def test_run_that_cannot_be_joined_is_explained(tmp_path: Path) -> None:
    with pytest.raises(ModelMismatch, match=r"spikemesh join TICKET"):
        Loop().attach(create_fake_run(tmp_path / "builtin").path)
    with (loop := Loop()).attach(tmp_path / "first") as swarm:
        with pytest.raises(StoreBusy, match=r"spikemesh ticket"):
            Loop().attach(tmp_path / "first")
        with pytest.raises(TicketError, match="no invite"):
            Loop().attach(swarm.run.get_ticket(invite=False), folder=tmp_path / "second")
        with pytest.raises(TicketError):
            Loop().attach(swarm.invite()[:-9], folder=tmp_path / "third")
        with pytest.raises(TicketError, match=r"different run.*--folder"):
            Loop().attach(swarm.invite(), folder=tmp_path / "builtin")
        with pytest.raises(ValueError, match="attached already"):
            loop.attach(tmp_path / "fourth")


@pytest.mark.long
def test_banned_worker_keeps_its_own_weights(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    loop = Loop()
    plain = Loop()
    with (
        Loop().attach(tmp_path / "admin") as swarm,
        loop.attach(swarm.invite("eve"), folder=tmp_path / "eve", exit_timeout_s=0) as other,
    ):
        swarm.run.ban(invite="eve")
        hang.wait_until(lambda: other.run.statistics().role == "revoked", other.run.statistics)
    with loop.attach(tmp_path / "eve", exit_timeout_s=0):
        loop.train(10)
    plain.train(10)
    assert torch.equal(loop.weights, plain.weights) and find_logged(caplog, Code.LAST_ROUND_UNPUBLISHED)


@pytest.mark.long
def test_worker_that_is_banned_in_its_last_round_keeps_its_own_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    loop = Loop()
    compute_update = Mock(side_effect=AssertionError)
    with (
        Loop().attach(tmp_path / "admin") as swarm,
        loop.attach(swarm.invite("eve"), folder=tmp_path / "eve", exit_timeout_s=0) as other,
    ):
        loop.train(5)
        trained = loop.weights
        monkeypatch.setattr(OuterOptimizer, "compute_update", compute_update)
        swarm.run.ban(invite="eve")
        hang.wait_until(lambda: other.run.statistics().role in ("revoked", "banned"), other.run.statistics)
    assert not compute_update.called, "a banned node ends no round"
    assert find_logged(caplog, Code.LAST_ROUND_UNPUBLISHED)
    torch.testing.assert_close(loop.weights, trained, rtol=0, atol=1e-6)

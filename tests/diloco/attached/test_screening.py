"""The sealer of an attached model pools its guests' updates, and screens them without disturbing its own training."""

from __future__ import annotations

import copy
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import prune

import spikemesh
from benchmarks.swarm.support import attached_ranks
from spikemesh.diloco.attached import screening
from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.errors import SpikemeshError
from spikemesh.notices import Code
from spikemesh.run.folder import RunFolder
from tests import hang
from tests.diloco.attached.support import INPUTS, TARGETS, Loop, make_model
from tests.support.logs import find_logged


def compute_sample_loss(model: nn.Module, seed: int) -> Tensor:
    rows = torch.randint(len(INPUTS), (16,), generator=torch.Generator().manual_seed(seed))
    return (model(INPUTS[rows]) - TARGETS[rows]).square().mean()


def attach_sealer(loop: Loop, folder: Path) -> spikemesh.Swarm:
    return loop.attach(folder, public=True, sample_loss=partial(compute_sample_loss, loop.model), sync_every=1 << 20)


def test_measuring_leaves_gradients_buffers_and_randomness_alone() -> None:
    loop = Loop(nn.Sequential(make_model(batch_norm=True), nn.Dropout()))
    loop.train(2)
    model = loop.model
    attached = AttachedModel(model, [loop.optimizer], None, lambda seed: compute_sample_loss(model, seed))
    state = copy.deepcopy(model.state_dict())
    gradients = [parameter.grad.clone() for parameter in model.parameters()]
    random_state = torch.get_rng_state()

    with torch.no_grad():  # Some loops call `optimizer.step()` in this mode.
        gradient = attached.compute_gradient([5])
    first, other, again = attached.compute_losses([5, 6, 5])
    assert first == again != other, "a seed also fixes the dropout"
    assert torch.equal(torch.get_rng_state(), random_state) and model.training
    torch.testing.assert_close(model.state_dict(), state, rtol=0, atol=0)
    torch.testing.assert_close([parameter.grad for parameter in model.parameters()], gradients, rtol=0, atol=0)

    model.zero_grad()
    torch.manual_seed(5)
    compute_sample_loss(model, 5).backward()
    torch.testing.assert_close(gradient, {name: parameter.grad for name, parameter in model.named_parameters()})


@pytest.mark.long
def test_honest_guest_is_pooled_and_an_attacker_is_not(tmp_path: Path) -> None:
    admin, guest = (Loop(make_model(seed)) for seed in range(2))
    model = make_model(2)
    attacker = Loop(model, torch.optim.AdamW(model.parameters(), lr=1e-2, maximize=True))
    for loop in (admin, guest, attacker):
        loop.model.register_buffer("count", torch.zeros(()))
    initial_loss = admin.compute_loss().item()
    with attach_sealer(admin, tmp_path / "admin") as swarm:
        pooler = swarm._node._service.session.node.context.pooler
        for name, loop in (("guest", guest), ("attacker", attacker)):
            with loop.attach(swarm.invite(), folder=tmp_path / name, exit_timeout_s=0):
                loop.model.count += 1  # A sealer would refuse an update with buffers.
                loop.train(3)  # The admin's loop takes no step meanwhile, and the guest does not wait for it.
                key = RunFolder(tmp_path / name).read_node_id()
                admin.idle_until(lambda: key in pooler.guests)  # noqa: B023
    pools = [entry for entry in swarm.run.log() if entry.guests is not None]
    assert {work.key for pool in pools for work in pool.guests} == {RunFolder(tmp_path / "guest").read_node_id().hex()}
    assert pools[0].loss_change_nats < 0 and admin.compute_loss().item() < initial_loss


@pytest.mark.long
def test_only_a_running_loop_measures(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    loop = Loop()
    prune.l1_unstructured(loop.model[0], "weight", 0.5)
    with ThreadPoolExecutor(1) as thread, attach_sealer(loop, tmp_path / "run") as swarm:
        screener = swarm._node._training.screener
        theta = swarm._node.learner.outer.merged[:]
        weights = loop.weights
        gradient = thread.submit(screener.compute_gradient, theta / 2)
        loop.idle_until(gradient.done)
        losses = thread.submit(screener.compare_losses, theta / 2, theta / 2 - 0.01 * gradient.result())
        loop.idle_until(losses.done)
        before, after = losses.result()
        assert after.mean() < before.mean() and torch.equal(loop.weights, weights)

        with monkeypatch.context() as patch, pytest.raises(SpikemeshError):
            patch.setattr(screening, "MAX_WAIT_S", 0.01)
            screener.compute_gradient(theta)  # The loop takes no step.
    with pytest.raises(SpikemeshError):
        screener.compute_gradient(theta)


@pytest.mark.long
def test_sealer_without_a_usable_loss_is_told_at_its_start(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    loop = Loop()
    for sample_loss in (lambda _: loop.compute_loss().detach(), lambda _: 1.0):
        with pytest.raises(TypeError, match="sample_loss"):
            loop.attach(tmp_path / "run", public=True, sample_loss=sample_loss)
        assert not (tmp_path / "run").exists()
    attach_sealer(loop, tmp_path / "run").close()
    assert not find_logged(caplog, Code.SEALER_LACKS_LOSS)
    loop.attach(tmp_path / "run").close()
    assert find_logged(caplog, Code.SEALER_LACKS_LOSS)


RANKS = """
import copy, os, sys, torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from spikemesh.diloco.attached.model import AttachedModel

rank = 0 if os.fork() else 1  # Both ranks thus share the time of the imports.
dist.init_process_group("gloo", f"file://{sys.argv[1]}/rendezvous", rank=rank, world_size=2)
torch.manual_seed(0)
plain = torch.nn.Sequential(torch.nn.Linear(4, 6), torch.nn.Linear(6, 2))
inputs = torch.randn(8, 4)
plain(inputs[3]).square().mean().backward()
expected = {name: values.grad for name, values in plain.named_parameters()}

for wrap in (lambda model: torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True), fully_shard):
    results = []
    for is_measuring in (False, True):
        model = wrap(copy.deepcopy(plain))
        optimizer = torch.optim.SGD(model.parameters(), lr=0)
        attached = AttachedModel(model, [optimizer], None, lambda seed: model(inputs[seed]).square().mean())
        for step in range(3):  # The gradients add up, so a measurement that changed them would show.
            model(inputs[step + rank]).sum().backward()
            if is_measuring and rank == 0:
                torch.testing.assert_close(attached.compute_gradient([3]), expected)
                attached.compute_losses([1, 2])
                attached.release()
            elif is_measuring:
                attached.follow()
        results.append([values.grad.clone() for values in model.parameters()])
    assert all(map(torch.equal, *results))
dist.destroy_process_group()
os.write(1, b"passed ")
"""


@pytest.mark.long
def test_ranks_measure_together(tmp_path: Path) -> None:
    command = [sys.executable, "-c", RANKS, tmp_path]
    environment = os.environ | attached_ranks.ENVIRONMENT
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=hang.HANG_S)
    assert done.stdout.split() == 2 * ["passed"], done.stderr

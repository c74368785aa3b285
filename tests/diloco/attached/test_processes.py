"""The examples and `torchrun`, in real processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import spikemesh
from spikemesh.run.merged_weights import read_merged_weights
from testbed import hang
from testbed.machine import skip_unsupported
from testbed.volunteers.attached_scripts import EXAMPLES, ROOT, count_added_lines, run_workers
from tests.diloco.attached import attached_ranks
from tests.diloco.attached.support import LOOPBACK, get_relative_error

pytestmark = pytest.mark.long


@pytest.mark.parametrize("name", EXAMPLES)
def test_example_survives_a_kill(tmp_path: Path, name: str) -> None:
    options = {"sync_every": 2, "exit_timeout_s": hang.HANG_S}
    outcomes = run_workers(EXAMPLES[name], tmp_path, num_workers=2, num_steps=5, kill_after_updates=1, options=options)
    assert outcomes[0].digest == outcomes[1].digest and outcomes[0].loss == pytest.approx(outcomes[1].loss, rel=0.2)
    counts = [member.num_updates for member in spikemesh.open(tmp_path / "worker-0").members().members]
    assert counts == [3, 3]
    assert count_added_lines(EXAMPLES[name]) <= 3


def test_script_of_the_guide(tmp_path: Path) -> None:
    guide = (ROOT / "docs" / "how-to" / "attach.md").read_text()
    (script := tmp_path / "train.py").write_text(guide.split("```python\n")[1].partition("```")[0])
    first, second = run_workers(script, tmp_path, num_workers=2, num_steps=0, options={"exit_timeout_s": hang.HANG_S})
    assert first.output == second.output == f"{first.digest}\n"


@pytest.fixture(scope="module")
def single(tmp_path_factory: pytest.TempPathFactory) -> dict[str, torch.Tensor]:
    return attached_ranks.train("single", tmp_path_factory.mktemp("single"), hang.HANG_S)[0]


@pytest.mark.parametrize("mode", ["ddp", "fsdp2"])
def test_two_ranks_train_like_one_process(
    tmp_path: Path, single: dict[str, torch.Tensor], mode: attached_ranks.Mode
) -> None:
    first, second = attached_ranks.train(mode, tmp_path, hang.HANG_S)
    assert torch.equal(first["weights"], second["weights"])
    torch.testing.assert_close(first["local_updates"][0], single["local_updates"][0], rtol=0, atol=1e-6)
    assert get_relative_error(*(result["weights"] - single["weights"][0] for result in (first, single))) < 0.01


ENDING_RANKS = """
import os, sys
from contextlib import suppress

import torch, torch.distributed as dist
from spikemesh import attach
from spikemesh.errors import SpikemeshError

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
rank = 0 if os.fork() else 1  # Both ranks thus share the time of the imports.
dist.init_process_group("gloo", f"file://{sys.argv[1]}/rendezvous", rank=rank, world_size=2)

def start(name):
    return attach(model, optimizer, f"{sys.argv[1]}/{name}", options={"bind": "127.0.0.1:0"})

def report(ending):
    os.write(1, f"{ending}: {len(dist.distributed_c10d._world.pg_map)}\\n".encode())

start("run").close()
report("closed")
with suppress(SpikemeshError):
    start("")  # This folder contains other files.
report("refused")
with suppress(KeyError), start("run"):
    raise KeyError
report("failed")
with suppress(KeyError), start("run"):
    dist.barrier()
    dist.destroy_process_group()
    raise KeyError
report("destroyed")
"""


def test_an_attachment_leaves_no_process_group_behind(tmp_path: Path) -> None:
    command = [sys.executable, "-c", ENDING_RANKS, tmp_path]
    environment = os.environ | attached_ranks.ENVIRONMENT
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=hang.HANG_S)
    expected = ["closed: 1", "refused: 1", "failed: 1", "destroyed: 0"]
    assert sorted(done.stdout.splitlines()) == sorted(2 * expected), done.stderr


def test_slurm_script_trains_like_one_process(tmp_path: Path) -> None:
    """`srun` and `scontrol` are stand-ins for one host. The ranks have two and three rows, and carry neuron state."""
    overrides = {"train.batch_size": 5, "train.tbptt_sequences": 2, "train.inner_steps": 12, "outer.topk_fraction": 1.0}
    alone, ranks = (spikemesh.create(tmp_path / name, preset="tiny", tokens=1, overrides=overrides) for name in "ab")
    start = torch.from_numpy(read_merged_weights(alone.path).theta)
    with spikemesh.join(alone, seed=0, threads=1, **LOOPBACK) as node:
        node.wait(hang.HANG_S)
    # torchrun listens on all interfaces, so it gets a network namespace of its own.
    srun = """unshare --net sh -c 'ip link set lo up && exec "$@"' srun "$@\""""
    if subprocess.run(["sh", "-c", srun, "srun", "true"], capture_output=True).returncode:
        skip_unsupported("cannot create a network namespace")
    torchrun = f"{sys.executable} -m torch.distributed.run --local-addr 127.0.0.1"
    for name, body in {"srun": srun, "scontrol": "echo 127.0.0.1", "torchrun": f'{torchrun} "$@"'}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\nexec {body}\n")
        (tmp_path / name).chmod(0o755)
    slurm = {"SLURM_JOB_NODELIST": "a", "SLURM_JOB_NUM_NODES": "1", "SLURM_GPUS_ON_NODE": "2", "SLURM_JOB_ID": "7"}
    environment = os.environ | attached_ranks.ENVIRONMENT | slurm
    environment["PATH"] = f"{tmp_path}:{environment['PATH']}"
    command = ["bash", ROOT / "examples" / "slurm.sbatch", ranks.path, "--set=seed=0", "--bind", LOOPBACK["bind"]]
    process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True, start_new_session=True)
    try:
        hang.wait_until(lambda: process.poll() is not None or bool(ranks.log()), lambda: "no update")
    finally:
        os.killpg(process.pid, signal.SIGTERM)
        output = process.communicate(timeout=hang.HANG_S)[0]
    assert "stopped with 1 update" in output
    changes = (torch.from_numpy(read_merged_weights(run.path).theta) - start for run in (ranks, alone))
    assert get_relative_error(*changes) < 0.05

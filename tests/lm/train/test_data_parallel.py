"""Which GPU a rank of `torchrun` takes, and how ranks fail. `diloco/attached/test_processes.py` trains with them."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest
import torch

from spikemesh.errors import SpikemeshError
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import DevicePlan, data_parallel
from testbed.hang import HANG_S
from tests.diloco.attached.attached_ranks import ENVIRONMENT


def follow_as_rank_1(patch: pytest.MonkeyPatch, device: str, num_gpus: int) -> list[int]:
    """Connect and build the model as `join` does, and return the GPUs that were selected."""
    selected: list[int] = []
    patch.setenv("LOCAL_RANK", "1")
    patch.setattr(torch.cuda, "is_available", lambda: True)
    patch.setattr(torch.cuda, "device_count", lambda: num_gpus)
    patch.setattr(torch.cuda, "set_device", selected.append)
    patch.setattr(torch.distributed, "init_process_group", Mock())
    patch.setattr(data_parallel, "Ranks", lambda: MagicMock(rank=1, size=2))
    patch.setattr(data_parallel, "plan_training", Mock(return_value=DevicePlan(micro_batch=1)))
    ranks = data_parallel.init_ranks()
    family, train_config, _ = load_preset("tiny")
    data_parallel.send_setup(ranks, family, train_config, DevicePlan(device=device, micro_batch=1), micro_batch=3)
    ranks.receive.side_effect = [*ranks.send.call_args.args, RuntimeError("connection closed")]
    data_parallel.follow(ranks)
    assert data_parallel.plan_training.call_args.kwargs["micro_batch"] == 3, "the user's option applies to all ranks"
    return selected


@pytest.mark.parametrize("has_nccl", [False, True])
def test_gpu_ranks_ask_for_nccl_only_where_it_exists(has_nccl: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: has_nccl)
    follow_as_rank_1(monkeypatch, "cuda", num_gpus=2)
    (backend,) = torch.distributed.init_process_group.call_args.args
    assert ("nccl" in backend) == has_nccl


@pytest.mark.parametrize(("device", "expected"), [("cpu", []), ("cuda", [1])])
def test_rank_selects_a_gpu_only_to_train_on_it(
    device: str, expected: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert follow_as_rank_1(monkeypatch, device, num_gpus=2) == expected


def test_rank_without_a_gpu_of_its_own_explains_why(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(SpikemeshError, match="one process per GPU"):
        follow_as_rank_1(monkeypatch, "cuda", num_gpus=1)


FAILING_RANKS = """
import os, sys
from unittest.mock import Mock, patch

import numpy as np, torch.distributed as dist
from spikemesh.diloco.ranks import Ranks
from spikemesh.errors import SpikemeshError
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import DevicePlan, Trainer, data_parallel

rank = 0 if os.fork() else 1  # Both ranks thus share the time of the imports.
dist.init_process_group("gloo", f"file://{sys.argv[1]}", rank=rank, world_size=2)
ranks = Ranks()
preset = load_preset("tiny")
theta = np.zeros(preset.family.num_parameters, np.float32)
backward = "step.DeviceModel.backward_with"
for failing_rank, name in (1, "data_parallel.check_device"), (1, backward), (0, backward):
    failure = patch(f"spikemesh.lm.train.{name}", Mock(side_effect=SpikemeshError("the GPU is faulty.")))
    if rank == failing_rank:
        failure.start()
    try:
        if rank == 0:
            data_parallel.send_setup(ranks, preset.family, preset.train, DevicePlan(micro_batch=1))
            Trainer(*preset, theta, np.zeros(1000, np.uint8), seed=0, ranks=ranks).train_step(0.0)
        else:
            data_parallel.follow(ranks)
    except SpikemeshError as error:
        os.write(1, f"{rank} says {error}\\n".encode())
    patch.stopall()
"""


@pytest.mark.long
def test_every_rank_reports_why_one_of_them_cannot_train(tmp_path: Path) -> None:
    """Rank 1 refuses to start, then rank 1 fails in a step, and then rank 0 does."""
    command = [sys.executable, "-c", FAILING_RANKS, tmp_path / "store"]
    done = subprocess.run(command, env=os.environ | ENVIRONMENT, capture_output=True, text=True, timeout=HANG_S)
    assert sorted(done.stdout.splitlines()) == [
        "0 says rank 1 cannot train: the GPU is faulty.",
        "0 says rank 1 cannot train: the GPU is faulty.",
        "0 says the GPU is faulty.",
        "1 says rank 0 cannot train: the GPU is faulty.",
        "1 says the GPU is faulty.",
        "1 says the GPU is faulty.",
    ], done.stderr


RANKS_WITH_TERMS = """
import os, sys

import numpy as np, torch, torch.distributed as dist
from spikemesh.diloco.ranks import Ranks
from spikemesh.lm.train import Batch
from spikemesh.lm.train.data_parallel import DataParallelStep, _Step
from tests.lm.families.test_loss_terms import TRAIN, draw, make_model

rank = 0 if os.fork() else 1
dist.init_process_group("gloo", f"file://{sys.argv[1]}", rank=rank, world_size=2)
ranks = Ranks()
step = DataParallelStep(ranks, make_model(8.0, micro_batch=2), TRAIN)
if rank == 0:
    batches = [Batch(torch.from_numpy(draw(np.random.default_rng(seed)))) for seed in range(2)]
    result, _ = step.backward(*batches)
    alone = make_model(8.0)
    expected, _ = alone.backward(Batch(torch.cat([batch.tokens for batch in batches])))
    torch.testing.assert_close([result.loss, *step.model.gradients], [expected.loss, *alone.gradients])
    torch.testing.assert_close(result.metrics, expected.metrics, rtol=0.2, atol=0.1)
    print("equal", flush=True)
else:
    step.follow(ranks.receive(_Step).num_batches)
ranks.barrier()
"""


@pytest.mark.long
def test_ranks_with_unequal_shares_train_the_loss_terms_like_one_process(tmp_path: Path) -> None:
    command = [sys.executable, "-c", RANKS_WITH_TERMS, tmp_path / "store"]
    root = Path(__file__).parents[3]
    done = subprocess.run(
        command, cwd=root, env=os.environ | ENVIRONMENT, capture_output=True, text=True, timeout=HANG_S
    )
    assert done.stdout == "equal\n", done.stderr

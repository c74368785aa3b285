"""Train one attached model in a single process, or on two gloo ranks that split each batch, and compare the results.

As a program, this module is one rank: `python -m tests.diloco.attached.attached_ranks MODE FOLDER RANK`.
"""

from __future__ import annotations

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Literal

import torch
import torch.distributed as dist
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

import spikemesh
from spikemesh.diloco.outer import OuterOptimizer
from testbed.volunteers.attached_scripts import ROOT

Mode = Literal["single", "ddp", "fsdp2"]

ENVIRONMENT = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
NUM_STEPS = 10
SYNC_EVERY = 3
"""With rounds this short, the outer step is applied before the next step, so training is deterministic."""


def train(mode: Mode, folder: Path, timeout_s: float | None = None) -> list[dict[str, Tensor]]:
    """Return, for each rank, its "weights" [steps + 1, A] after each step and at the end.

    Rank 0 also has the uncompressed "local_updates" [rounds, A].
    """
    folder.mkdir(exist_ok=True)
    run = partial(subprocess.run, check=True, cwd=ROOT, env=os.environ | ENVIRONMENT, timeout=timeout_s)
    commands = [[sys.executable, "-m", __name__, mode, folder, str(rank)] for rank in range(_count_ranks(mode))]
    with ThreadPoolExecutor(len(commands)) as threads:
        [*threads.map(run, commands)]
    return [load_file(path) for path in sorted(folder.glob("rank-*.safetensors"))]


def _count_ranks(mode: Mode) -> int:
    return 1 if mode == "single" else 2


def _flatten(optimizer: torch.optim.Optimizer) -> Tensor:
    parameters = (parameter.detach() for parameter in optimizer.param_groups[0]["params"])
    return torch.cat([(p.full_tensor() if isinstance(p, DTensor) else p).flatten() for p in parameters])


def _train_rank(mode: Mode, folder: Path, rank: int) -> None:
    if (size := _count_ranks(mode)) > 1:
        # torchrun's rendezvous would listen on all interfaces.
        dist.init_process_group("gloo", (folder / "rendezvous").absolute().as_uri(), world_size=size, rank=rank)
    torch.manual_seed(0)
    model: nn.Module = nn.Sequential(nn.Linear(8, 33), nn.Tanh(), nn.Linear(33, 5), nn.Linear(5, 1))
    model[3].weight.requires_grad_(False)
    batches = torch.randn(NUM_STEPS, 16, 8)
    if mode == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    elif mode == "fsdp2":
        fully_shard(model[0])
        fully_shard(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    weights = []
    local_updates = []
    compute_update = OuterOptimizer.compute_update

    def record_update(outer: OuterOptimizer, *args: float, **options: object) -> object:
        local_updates.append(torch.from_numpy(outer.live[:] - outer.merged[:]))
        return compute_update(outer, *args, **options)

    def compute_loss(batch: Tensor) -> Tensor:
        return (model(batch) - batch.sum(1, keepdim=True).sin()).square().mean()

    OuterOptimizer.compute_update = record_update
    options = {"sync_every": SYNC_EVERY, "options": {"bind": "127.0.0.1:0"}}
    with spikemesh.attach(model, optimizer, folder / "run", evaluate=lambda: compute_loss(batches[0]), **options):
        for batch in batches:
            compute_loss(batch.chunk(size)[rank]).backward()
            optimizer.step()
            optimizer.zero_grad()
            weights.append(_flatten(optimizer))
    results = {"weights": torch.stack([*weights, _flatten(optimizer)])}
    results |= {"local_updates": torch.stack(local_updates)} if rank == 0 else {}
    save_file(results, folder / f"rank-{rank}.safetensors")
    if mode != "single":
        dist.destroy_process_group()


if __name__ == "__main__":
    _train_rank(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))

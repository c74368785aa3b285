"""A user's training script, for either system: `train_attached.py FOLDER [TICKET]`.

Two workers train together and print their digest. The one that has created the run then resumes from a checkpoint, and
ends without closing its swarm.
"""

from __future__ import annotations

import itertools
import multiprocessing
import os
import sys
from pathlib import Path

import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader, TensorDataset

import spikemesh

NUM_STEPS = 8
SYNC_EVERY = 4

if __name__ == "__mp_main__":  # A loader's process calls `os.getppid`, for which Wine 8 lacks a function.
    os.getppid = lambda: multiprocessing.parent_process().pid


def build_model() -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 1))
    return model, torch.optim.AdamW(model.parameters(), lr=0.05)


def main(folder: Path, ticket: str | None) -> None:
    inputs = torch.randn(64, 4)
    dataset = TensorDataset(inputs, inputs.sum(1, keepdim=True))
    # Windows starts the loader in a new process, which imports this file.
    loader = DataLoader(dataset, batch_size=8, num_workers=1, persistent_workers=True)
    settings = {"sync_every": SYNC_EVERY, "options": {"bind": "127.0.0.1:0"}, "folder": folder}

    def train(num_steps: int) -> None:
        for x, y in itertools.islice(loader, num_steps):
            F.mse_loss(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()

    model, optimizer = build_model()
    with spikemesh.attach(model, optimizer, ticket or folder, workers=2, exit_timeout_s=3600, **settings) as swarm:
        train(NUM_STEPS)
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, folder.with_suffix(".pt"))
    print("digest", swarm.digest, flush=True)
    if ticket is not None:
        return

    checkpoint = torch.load(folder.with_suffix(".pt"))
    model, optimizer = build_model()
    optimizer.load_state_dict(checkpoint["optimizer"])
    resumed = spikemesh.attach(model, optimizer, folder, exit_timeout_s=0, **settings)
    assert (resumed.step, resumed.digest) == (NUM_STEPS, swarm.digest)
    torch.testing.assert_close(model.state_dict(), checkpoint["model"], rtol=0, atol=0)
    assert len(resumed.run.members().members) == 2
    train(1)  # Only the exit handler can publish this step.


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2] if sys.argv[2:] else None)

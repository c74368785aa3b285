"""A volunteer with a training loop of its own: python own_loop.py TICKET FOLDER TEXT"""

import sys

import numpy as np
import torch
import torch.nn.functional as F

import spikemesh

ticket, folder, text = sys.argv[1:]
data = np.fromfile(text, np.uint8).astype(np.int64)


def train(run: spikemesh.TrainingContext) -> None:
    optimiser = torch.optim.SGD(run.model.parameters(), lr=0.2, momentum=0.9, nesterov=True)
    rng = np.random.default_rng(0)
    for progress in run.rounds():
        for _ in range(10):
            run.rebase()
            starts = rng.integers(0, len(data) - 65, size=(8, 1))
            windows = torch.from_numpy(data[starts + np.arange(65)])
            logits, _ = run.model(windows[:, :-1])
            loss = F.cross_entropy(logits.flatten(0, 1), windows[:, 1:].flatten())
            optimiser.zero_grad()
            loss.backward()
            optimiser.step()
            run.outer_optimizer.num_tokens += windows[:, 1:].numel()
        print(f"{progress:.0%} of the run, loss {loss.item():.2f} nats per byte", flush=True)


with spikemesh.join(ticket, folder, train=train) as run:
    run.wait()
    sys.stdin.read()  # go on serving what was published until standard input closes

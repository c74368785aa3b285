"""Join a run with your own training loop, optimizer and data.

Usage: python custom_loop.py TICKET FOLDER TEXT_FILE
"""

import math
import sys

import numpy as np
import torch
import torch.nn.functional as F

import spikemesh

ticket, folder, text_file = sys.argv[1:]
data = np.fromfile(text_file, np.uint8).astype(np.int64)  # Each byte is one token.


def train(run: spikemesh.TrainingContext) -> None:
    optimizer = torch.optim.SGD(run.model.parameters(), lr=0.2, momentum=0.9, nesterov=True)
    rng = np.random.default_rng(0)
    for progress in run.rounds():  # Each iteration ends by publishing the change in the weights.
        for _ in range(10):
            run.rebase()  # Apply the updates that other nodes have published meanwhile.
            starts = rng.integers(0, len(data) - 65, size=(8, 1))
            batch = torch.from_numpy(data[starts + np.arange(65)])
            logits, _ = run.model(batch[:, :-1])
            loss = F.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            run.outer_optimizer.num_tokens += batch[:, 1:].numel()
        print(f"{progress:.0%} of the run, loss {loss.item() / math.log(2):.2f} bits per byte", flush=True)


with spikemesh.join(ticket, folder, train=train) as run:
    run.wait()
    sys.stdin.read()  # Keep serving the published updates to peers until standard input closes.

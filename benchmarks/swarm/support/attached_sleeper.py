"""Attach a model of 40 M parameters whose steps only sleep, and print as JSON how long the loop was blocked.

Each step changes only a fiftieth of the weights, so that it takes almost no CPU time, as on a GPU.
"""

from __future__ import annotations

import argparse
import json
import time

import torch
from torch import nn

import spikemesh

NUM_PARAMETERS = 40_000_000
STEP_S = 0.1
LEARNING_RATE = 1e-3
NUM_SLICES = 50


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("run")
    parser.add_argument("--shard", type=int, nargs=2)
    parser.add_argument("--steps", type=int)
    args = parser.parse_args()
    torch.manual_seed(args.shard[0])
    model = nn.ParameterList(torch.zeros(NUM_PARAMETERS // NUM_SLICES) for _ in range(NUM_SLICES))
    optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE)
    blocked_s = 0.0
    with spikemesh.attach(model, optimizer, args.run) as swarm:
        start_s = time.monotonic()
        for step in range(args.steps):
            time.sleep(STEP_S)
            values = model[step % NUM_SLICES].detach()
            values.add_(torch.randn_like(values), alpha=LEARNING_RATE)
            step_start_s = time.monotonic()
            optimizer.step()
            blocked_s += time.monotonic() - step_start_s
        loop_s = time.monotonic() - start_s
        round_length = swarm._node.learner.round_length
    result = {"blocked_s": blocked_s, "loop_s": loop_s, "round_steps": round_length.num_steps}
    print(json.dumps(result | {"publishing_s": round_length.publishing_s}))


if __name__ == "__main__":
    main()

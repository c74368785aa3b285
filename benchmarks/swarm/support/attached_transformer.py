"""Train the plain transformer of `swarm_scaling` with `spikemesh.attach` and its default settings."""

from __future__ import annotations

import argparse
import math

import spikemesh
from benchmarks.common.datasets import InMemoryDataset
from benchmarks.model.support.baselines import Shape, Transformer
from benchmarks.swarm.support.emulation import Task, TransformerWorker
from spikemesh.diloco.attached_model import AttachConfig
from spikemesh.diloco.outer import ParameterVector
from spikemesh.lm.presets import load_preset


def make_task(num_steps: int, num_workers: int = 1) -> Task:
    """Return the task with batches of 4 x 256 bytes, and with rounds of `attach`'s default length.

    Its budget has `num_steps` for each of `num_workers`.
    """
    sync_every = AttachConfig().sync_every
    overrides = {"train.inner_steps": sync_every, "train.batch_size": 4, "train.seq_len": 256}
    _, train_config, outer_config = load_preset("nano", overrides)
    train_config = train_config.with_num_updates(num_workers * math.ceil(num_steps / sync_every))
    return Task(Transformer(Shape(), seed=0), InMemoryDataset.dictionary(), train_config, outer_config)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("run")
    parser.add_argument("--shard", type=int, nargs=2)
    parser.add_argument("--steps", type=int)
    args = parser.parse_args()
    task = make_task(args.steps)
    worker = task.make_worker(task.corpus.get_shard(*args.shard), args.shard[0], task.train_config)
    assert isinstance(worker, TransformerWorker)
    with spikemesh.attach(worker.model, worker.optimizer, args.run):
        worker.train(args.steps, 0.0)
    print(f"held-out loss {task.compute_loss(ParameterVector(worker.model)[:]):.4f}")


if __name__ == "__main__":
    main()

"""The two baselines of `spikemesh demo --compare`, which train without a swarm in this process.

Both start from the run's initial weights, and stretch its learning rate schedule over their own number of steps. Their
token budgets come from the records of the merged updates, so they include the late worker's work. They exclude work
that was never merged, such as the round during which the demo kills a worker.

- The *centralized* baseline trains on the whole dataset as a cluster would, with one worker's batch size for each of
  the first four workers. It gets the tokens of all workers together, including the late fifth one.
- The *single-worker* baseline is one worker that trains alone. It gets the tokens of the busiest worker.
"""

from __future__ import annotations

import math
from collections.abc import Collection

import msgspec

from spikemesh.lm.data import Corpus
from spikemesh.lm.family import load_module
from spikemesh.lm.registry import read_family
from spikemesh.lm.train import (
    DeviceModel,
    DevicePlan,
    TrainConfig,
    TrainingStep,
    held_out_loss,
    stream_batches,
)
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_initial_tensors
from spikemesh.ui.demo.swarm import NUM_FIRST_WORKERS
from spikemesh.utils.coordinates import INITIAL_WEIGHTS_KEY
from spikemesh.utils.progress import SILENT, Progress

BASELINE_SEED = 7_777
"""An arbitrary offset of the seed for the baselines' batch order."""


class Baseline(msgspec.Struct, frozen=True, kw_only=True):
    """A baseline's held-out loss in nats per byte, and the tokens and bytes of text that it trained on."""

    loss_nats: float
    num_tokens: int
    num_bytes: int


class Baselines(msgspec.Struct, frozen=True, kw_only=True):
    single_worker: Baseline
    centralized: Baseline


def train_baselines(
    founder: RunFolder, corpus: Corpus, worker_tokens: Collection[int], *, seed: int, progress: Progress = SILENT
) -> Baselines:
    """Train both baselines for the run in `founder`. `worker_tokens` has each worker's merged tokens."""
    genesis = founder.read_genesis()
    family = read_family(genesis)
    run_config = TrainConfig.from_run(genesis.train)

    def train(name: str, num_workers: int, num_tokens: int) -> Baseline:
        """Train with the batch size of `num_workers` together."""
        config = run_config.replace(batch_size=num_workers * run_config.batch_size)
        tensors = read_initial_tensors(founder.path, genesis, [INITIAL_WEIGHTS_KEY])
        module = load_module(family, tensors[INITIAL_WEIGHTS_KEY])
        model = DeviceModel(family, module, DevicePlan(micro_batch=config.batch_size))
        batches = stream_batches(corpus.train_text, family.tokenizer, config, seed=BASELINE_SEED + seed)
        step = TrainingStep(model, config)
        step_tokens = config.batch_size * config.seq_len
        num_steps = math.ceil(num_tokens / step_tokens)
        progress.begin(f"training the {name} baseline", num_steps, "steps")
        num_bytes = 0
        for lr in config.iter_lrs(num_steps):
            report = step.run_next(batches, lr)
            num_bytes += report.num_bytes
            progress.advance(1)
        loss_nats = held_out_loss(model, corpus.held_out_text, progress)
        return Baseline(loss_nats=loss_nats, num_tokens=num_steps * step_tokens, num_bytes=num_bytes)

    return Baselines(
        single_worker=train("single-worker", 1, max(worker_tokens)),
        centralized=train("centralized", NUM_FIRST_WORKERS, sum(worker_tokens)),
    )

"""The two baselines with which the demo compares its merged model.

The merged model is the one that the demo's volunteers train together. Both baselines use the same initial weights,
number of steps and learning rate schedule as the volunteers. These settings come from the genesis, which is the
run's immutable description.

- The single-worker baseline is one volunteer that trains alone on its data shard.
- The centralized baseline trains on all data with the combined batch size of all volunteers, as a cluster would.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, MutableSequence, Sequence
from multiprocessing import get_context
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

import msgspec

from spikemesh.codec import decode_genesis, encode_genesis, read_tensor_file
from spikemesh.errors import SpikemeshError
from spikemesh.files import write_file_atomic
from spikemesh.progress import Progress
from spikemesh.report.progress import show_progress
from spikemesh.run.folder import RunFolder
from spikemesh.store import Store
from spikemesh.system import keep_freed_memory

if TYPE_CHECKING:
    from multiprocessing.pool import AsyncResult

StepCounts: TypeAlias = MutableSequence[int]

BASELINE_SEED = 7_777
POLL_S = 0.5
STALL_TIMEOUT_S = 1800.0
"""The time without a training step after which a worker process is presumed dead.

`multiprocessing.Pool` does not report a killed worker, so without this timeout the demo would wait forever.
"""

_steps: StepCounts
"""The number of finished steps of each baseline, in memory that is shared with the parent process.

`_init_worker` assigns this variable in each worker process. It is undefined in the parent.
"""


class Baseline(msgspec.Struct, frozen=True, kw_only=True):
    """The held-out loss (in nats per byte) and the training cost of one baseline."""

    loss_nats: float
    num_tokens: int
    seconds: float


class Baselines(msgspec.Struct, frozen=True, kw_only=True):
    """Both baselines, and the wall-clock time of training them in parallel."""

    single_worker: Baseline
    centralized: Baseline
    seconds: float


def train_baselines(folder: Path, founder: RunFolder, data: Path | None, *, seed: int, num_shards: int) -> Baselines:
    """Train both baselines in parallel processes. The result is cached in `baselines.json` in `folder`.

    `founder` is the folder of the volunteer that created the run. `num_shards` is the number of parts into which the
    volunteers split the dataset.
    """
    from spikemesh.train import TrainConfig

    path = folder / "baselines.json"
    if path.exists():
        return msgspec.json.decode(path.read_bytes(), type=Baselines)
    start_s, genesis = time.monotonic(), founder.read_genesis()
    with Store.open(founder.path, create=False) as store:
        initial_weights = bytes(store.blobs.get(genesis.init_hash))
    run, num_steps = (encode_genesis(genesis), initial_weights), TrainConfig.from_dict(genesis.train).num_steps
    context = get_context("spawn")
    steps = context.Array("q", 2)
    with context.Pool(2, initializer=_init_worker, initargs=(steps,)) as pool, show_progress() as progress:
        centralized = pool.apply_async(_train, (0, *run, data, seed, (0, 1), num_shards, 2))
        single_worker = pool.apply_async(_train, (1, *run, data, seed, (0, num_shards), 1, 1))
        track_progress(progress, lambda: min(steps[:]), num_steps, lambda: _poll((centralized, single_worker)))
        result = Baselines(
            single_worker=single_worker.get(), centralized=centralized.get(), seconds=time.monotonic() - start_s
        )
    write_file_atomic(path, msgspec.json.encode(result))
    return result


def track_progress(
    progress: Progress,
    num_done: Callable[[], int],
    num_steps: int,
    wait: Callable[[], bool],
    clock: Callable[[], float] = time.monotonic,
) -> None:
    """Report the progress of the slower baseline until training ends.

    `num_done` returns that baseline's number of finished steps. `wait` blocks briefly and returns whether training has
    ended.

    Raises:
        SpikemeshError: If no step completes for `STALL_TIMEOUT_S`.
    """
    progress.begin("starting the baselines", 0)
    last_done, last_step_s = 0, clock()
    while not wait():
        if (done := num_done()) > last_done:
            if last_done == 0:
                progress.begin("training the baselines", num_steps, "steps")
            progress.advance(done - last_done)
            last_done, last_step_s = done, clock()
            if done == num_steps:
                progress.begin("evaluating the baselines", 0)
        elif clock() - last_step_s > STALL_TIMEOUT_S:
            raise SpikemeshError(
                f"a baseline has made no progress for {STALL_TIMEOUT_S / 60:.0f} min, at step {last_done} of "
                f"{num_steps}. The system may have run out of memory and killed it. Run the same command to retry."
            )


def _poll(results: Sequence[AsyncResult[Baseline]]) -> bool:
    """Sleep briefly, then return whether all results are ready or any has failed."""
    time.sleep(POLL_S)
    return all(result.ready() for result in results) or any(
        result.ready() and not result.successful() for result in results
    )


def _init_worker(steps: StepCounts) -> None:
    """Set up a worker process. The worker ignores Ctrl-C, because the parent handles Ctrl-C by terminating the pool.

    Setting `OMP_WAIT_POLICY` makes torch's idle threads sleep instead of spinning on cores that the other baseline
    needs. This saves a quarter of the training time. The variable must be set before torch is imported.
    """
    global _steps
    _steps = steps
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    signal.signal(signal.SIGINT, signal.SIG_IGN)


def _train(
    index: int,
    genesis_bytes: bytes,
    initial_weights: bytes,
    data: Path | None,
    seed: int,
    data_shard: tuple[int, int],
    batch_factor: int,
    threads: int,
) -> Baseline:
    """Train one baseline with plain AdamW, and report its progress in `_steps[index]`.

    `data_shard=(i, n)` selects part i of n of the dataset. The run's batch size is multiplied by `batch_factor`.
    """
    import torch

    from spikemesh.run.model_file import build_model
    from spikemesh.train import AdamW, Corpus, TBPTTRunner, TrainConfig, held_out_loss

    torch.set_num_threads(threads)
    keep_freed_memory()
    genesis = decode_genesis(genesis_bytes)
    model = build_model(genesis, read_tensor_file(initial_weights))
    train_config, corpus = TrainConfig.from_dict(genesis.train), Corpus.load(data)
    train_config = train_config.replace(batch_size=train_config.batch_size * batch_factor)
    runner, optimizer = (
        TBPTTRunner(corpus.get_shard(*data_shard), train_config, seed=BASELINE_SEED + seed),
        AdamW(model, train_config),
    )
    start_s, num_tokens = time.monotonic(), 0
    for step in range(train_config.num_steps):
        num_tokens += runner.train_step(
            model, optimizer, step, train_config.lr_at(step / train_config.num_steps)
        ).num_tokens
        _steps[index] = step + 1
    seconds = time.monotonic() - start_s
    return Baseline(loss_nats=held_out_loss(model, corpus), num_tokens=num_tokens, seconds=seconds)

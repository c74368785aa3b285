"""Train a run to its end on this machine alone, for `spikemesh train` and `spikemesh.train`.

This starts an ordinary node with the ordinary trainer, so the folder works with every other command. The node has no
network. It trains as a lone member does, and takes the same steps for the same seed.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from spikemesh.errors import SpikemeshError, TicketError
from spikemesh.lm.worker import prepare_training
from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.models.new_run import RunRequest, create_requested_run
from spikemesh.models.trials.options import check_same_trial, save_trial
from spikemesh.notices import Code, Notice
from spikemesh.run.config.node_config import NodeConfig, encode_path
from spikemesh.run.folder import RunFolder
from spikemesh.run.join import check_loggers, prepare_join
from spikemesh.run.merged_weights import read_records
from spikemesh.run.monitor.statistics import NodeStatistics, ValidationPoint, describe_curve
from spikemesh.run.node_thread import PROGRESS_PERIOD_S, NodeThread
from spikemesh.utils.progress import SILENT, Progress
from spikemesh.utils.system.memory import keep_freed_memory
from spikemesh.utils.units import format_duration, format_token_progress, quote_path

if TYPE_CHECKING:
    from spikemesh.diloco.ranks import Ranks

NUM_PROGRESS_LINES = 10
PROGRESS_LINE_PERIOD_S = 30.0
"""Progress is reported after each such fraction of the budget, and after this time."""

FATAL_CODES = frozenset({Code.NOT_ADVANCING})
"""A node would wait for its admin after these, and the next trial of a script would never start."""

SWARM_CODES = frozenset(
    {
        Code.NODE_STARTED,
        Code.NODE_STOPPED,
        Code.NO_PEERS_REACHABLE,
        Code.ONLY_ONE_SEALER,
        Code.PROGRESS_UPDATE,
        Code.MODEL_SCORED,
        Code.TRAINING_FINISHED,
    }
)
"""The events that are about peers, or that the lines of progress replace."""


def collect_options(
    *, device: str | None, threads: int | None, tensorboard: str | Path | None, wandb: str | None
) -> dict[str, object]:
    """Return the given arguments as options of a node. One that is None keeps its saved value."""
    log_folder = tensorboard and encode_path(Path(tensorboard))
    options = {"device": device, "threads": threads, "tensorboard": log_folder, "wandb": wandb}
    return {name: value for name, value in options.items() if value is not None}


def prepare_trial(
    folder: RunFolder,
    request: RunRequest,
    options: Mapping[str, object],
    *,
    progress: Progress = SILENT,
    on_notice: Callable[[Notice], None],
) -> None:
    """Create the run in `folder`, or check that the run there is the requested one and can be trained alone.

    Args:
        options: The options of its node, which are only checked here.
    """
    check_loggers(NodeConfig().with_options(options))
    keep_freed_memory()  # For training, but it must come before the first tensor.
    if not folder.has_genesis:
        request = replace(request, public=False)
        create_requested_run(folder, request, progress=progress, on_notice=on_notice)
        save_trial(folder, request)
        return
    genesis = folder.read_genesis()
    is_founder = folder.read_node_id() in (None, genesis.founder)
    if genesis.is_public or not is_founder or folder.read_peers() or folder.read_config().bucket:
        path = quote_path(folder.path)
        raise TicketError(
            f"other nodes take part in the run in {folder.path}, so work that is done offline could be discarded.",
            hint=f"Train with them (`spikemesh join {path}`), or alone on a copy of the model "
            f"(`spikemesh train NEW --from {path}`).",
        )
    check_same_trial(folder, request)


def train_alone(
    folder: RunFolder,
    options: Mapping[str, object],
    *,
    ranks: Ranks | None = None,
    on_notice: Callable[[Notice], None],
    on_progress: Callable[[str], None],
) -> ValidationPoint | None:
    """Train until the budget is spent. An exception, such as `KeyboardInterrupt`, saves the state first.

    Args:
        options: Options to save for the node, by their names in `config.toml`.
        on_notice: Is called in the node's threads.
        on_progress: Is called in this thread.

    Returns:
        The validation loss of the final model, or None if that could not be measured. A notice then says why.

    Raises:
        SpikemeshError: If training has diverged, or was stopped.
    """
    failures: list[Notice] = []

    def on_event(event: Notice) -> None:
        if event.code in FATAL_CODES:
            failures.append(event)
        elif event.level != "debug" and event.code not in SWARM_CODES:
            on_notice(event.with_folder(folder.path))

    prepare = partial(prepare_training, ranks=ranks)
    plan = prepare_join(folder.path, None, {**options, "train": True}, prepare, model=LANGUAGE_MODEL)
    start_s = time.time()
    node = NodeThread(replace(plan, is_alone=True, may_rest=False), on_event)
    reported_part = 0
    reported_s = start_s
    try:
        while not failures:
            with contextlib.suppress(TimeoutError):
                node.wait(PROGRESS_PERIOD_S, None)
                break
            stats = folder.read_statistics()
            if stats is None or stats.time_s < start_s or stats.progress >= 1:  # The result follows at the end.
                continue
            part = int(NUM_PROGRESS_LINES * stats.progress)
            if part > reported_part or stats.time_s - reported_s >= PROGRESS_LINE_PERIOD_S:
                on_progress(_describe_progress(stats))
                reported_part = part
                reported_s = stats.time_s
    finally:
        node.leave()
    if failures:
        hint = "Try a lower learning rate in another folder (--set train.learning_rate=RATE)."
        raise SpikemeshError(f"training has stopped, because {failures[0].text}.", hint=hint)
    records = read_records(folder.path)
    curve = describe_curve(records.curve)
    return curve[-1] if curve and curve[-1].num_tokens == records.num_merged_tokens else None


def _describe_progress(stats: NodeStatistics) -> str:
    parts = [format_token_progress(stats.num_tokens, stats.budget_tokens)]
    worker = stats.worker
    if worker is not None and worker.loss is not None:
        parts.append(f"training loss {stats.loss_unit.format(worker.loss)}")
    if worker is not None and worker.tokens_per_s:
        parts.append(f"{worker.tokens_per_s:.0f} tokens/s")
    if worker is not None and worker.eta_s:
        parts.append(f"{format_duration(worker.eta_s)} left")
    return ", ".join(parts)


def describe_result(point: ValidationPoint | None) -> str:
    """Return the last line of a trial's output."""
    if point is None:
        return "training is complete, but the final model has no validation loss"
    return f"final validation loss {point.bits_per_byte:.4f} bpb after {point.num_tokens:,} tokens"

"""The training side of a node: what a volunteer says of it, and what comes of that. Torch is loaded when it is made."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from spikemesh.errors import DataError, SpikemeshError
from spikemesh.node import DatasetStatistics, SystemClock, TrainingPlan, Volunteer, make_low_priority_offload
from spikemesh.progress import SILENT, Progress
from spikemesh.run.config.node_config import NodeConfig, decode_path
from spikemesh.run.config.parsing import parse_data_shard
from spikemesh.run.custom_loop import CustomLoopVolunteer, TrainingLoop
from spikemesh.run.dataset import RESTORE_DATASET_HINT, DatasetFingerprint
from spikemesh.run.folder import RunFolder
from spikemesh.run.idle import IdleDetector
from spikemesh.run.model_file import read_model_config, read_saved_digest, save_model
from spikemesh.run.monitor.events import DatasetLoaded, DuplicateDataShard, TrainingStarted
from spikemesh.run.pause import PausePolicy
from spikemesh.run.session import NodeSession

if TYPE_CHECKING:
    from spikemesh.train import Corpus

EXPORT_PERIOD_S = 60.0

MIN_SHARD_BYTES = 1000
"""A few windows of a training step."""


@dataclass(frozen=True, kw_only=True)
class TrainingSetup:
    """What a volunteer trains on, and with how much of the machine."""

    config: NodeConfig
    loop: TrainingLoop | None = None
    """Trains instead of ours, with what it wants: of the settings only those of the machine are looked at."""
    corpus: Corpus | None = None
    """The text, once `with_text` has looked at it."""
    fingerprint: DatasetFingerprint | None = None
    """The text that this node trained on last."""
    is_data_explicit: bool = True
    """The volunteer names the text now, so whatever lies there is meant. Else it was named once, for what lay there."""

    @property
    def data(self) -> Path | None:
        return decode_path(self.config.data) if self.config.data else None


def load_dataset(training: TrainingSetup, progress: Progress = SILENT) -> TrainingSetup:
    """The same with its text, which costs little and needs no torch: ask for it before anything is written or dialled.

    `DataError` if there is not enough, or if it is not the text that was named before.
    """
    if training.loop is not None:
        return training
    check_device(training.config.device)
    from spikemesh.train import Corpus

    config, fingerprint = training.config, training.fingerprint
    try:
        corpus = Corpus.load(training.data, column=config.column, progress=progress)
    except DataError as error:
        if training.is_data_explicit or training.data is None:
            raise
        raise DataError(f"{error}. {RESTORE_DATASET_HINT}") from error
    num_bytes = len(corpus.share(*parse_data_shard(config.data_shard)))
    if num_bytes < MIN_SHARD_BYTES:
        raise DataError(
            f"expected at least {MIN_SHARD_BYTES} bytes of text to train on, got {num_bytes}; give more with --data"
        )
    if fingerprint is None or training.data is None or fingerprint.data != config.data:
        return replace(training, corpus=corpus, known=None)
    if fingerprint.matches(corpus):
        return replace(training, corpus=corpus)
    if not training.is_data_explicit:
        raise DataError(f"{training.data} holds another text than the one that it held before. {RESTORE_DATASET_HINT}")
    return replace(training, corpus=corpus, known=None)


def check_device(name: str) -> None:
    """`SpikemeshError` for a GPU that torch does not see."""
    if name == "cuda":
        import torch

        if not torch.cuda.is_available():
            raise SpikemeshError("torch sees no GPU here; say --device cpu to train on the processor")


def make_volunteer(session: NodeSession, training: TrainingSetup) -> Volunteer | CustomLoopVolunteer:
    """Builds the model from the run's start."""
    import torch

    from spikemesh.train import TrainConfig, Trainer

    config = training.config
    if config.threads:
        torch.set_num_threads(min(config.threads, os.cpu_count() or 1))
    clock = SystemClock()
    pauses = PausePolicy(session.folder.path, config.hours, IdleDetector(clock) if config.only_idle else None)
    if training.loop is not None:
        return CustomLoopVolunteer(session, training.loop, pauses=pauses, niceness=config.nice)
    genesis, corpus = session.node.ledger.genesis, training.corpus
    assert corpus is not None, "only a loop of one's own has none"
    recipe, text = TrainConfig.from_dict(genesis.recipe), corpus.share(*parse_data_shard(config.data_shard))
    session.node.events.emit(DatasetLoaded.from_corpus(corpus))
    session.node.events.emit(TrainingStarted.from_corpus(training.config, len(text), corpus, training.fingerprint))
    fingerprint = DatasetFingerprint.from_corpus(config.data, corpus)
    session.folder.write_fingerprint(fingerprint)
    for folder in _find_duplicate_shards(session, fingerprint, config.data_shard):
        session.node.events.emit(DuplicateDataShard(folder=str(folder)))
    trainer = Trainer(
        read_model_config(genesis),
        recipe,
        session.initial_weights,
        text,
        seed=config.seed,
        held_out=corpus.held_out_text,
        fixed_point_exponent=genesis.fixed_point_exponent,
        device=config.device,
    )
    return Volunteer(
        node=session.node,
        signer=session.signer,
        trainer=trainer,
        plan=TrainingPlan(num_rounds=recipe.num_rounds, inner_steps=recipe.inner_steps),
        folder=session.folder.path,
        clock=clock,
        training_offload=make_low_priority_offload(config.nice),
        dataset=_resume_dataset_statistics(session.totals.dataset, config, len(text)),
        get_pause_reason=pauses.get_reason,
    )


def _find_duplicate_shards(session: NodeSession, fingerprint: DatasetFingerprint, data_shard: str) -> Iterator[Path]:
    """Folders beside this node's whose nodes train now on the same part of an equal text, for the same run."""
    here = session.folder.path.absolute()
    for path in here.parent.glob("*/text.json"):
        other = RunFolder(path.parent)
        if path.parent == here or not other.is_running or not fingerprint.has_same_content(other.read_fingerprint()):
            continue
        stats = other.read_statistics()
        if (
            stats
            and stats.dataset
            and (stats.run_id, stats.dataset.data_shard) == (session.node.ledger.run_id.hex(), data_shard)
        ):
            yield other.path


def _resume_dataset_statistics(
    previous: DatasetStatistics | None, config: NodeConfig, num_bytes: int
) -> DatasetStatistics:
    """From the node's last start on, if it trained on the same part of the same text."""
    if previous is not None and (previous.path, previous.data_shard) == (config.data, config.data_shard):
        return previous.resize(num_bytes)
    return DatasetStatistics(path=config.data, data_shard=config.data_shard, num_bytes=num_bytes)


async def export_forever(session: NodeSession) -> None:
    while True:
        await asyncio.to_thread(export_model, session)
        await asyncio.sleep(EXPORT_PERIOD_S)


def export_model(session: NodeSession) -> None:
    """Have the merged model as it is now in the node's folder. Written only if it is another one than there."""
    ledger, path = session.node.ledger, session.folder.model_path
    with session.export_lock:
        replica = ledger.replica
        if read_saved_digest(path) != replica.accumulator.digest.hex():
            save_model(
                path, ledger.genesis, session.initial_weights, ledger.materialize(replica), replica.accumulator.digest
            )

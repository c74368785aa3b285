"""The training side of a node: what a volunteer says of it, and what comes of that. Torch is loaded when it is made."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from spikemesh.errors import DataError, SpikemeshError
from spikemesh.node import Plan, SystemClock, TextStatistics, Volunteer, giving_way
from spikemesh.progress import SILENT, Progress
from spikemesh.run.attach import AttachedVolunteer, Loop
from spikemesh.run.config.node_config import NodeConfig, place_of
from spikemesh.run.config.parsing import parse_share
from spikemesh.run.dataset import NAMED_BEFORE, KnownText
from spikemesh.run.folder import RunFolder
from spikemesh.run.idle import Idle
from spikemesh.run.model_file import config_of, save_model, saved_digest
from spikemesh.run.monitor.events import TextFound, TrainsAlike, TrainsOn
from spikemesh.run.open import OpenNode
from spikemesh.run.pause import Pauses

if TYPE_CHECKING:
    from spikemesh.train import Corpus

MODEL_PERIOD_S = 60.0

LEAST_TEXT_BYTES = 1000
"""A few windows of a training step."""


@dataclass(frozen=True, kw_only=True)
class Training:
    """What a volunteer trains on, and with how much of the machine."""

    settings: NodeConfig
    loop: Loop | None = None
    """Trains instead of ours, with what it wants: of the settings only those of the machine are looked at."""
    corpus: Corpus | None = None
    """The text, once `with_text` has looked at it."""
    known: KnownText | None = None
    """The text that this node trained on last."""
    is_named: bool = True
    """The volunteer names the text now, so whatever lies there is meant. Else it was named once, for what lay there."""

    @property
    def data(self) -> Path | None:
        return place_of(self.settings.data) if self.settings.data else None


def with_text(training: Training, progress: Progress = SILENT) -> Training:
    """The same with its text, which costs little and needs no torch: ask for it before anything is written or dialled.

    `DataError` if there is not enough, or if it is not the text that was named before.
    """
    if training.loop is not None:
        return training
    check_device(training.settings.device)
    from spikemesh.train import Corpus

    settings, known = training.settings, training.known
    try:
        corpus = Corpus.load(training.data, column=settings.column, progress=progress)
    except DataError as error:
        if training.is_named or training.data is None:
            raise
        raise DataError(f"{error}. {NAMED_BEFORE}") from error
    num_bytes = len(corpus.share(*parse_share(settings.share)))
    if num_bytes < LEAST_TEXT_BYTES:
        raise DataError(
            f"expected at least {LEAST_TEXT_BYTES} bytes of text to train on, got {num_bytes}; give more with --data"
        )
    if known is None or training.data is None or known.data != settings.data:
        return replace(training, corpus=corpus, known=None)
    if known.is_in(corpus):
        return replace(training, corpus=corpus)
    if not training.is_named:
        raise DataError(f"{training.data} holds another text than the one that it held before. {NAMED_BEFORE}")
    return replace(training, corpus=corpus, known=None)


def check_device(name: str) -> None:
    """`SpikemeshError` for a GPU that torch does not see."""
    if name == "cuda":
        import torch

        if not torch.cuda.is_available():
            raise SpikemeshError("torch sees no GPU here; say --device cpu to train on the processor")


def make_volunteer(opened: OpenNode, training: Training) -> Volunteer | AttachedVolunteer:
    """Builds the model from the run's start."""
    import torch

    from spikemesh.train import Trainer, TrainConfig

    settings = training.settings
    if settings.threads:
        torch.set_num_threads(min(settings.threads, os.cpu_count() or 1))
    clock = SystemClock()
    pauses = Pauses(opened.folder.path, settings.hours, Idle(clock) if settings.only_idle else None)
    if training.loop is not None:
        return AttachedVolunteer(opened, training.loop, pauses=pauses, niceness=settings.nice)
    genesis, corpus = opened.node.ledger.genesis, training.corpus
    assert corpus is not None, "only a loop of one's own has none"
    recipe, text = TrainConfig.from_dict(genesis.recipe), corpus.share(*parse_share(settings.share))
    opened.node.events.tell(TextFound.of(corpus))
    opened.node.events.tell(TrainsOn.of(training.settings, len(text), corpus, training.known))
    known = KnownText.of(settings.data, corpus)
    opened.folder.set_text(known)
    for folder in _training_alike(opened, known, settings.share):
        opened.node.events.tell(TrainsAlike(folder=str(folder)))
    learner = Trainer(
        config_of(genesis),
        recipe,
        opened.start,
        text,
        seed=settings.seed,
        held_out=corpus.held_out_text,
        grid_exponent=genesis.grid_exponent,
        device=settings.device,
    )
    return Volunteer(
        node=opened.node,
        signer=opened.signer,
        learner=learner,
        plan=Plan(num_rounds=recipe.num_rounds, steps_per_round=recipe.steps_per_round),
        folder=opened.folder.path,
        clock=clock,
        training=giving_way(settings.nice),
        text=_text_so_far(opened.before.text, settings, len(text)),
        why_paused=pauses.why,
    )


def _training_alike(opened: OpenNode, known: KnownText, share: str) -> Iterator[Path]:
    """Folders beside this node's whose nodes train now on the same part of an equal text, for the same run."""
    here = opened.folder.path.absolute()
    for path in here.parent.glob("*/text.json"):
        other = RunFolder(path.parent)
        if path.parent == here or not other.is_running or not known.is_equal(other.text()):
            continue
        said = other.statistics()
        if said and said.text and (said.run_id, said.text.share) == (opened.node.ledger.run_id.hex(), share):
            yield other.path


def _text_so_far(before: TextStatistics | None, settings: NodeConfig, num_bytes: int) -> TextStatistics:
    """From the node's last start on, if it trained on the same part of the same text."""
    if before is not None and (before.data, before.share) == (settings.data, settings.share):
        return before.grown(num_bytes)
    return TextStatistics(data=settings.data, share=settings.share, num_bytes=num_bytes)


async def export_forever(opened: OpenNode) -> None:
    while True:
        await asyncio.to_thread(export_model, opened)
        await asyncio.sleep(MODEL_PERIOD_S)


def export_model(opened: OpenNode) -> None:
    """Have the merged model as it is now in the node's folder. Written only if it is another one than there."""
    ledger, path = opened.node.ledger, opened.folder.model_path
    with opened.exporting:
        replica = ledger.replica
        if saved_digest(path) != replica.sum.digest.hex():
            save_model(path, ledger.genesis, opened.start, ledger.materialize(replica), replica.sum.digest)

"""A new run: its start, and the folder of its founder's node."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.codec import TensorFile
from spikemesh.coordinates import start_shapes
from spikemesh.crdt import Genesis
from spikemesh.models import ModelConfig, write_start, write_start_from
from spikemesh.node import Identity, Signer
from spikemesh.progress import SILENT, Progress
from spikemesh.run.config.node_config import place_of
from spikemesh.run.config.parsing import check_apart
from spikemesh.run.config.presets import DEFAULT_PRESET, FAMILY, find_preset, read_settings
from spikemesh.run.folder import RunFolder, Traces
from spikemesh.run.model_file import Tensors, read_model
from spikemesh.run.open import make_ticket, open_bucket
from spikemesh.store import Store
from spikemesh.store.writer import BlobWriter
from spikemesh.train import Corpus, TrainConfig, spread_windows
from spikemesh.transport import PeerAddress

CALIBRATION_WINDOWS = 16
"""Training windows on which the start is calibrated."""
SEEN_WINDOWS = 1024
"""Of these it is told which bytes a text is written with."""


def create_run(
    folder: RunFolder,
    *,
    data: Path | Corpus | None,
    name: str,
    preset: str | Path,
    seed: int,
    settings: Mapping[str, object] = {},
    said: Mapping[str, object] = {},
    progress: Progress = SILENT,
) -> ModelConfig:
    """Write a complete node folder for a new run. The genesis comes last: with it, the run exists.

    Returns its model: the preset's, as it suits the text.

    `data` is the text to calibrate the start on, or where it lies; `settings` replace those of the preset, by names
    such as model.width. What is `said` the founder's node goes by when it joins (`run.settings`). `ValueError` for what
    is no preset or setting, `TicketError` if the folder holds a run already.
    """
    folder.require_new()
    if told := folder.settings().changed(said).data:
        check_apart(folder.path, place_of(told))
    config, recipe = find_preset(preset, settings)
    text = (data if isinstance(data, Corpus) else Corpus.load(data)).train_text
    seen, sample = (
        spread_windows(text, num_windows=number, num_tokens=recipe.num_tokens)
        for number in (SEEN_WINDOWS, CALIBRATION_WINDOWS)
    )
    config = config.suited_to(seen)
    _found(folder, name, config, recipe, partial(put_start, sample=sample, seed=seed, progress=progress), said)
    return config


@dataclass(frozen=True)
class Trained:
    """A model to go on from in a new run: what it is, how it is trained from now on, and its weights."""

    config: ModelConfig
    recipe: TrainConfig
    tensors: Tensors

    @classmethod
    def read(cls, source: Path, preset: str | Path | None = None, settings: Mapping[str, object] = {}) -> Trained:
        """The merged model of a run's folder, or that of a model file, with `settings` in the place of its own.

        The recipe is that of `preset`; if that is None, the run's, or the usual one for a file. `ValueError` for
        settings that do not fit the weights, `TicketError` or `InvalidData` if there is no model.
        """
        config, tensors = read_model(source)
        own: dict[str, object] = {
            FAMILY: config.family,
            **{f"model.{name}": value for name, value in config.to_dict().items()},
        }
        if preset is not None:
            begun: Mapping[str, object] = find_preset(preset)[1].to_dict()
        else:
            begun = RunFolder(source).genesis().recipe if source.is_dir() else _usual_recipe(config.family)
        own |= {f"recipe.{name}": value for name, value in begun.items()}
        changed, recipe = read_settings({**own, **settings})
        if _places(changed) != _places(config):
            new = {name: value for name, value in settings.items() if own.get(name, value) != value}
            old = {name: own[name] for name in new}
            raise ValueError(f"the weights of {source} are for {_said(old)} and do not fit {_said(new)}")
        return cls(changed, recipe, tensors)


def _usual_recipe(family: str) -> Mapping[str, object]:
    """That of a new run, if its model is of this family; else only what is the default of every recipe."""
    config, recipe = find_preset(DEFAULT_PRESET)
    return recipe.to_dict() if config.family == family else {}


def _said(settings: Mapping[str, object]) -> str:
    return ", ".join(f"{name}={value}" for name, value in settings.items())


def _places(config: ModelConfig) -> tuple[object, ...]:
    """What decides where a model has weights."""
    return config.family, config.graph.mask_seed, config.graph.table(), config.graph.rare_bytes


def continue_run(folder: RunFolder, model: Trained, *, name: str, progress: Progress = SILENT) -> None:
    """As `create_run`, for a run that starts with the weights of `model`."""
    folder.require_new()
    _found(folder, name, model.config, model.recipe, partial(_put_trained, tensors=model.tensors, progress=progress))


def _found(
    folder: RunFolder,
    name: str,
    config: ModelConfig,
    recipe: TrainConfig,
    put: Callable[[Store, ModelConfig], bytes],
    said: Mapping[str, object] = {},
) -> None:
    with Traces(folder), Store.open(folder.path) as store:
        identity = Identity.load_or_create(folder.path)
        Signer.begin(folder.path, identity)  # also a key from elsewhere has signed nothing of a run that is not there
        start = put(store, config)
        folder.set_settings(folder.settings().changed(said))
        folder.set_genesis(
            Genesis(
                name=name,
                founder=identity.id,
                family=config.family,
                model=config.stored(),
                recipe=recipe.stored(),
                tensors=config.graph.table(),
                init_hash=start,
                init_bytes=store.blobs.size(start),
            )
        )


def put_start(
    store: Store,
    config: ModelConfig,
    sample: npt.NDArray[np.int64],
    *,
    seed: int,
    progress: Progress = SILENT,
    num_threads: int | None = None,
) -> bytes:
    """Make a run's start, settled on `sample` [B, L], and keep it as a blob; returns its hash.

    It goes to the disk as it is made. The same bytes on any machine and any number of threads (None: all cores).
    """
    return _put(store, config, partial(write_start, config, sample, seed=seed, progress=progress), num_threads)


def _put_trained(store: Store, config: ModelConfig, *, tensors: Tensors, progress: Progress) -> bytes:
    return _put(store, config, partial(write_start_from, config, tensors, progress=progress))


def _put(store: Store, config: ModelConfig, write: Callable[..., None], num_threads: int | None = None) -> bytes:
    file = TensorFile.of(start_shapes(config.graph.table()))
    with store.blobs.writing(file.num_bytes) as blob:
        blob.write(0, file.header)
        write(sink=_StartFile(blob, file.offsets), num_threads=num_threads or len(os.sched_getaffinity(0)))
    return blob.digest


@dataclass(frozen=True)
class _StartFile:
    """Tensors that come piece by piece, at their places in a blob."""

    blob: BlobWriter
    offsets: Mapping[str, int]

    def put(self, name: str, first: int, values: npt.NDArray[Any]) -> None:
        self.blob.write(self.offsets[name] + first * values.itemsize, values.data)


def put_into_buckets(folder: RunFolder, buckets: Sequence[str]) -> str:
    """Put the run's description and start where others can get them with no node running; returns their ticket."""
    folder.set_settings(folder.settings().changed({"bucket": [*buckets]}))
    return asyncio.run(_put_into_buckets(folder))


async def _put_into_buckets(folder: RunFolder) -> str:
    genesis = folder.genesis()
    with Store.open(folder.path, create=False) as store:
        founder = Identity.load_or_create(folder.path)
        for url in folder.settings().bucket:
            await open_bucket(url, folder.run_id()).found(
                genesis, lambda: asyncio.to_thread(store.blobs.get, genesis.init_hash)
            )
    return make_ticket(folder, PeerAddress(id=founder.id))

"""A new run: its start, and the folder of its founder's node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.codec import TensorFileLayout
from spikemesh.coordinates import get_initial_shapes
from spikemesh.crdt import Genesis
from spikemesh.models import ModelConfig, write_start, write_start_from
from spikemesh.node import Identity, Signer
from spikemesh.progress import SILENT, Progress
from spikemesh.run.config.node_config import decode_path
from spikemesh.run.config.parsing import check_separate_folders
from spikemesh.run.config.presets import DEFAULT_PRESET, FAMILY, find_preset, read_settings
from spikemesh.run.folder import FolderCleanup, RunFolder
from spikemesh.run.model_file import Tensors, read_model
from spikemesh.run.session import make_ticket, open_bucket
from spikemesh.store import Store
from spikemesh.store.writer import BlobWriter
from spikemesh.system import usable_cores
from spikemesh.train import Corpus, TrainConfig, spread_windows
from spikemesh.transport import PeerAddress

CALIBRATION_SEQUENCES = 16
"""Training windows on which the start is calibrated."""
VOCABULARY_SEQUENCES = 1024
"""Of these it is told which bytes a text is written with."""


def create_run(
    folder: RunFolder,
    *,
    data: Path | Corpus | None,
    name: str,
    preset: str | Path,
    seed: int,
    overrides: Mapping[str, object] = {},
    node_options: Mapping[str, object] = {},
    progress: Progress = SILENT,
) -> ModelConfig:
    """Write a complete node folder for a new run. The genesis comes last: with it, the run exists.

    Returns its model: the preset's, as it suits the text.

    `data` is the text to calibrate the start on, or where it lies; `settings` replace those of the preset, by names
    such as model.d_model. What is `said` the founder's node goes by when it joins (`run.settings`). `ValueError` for what
    is no preset or setting, `TicketError` if the folder holds a run already.
    """
    folder.require_new()
    if data_path := folder.read_config().with_options(node_options).data:
        check_separate_folders(folder.path, decode_path(data_path))
    config, recipe = find_preset(preset, overrides)
    text = (data if isinstance(data, Corpus) else Corpus.load(data)).train_text
    vocabulary_sample, sample = (
        spread_windows(text, num_windows=number, num_tokens=recipe.seq_len)
        for number in (VOCABULARY_SEQUENCES, CALIBRATION_SEQUENCES)
    )
    config = config.suited_to(vocabulary_sample)
    _write_run_folder(
        folder,
        name,
        config,
        recipe,
        partial(store_initial_weights, sample=sample, seed=seed, progress=progress),
        node_options,
    )
    return config


@dataclass(frozen=True)
class PretrainedModel:
    """A model to go on from in a new run: what it is, how it is trained from now on, and its weights."""

    config: ModelConfig
    recipe: TrainConfig
    tensors: Tensors

    @classmethod
    def read(
        cls, source: Path, preset: str | Path | None = None, overrides: Mapping[str, object] = {}
    ) -> PretrainedModel:
        """The merged model of a run's folder, or that of a model file, with `settings` in the place of its own.

        The recipe is that of `preset`; if that is None, the run's, or the usual one for a file. `ValueError` for
        settings that do not fit the weights, `TicketError` or `InvalidData` if there is no model.
        """
        config, tensors = read_model(source)
        source_values: dict[str, object] = {
            FAMILY: config.family,
            **{f"model.{name}": value for name, value in config.to_dict().items()},
        }
        if preset is not None:
            begun: Mapping[str, object] = find_preset(preset)[1].to_dict()
        else:
            begun = RunFolder(source).read_genesis().recipe if source.is_dir() else _usual_recipe(config.family)
        source_values |= {f"recipe.{name}": value for name, value in begun.items()}
        new_config, recipe = read_settings({**source_values, **overrides})
        if _get_layout_key(new_config) != _get_layout_key(config):
            new = {name: value for name, value in overrides.items() if source_values.get(name, value) != value}
            old = {name: source_values[name] for name in new}
            raise ValueError(
                f"the weights of {source} are for {_format_values(old)} and do not fit {_format_values(new)}"
            )
        return cls(new_config, recipe, tensors)


def _usual_recipe(family: str) -> Mapping[str, object]:
    """That of a new run, if its model is of this family; else only what is the default of every recipe."""
    config, recipe = find_preset(DEFAULT_PRESET)
    return recipe.to_dict() if config.family == family else {}


def _format_values(values: Mapping[str, object]) -> str:
    return ", ".join(f"{name}={value}" for name, value in values.items())


def _get_layout_key(config: ModelConfig) -> tuple[object, ...]:
    """What decides where a model has weights."""
    return config.family, config.graph.mask_seed, config.graph.table(), config.graph.rare_bytes


def create_run_from_model(folder: RunFolder, model: PretrainedModel, *, name: str, progress: Progress = SILENT) -> None:
    """As `create_run`, for a run that starts with the weights of `model`."""
    folder.require_new()
    _write_run_folder(
        folder,
        name,
        model.config,
        model.recipe,
        partial(_store_pretrained_weights, tensors=model.tensors, progress=progress),
    )


def _write_run_folder(
    folder: RunFolder,
    name: str,
    config: ModelConfig,
    recipe: TrainConfig,
    store_weights: Callable[[Store, ModelConfig], bytes],
    node_options: Mapping[str, object] = {},
) -> None:
    with FolderCleanup(folder), Store.open(folder.path) as store:
        identity = Identity.load_or_create(folder.path)
        Signer.create(folder.path, identity)  # also a key from elsewhere has signed nothing of a run that is not there
        init_hash = store_weights(store, config)
        folder.write_config(folder.read_config().with_options(node_options))
        folder.write_genesis(
            Genesis(
                name=name,
                founder=identity.id,
                family=config.family,
                model=config.stored(),
                recipe=recipe.stored(),
                tensors=config.graph.table(),
                init_hash=init_hash,
                init_bytes=store.blobs.size(init_hash),
            )
        )


def store_initial_weights(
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
    return _write_weights_blob(
        store, config, partial(write_start, config, sample, seed=seed, progress=progress), num_threads
    )


def _store_pretrained_weights(store: Store, config: ModelConfig, *, tensors: Tensors, progress: Progress) -> bytes:
    return _write_weights_blob(store, config, partial(write_start_from, config, tensors, progress=progress))


def _write_weights_blob(
    store: Store, config: ModelConfig, write: Callable[..., None], num_threads: int | None = None
) -> bytes:
    file = TensorFileLayout.from_shapes(get_initial_shapes(config.graph.table()))
    with store.blobs.writing(file.num_bytes) as blob:
        blob.write(0, file.header)
        write(sink=_BlobSink(blob, file.offsets), num_threads=num_threads or usable_cores())
    return blob.digest


@dataclass(frozen=True)
class _BlobSink:
    """Tensors that come piece by piece, at their places in a blob."""

    blob: BlobWriter
    offsets: Mapping[str, int]

    def put(self, name: str, first: int, values: npt.NDArray[Any]) -> None:
        self.blob.write(self.offsets[name] + first * values.itemsize, values.data)


def upload_to_buckets(folder: RunFolder, buckets: Sequence[str]) -> str:
    """Put the run's description and start where others can get them with no node running; returns their ticket."""
    folder.write_config(folder.read_config().with_options({"bucket": [*buckets]}))
    return asyncio.run(_upload_to_buckets(folder))


async def _upload_to_buckets(folder: RunFolder) -> str:
    genesis = folder.read_genesis()
    with Store.open(folder.path, create=False) as store:
        founder = Identity.load_or_create(folder.path)
        for url in folder.read_config().bucket:
            await open_bucket(url, folder.read_run_id()).initialize_run(
                genesis, lambda: asyncio.to_thread(store.blobs.get, genesis.init_hash)
            )
    return make_ticket(folder, PeerAddress(id=founder.id))

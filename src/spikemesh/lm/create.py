"""Create a run that trains the spiking model. `spikemesh init` and `spikemesh.create` call `create_requested_run`.

A new run's folder holds the initial weights, the first node's options, and the *genesis*: the run's immutable
definition, with its configs. The weights come from one of three sources:

- New weights (`create_run`) are random, and then *calibrated*: each neuron's firing threshold is set so that, on a
  sample of the dataset, the neuron fires at the rate that the model config asks for. Before that, the
  tokenizer is learned from the dataset.
- A trained spiking model (`create_run_from_model`) comes from a file or from an earlier run, and keeps its tokenizer.
  `inheritance.py` reads it.
- An earlier run of a user's own model, trained with `attach`, is handed to `diloco`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.diloco.attached_run import continue_attached_run, is_attached_source
from spikemesh.errors import MissingPackage
from spikemesh.lm.data import Corpus, Text, TokenizedText, take_spaced_pieces, take_spaced_sequences
from spikemesh.lm.data.listing import DEFAULT_COLUMN
from spikemesh.lm.dataset_setup import (
    NewDataset,
    choose_founder_options,
    describe_corpus,
    describe_tokens,
    find_dataset_warnings,
    make_run_dataset,
)
from spikemesh.lm.evaluator import make_eval_options
from spikemesh.lm.inheritance import PretrainedModel, inherit_dataset, inherit_options, load_inherited_corpus
from spikemesh.lm.loading import ARCHITECTURE, find_source_run
from spikemesh.lm.model import ModelConfig
from spikemesh.lm.presets import (
    DEFAULT_PRESET,
    Preset,
    load_preset,
)
from spikemesh.lm.size import estimate_footprint
from spikemesh.lm.tokenizer import BYTE_VOCAB_SIZE
from spikemesh.lm.tokenizer.library import learn_tokenizer
from spikemesh.lm.train.memory import PROCESS_BYTES, estimate_cpu_worker_bytes
from spikemesh.notices import Notice
from spikemesh.run.capacity import WEIGHT_BYTES, check_initial_weights_fit, check_new_run
from spikemesh.run.create import (
    ADMIN_KEEP_GB,
    write_run_folder,
)
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.codec import TensorFileLayout
from spikemesh.swarm.store import Store
from spikemesh.utils.coordinates import INITIAL_WEIGHTS_KEY, get_initial_shapes
from spikemesh.utils.files.capacity import require_memory
from spikemesh.utils.progress import SILENT, Progress

SAMPLE_BYTES_PER_TOKEN = 2048
"""The tokenizer is learned from one piece of text of this size for each token of the vocabulary."""
MIN_VOCABULARY_FILL = 0.5
"""Users are warned if the learned tokens fill less than this fraction of `vocab_size`."""
CALIBRATION_SEQUENCES = 16
"""The number of training sequences on which the initial weights are calibrated."""
MAX_CALIBRATION_LENGTH = 256
"""The longest calibration sequence. One step of the initialization needs memory for each pair of positions."""
MAX_CALIBRATION_ACTIVATIONS = 1 << 25
"""A wide model is calibrated on shorter sequences, so that tokens times neurons per block stay below this number."""
BYTES_PER_ACTIVATION = 24
"""The peak memory of calibration per token and neuron of a block."""


@dataclass(frozen=True, kw_only=True)
class RunRequest:
    """The arguments of `spikemesh.create`, which documents them. The caller has parsed and checked each one."""

    name: str
    init_from: Path | None
    data: str | None
    column: str | None
    eval_data: str | None
    preset: str | Path | None
    overrides: Mapping[str, object]
    seed: int
    buckets: Sequence[str]
    relay: str | None
    public: bool


class Inheritance(NamedTuple):
    """The node's options and the preset with which a run continues from a trained spiking model."""

    options: Mapping[str, object]
    preset: str | Path | None


class TokenizerFit(NamedTuple):
    """How a new model's tokenizer suits the model and the dataset."""

    num_tokens: int
    vocab_size: int
    bytes_per_token: float
    """The mean size of a token in the dataset."""

    @property
    def warning(self) -> str | None:
        """Advice for the user if most of the vocabulary is unused."""
        if self.num_tokens >= MIN_VOCABULARY_FILL * self.vocab_size:
            return None
        return (
            f"the tokenizer fills only {self.num_tokens:,} of the model's {self.vocab_size:,} token IDs, and the "
            "others cost time without any use. If the run will train on more text, create it again from a larger "
            f"dataset. Otherwise, create it with model.vocab_size={self.num_tokens}."
        )


def create_requested_run(
    folder: RunFolder,
    request: RunRequest,
    *,
    progress: Progress = SILENT,
    on_notice: Callable[[Notice], None] = lambda _: None,
    on_tokenizer: Callable[[TokenizerFit], None] = lambda _: None,
) -> Inheritance | None:
    """Create a run from new weights, from a trained model or from an attached run. The quick checks come first.

    Args:
        on_notice: Receives what was found in the dataset, and how a trained model's tokenizer suits it.
        on_tokenizer: Receives the figures of the tokenizer, if the run starts from new weights.

    Returns:
        What the run has inherited, if it continues from a trained spiking model.
    """
    source = request.init_from
    if source is not None:
        find_source_run(source)
    folder.require_new()
    network: dict[str, object] = {"bucket": request.buckets}
    if request.relay is not None:
        network["relay"] = request.relay
    if source is None:
        fit = _create_from_scratch(folder, request, network, progress, on_notice)
        on_tokenizer(fit)
        return None
    if is_attached_source(source):
        if any((request.data, request.column, request.preset, request.overrides, request.eval_data)):
            raise ValueError(f"{source} is trained with `attach`, so its script chooses the data and the config")
        if request.public:
            raise ValueError(f"{source} is trained with `attach`, which works only in private runs")
        continue_attached_run(folder, source, name=request.name, node_options=network)
        return None
    model = PretrainedModel.read(source, request.preset, request.overrides)
    options = inherit_options(source, request.column, request.eval_data, has_new_data=request.data is not None)
    column = str(options.get("column", DEFAULT_COLUMN))
    corpus = None
    if request.data is not None:
        corpus = Corpus.load(request.data, column=column, progress=progress)
        options |= _examine_dataset(request.data, corpus, on_notice)
    elif "data" in options:
        corpus = load_inherited_corpus(source, str(options["data"]), column, progress)
        on_notice(describe_corpus(corpus))
    dataset = inherit_dataset(source) if request.data is None else None
    if corpus is not None:
        on_notice(describe_tokens(TokenizedText(corpus.train_text, model.weights.config.tokenizer)))
        dataset = dataset or make_run_dataset(corpus, num_parameters=model.weights.config.layout.num_parameters)
    create_run_from_model(
        folder,
        model,
        name=request.name,
        dataset=dataset,
        node_options=options | network,
        public=request.public,
        progress=progress,
    )
    return Inheritance(options, model.preset)


def _examine_dataset(location: str, corpus: Corpus, on_notice: Callable[[Notice], None]) -> dict[str, object]:
    """Report on the dataset that the user has named, and return the options with which the founder's node reads it."""
    on_notice(describe_corpus(corpus))
    options = choose_founder_options(location, corpus.listing)
    for warning in find_dataset_warnings(corpus.listing, options):
        on_notice(warning)
    return options


def _create_from_scratch(
    folder: RunFolder,
    request: RunRequest,
    network: Mapping[str, object],
    progress: Progress,
    on_notice: Callable[[Notice], None],
) -> TokenizerFit:
    preset = request.preset or DEFAULT_PRESET
    column = request.column or DEFAULT_COLUMN
    configs = load_preset(preset, request.overrides)
    config = configs.model
    _check_round_length(configs, public=request.public)
    _check_tokenizer_library(config)
    check_initial_weights_fit(folder.path, config.layout.num_parameters)
    options = {**make_eval_options(request.eval_data, column), **network}
    corpus = None
    if request.data is not None:
        corpus = Corpus.load(request.data, column=column, min_bytes=_count_sample_bytes(config), progress=progress)
        options |= _examine_dataset(request.data, corpus, on_notice)
    return create_run(
        folder,
        data=corpus,
        name=request.name,
        preset=preset,
        seed=request.seed,
        overrides=request.overrides,
        node_options=options,
        public=request.public,
        progress=progress,
    )


def create_run(
    folder: RunFolder,
    *,
    data: Path | Corpus | None,
    name: str,
    preset: str | Path,
    seed: int,
    overrides: Mapping[str, object] = {},
    node_options: Mapping[str, object] = {},
    public: bool = False,
    progress: Progress = SILENT,
) -> TokenizerFit:
    """Create a run with newly initialized weights in `folder`, and return the figures of its tokenizer.

    Args:
        folder: The folder of the founder's node.
        data: The path of the dataset, or a sample of it, for the tokenizer, the calibration and the validation set.
            None is the source code of Python's standard library. Workers train on the dataset unless it is local.
        name: The run's human-readable name.
        preset: The name of a built-in preset, or the path of a TOML file.
        seed: The random seed of the initial weights.
        overrides: Values that replace the preset's, by keys such as `model.d_model`.
        node_options: Options to save in the `config.toml` of the founder's node.
        public: Whether anybody may contribute as a guest, whose updates the founder's node screens.
        progress: Receives progress updates.

    Raises:
        ValueError: If the preset or an override is invalid.
        TicketError: If the folder already holds a run.
        MissingPackage: If a tokenizer must be learned, but the `tokenizers` library is not installed.
        StoreFull: If the initial weights do not fit on the disk.
        SpikemeshError: If there is too little memory to initialize the weights.
    """
    folder.require_new()
    configs = load_preset(preset, overrides)
    config = configs.model
    _check_round_length(configs, public=public)
    _check_tokenizer_library(config)
    _check_capacity(folder, configs, node_options)
    seq_len = min(configs.train.seq_len, get_max_calibration_length(config))
    require_memory(estimate_init_bytes(config, CALIBRATION_SEQUENCES * seq_len), "initializing this model")
    corpus = data if isinstance(data, Corpus) else Corpus.load(data, min_bytes=_count_sample_bytes(config))
    dataset = make_run_dataset(corpus, num_parameters=config.layout.num_parameters, is_standard_library=data is None)
    config = add_tokenizer(config, corpus.train_text, progress)
    configs = configs._replace(model=config)
    text = TokenizedText(corpus.train_text, config.tokenizer)
    sample = take_spaced_sequences(text, num_sequences=CALIBRATION_SEQUENCES, seq_len=seq_len)
    store_weights = partial(store_initial_weights, config=config, sample=sample, seed=seed, progress=progress)
    description = _describe_run(configs, dataset)
    write_run_folder(folder, name, description, store_weights, node_options, public=public, files=dataset.files)
    return TokenizerFit(len(config.tokenizer), config.vocab_size, text.bytes_per_token)


def _lacks_tokenizer(config: ModelConfig) -> bool:
    return not config.merges and config.vocab_size > BYTE_VOCAB_SIZE


def _count_sample_bytes(config: ModelConfig) -> int:
    return config.vocab_size * SAMPLE_BYTES_PER_TOKEN if _lacks_tokenizer(config) else 0


def _check_tokenizer_library(config: ModelConfig) -> None:
    """Report a missing library before the dataset is sampled, which can take minutes."""
    if _lacks_tokenizer(config) and find_spec("tokenizers") is None:
        raise MissingPackage({"tokenizers": "tokenizer"}, "learning a tokenizer")


def add_tokenizer(config: ModelConfig, text: Text, progress: Progress = SILENT) -> ModelConfig:
    """Return `config` with merges that are learned from a sample of `text`, unless it has some or reads bytes."""
    if not _lacks_tokenizer(config):
        return config
    _check_tokenizer_library(config)
    progress.begin("learning a tokenizer", 0)
    sample = take_spaced_pieces(text, num_pieces=config.vocab_size, piece_bytes=SAMPLE_BYTES_PER_TOKEN)
    return config.replace(merges=learn_tokenizer(sample, config.vocab_size).to_base64())


def get_max_calibration_length(config: ModelConfig) -> int:
    """Return the longest sequences on which a model is calibrated. They depend on its width, and not on its depth."""
    num_tokens = MAX_CALIBRATION_ACTIVATIONS // (config.d_model + config.num_hidden)
    return min(MAX_CALIBRATION_LENGTH, num_tokens // CALIBRATION_SEQUENCES)


def estimate_init_bytes(config: ModelConfig, num_tokens: int) -> int:
    """Estimate the peak memory of a process that runs `store_initial_weights` on a sample of `num_tokens`."""
    # The embedding and the output layer stay in memory, and a block is freed only after the next one has been created.
    resident = config.replace(num_layers=min(2, config.num_layers))
    block_bytes = BYTES_PER_ACTIVATION * (config.d_model + config.num_hidden)
    logit_bytes = 4 * config.vocab_size
    activation_bytes = num_tokens * max(block_bytes, logit_bytes)
    return PROCESS_BYTES + WEIGHT_BYTES * resident.layout.num_parameters + activation_bytes


def create_run_from_model(
    folder: RunFolder,
    model: PretrainedModel,
    *,
    name: str,
    dataset: NewDataset | None = None,
    node_options: Mapping[str, object] = {},
    public: bool = False,
    progress: Progress = SILENT,
) -> None:
    """Create a run in `folder` that starts from the weights of `model`. `create_run` describes the other arguments.

    Without a `dataset`, each worker must bring its own text, and the run has no validation set.
    """
    folder.require_new()
    weights = model.weights
    configs = Preset(weights.config, model.train_config, model.outer_config)
    _check_round_length(configs, public=public)
    _check_capacity(folder, configs, node_options)

    def store_weights(store: Store) -> bytes:
        progress.begin("writing initial weights", weights.config.layout.num_parameters, "weights")
        tensors = ((name, weights.get_floats(name)) for name in weights.tensors)
        return _write_weights_blob(store, weights.config, tensors, progress)

    dataset = dataset or NewDataset()
    description = _describe_run(configs, dataset)
    write_run_folder(folder, name, description, store_weights, node_options, public=public, files=dataset.files)


def _check_round_length(preset: Preset, *, public: bool) -> None:
    if preset.outer.round_s and not public:
        raise ValueError(
            "outer.round_s sets the rounds of guests, and a private run has none. Make the run public, or set "
            "train.inner_steps instead and outer.round_s to 0"
        )


def _check_capacity(folder: RunFolder, preset: Preset, node_options: Mapping[str, object]) -> None:
    config = folder.read_config().with_options({"keep-gb": ADMIN_KEEP_GB, **node_options})
    check_new_run(
        folder.path,
        estimate_footprint(preset),
        num_updates=preset.train.num_updates,
        training_bytes=estimate_cpu_worker_bytes(preset.model, preset.train),
        config=config,
    )


def _describe_run(preset: Preset, dataset: NewDataset) -> dict[str, Any]:
    return {
        "architecture": ARCHITECTURE,
        "model": preset.model.to_dict(),
        "train": preset.train.to_dict(),
        "outer": preset.outer.to_dict(),
        "tensors": preset.model.layout.tensor_specs(),
        "dataset": dataset.description,
        "budget_tokens": preset.train.budget_tokens,
        "round_tokens": preset.train.round_tokens,
        "round_s": preset.outer.round_s or None,
    }


def store_initial_weights(
    store: Store,
    config: ModelConfig,
    sample: npt.NDArray[np.int64],
    *,
    seed: int,
    progress: Progress = SILENT,
) -> bytes:
    """Initialize a model and stream its weights into a blob of the store.

    Only one block is in memory at a time. Other machines may round differently, and so get another hash.

    Args:
        store: The store that receives the blob.
        config: The model config.
        sample: Calibration tokens of shape [batch, length].
        seed: The random seed of the weights.
        progress: Receives progress updates.

    Returns:
        The hash of the blob.
    """
    progress.begin("initializing weights", config.layout.num_parameters, "weights")
    # This imports torch, which a run from a model file does not need.
    from spikemesh.lm.model import iter_initial_tensors

    return _write_weights_blob(store, config, iter_initial_tensors(config, sample, seed=seed), progress)


def _write_weights_blob(
    store: Store, config: ModelConfig, tensors: Iterable[tuple[str, npt.NDArray[np.float32]]], progress: Progress
) -> bytes:
    """Write each named tensor to its place in the flat parameter vector, and return the hash of the blob."""
    specs = config.layout.tensor_specs()
    file = TensorFileLayout.from_shapes(get_initial_shapes(specs))
    starts = {}
    end = 0
    for spec in specs:
        starts[spec.name] = end
        end += spec.num_coordinates
    with store.blobs.writing(file.num_bytes) as blob:
        blob.write(0, file.header)
        for name, values in tensors:
            blob.write(file.offsets[INITIAL_WEIGHTS_KEY] + starts[name] * values.itemsize, values.reshape(-1).data)
            progress.advance(values.size)
    return blob.digest

"""Write a new run of any model family.

A new run's folder holds the initial weights, the first node's options, and the genesis, which has the configs.
`create_run` learns a tokenizer if the model has none, and has the family initialize the weights.
`create_run_from_weights` starts from trained ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.errors import MissingPackage, ModelMismatch
from spikemesh.lm.data import Corpus, Text, TokenizedText, take_spaced_pieces
from spikemesh.lm.dataset_setup import NewDataset, keep_restricted_text_private, make_run_dataset
from spikemesh.lm.family import Family, has_own_optimizers
from spikemesh.lm.plan.size import estimate_footprint
from spikemesh.lm.presets import Preset
from spikemesh.lm.reference import compute_reference_losses
from spikemesh.lm.registry import explain_errors, pack_files
from spikemesh.lm.tokenizer import BYTE_VOCAB_SIZE, MAX_VOCAB_SIZE
from spikemesh.lm.tokenizer.files import TOKENIZER
from spikemesh.lm.tokenizer.library import learn_tokenizer
from spikemesh.lm.train.memory import PROCESS_BYTES, estimate_cpu_worker_bytes, estimate_scoring_bytes
from spikemesh.run.config.link import DEFAULT_GUESTS
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.costs.capacity import check_initial_weights_fit, check_new_run
from spikemesh.run.create import ADMIN_KEEP_GB, write_run_folder
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.codec import TensorFileLayout
from spikemesh.swarm.codec.records import MAX_PACKED_FILES_BYTES
from spikemesh.swarm.crdt.guest_list import AdmissionRules
from spikemesh.swarm.crdt.records import Ancestry
from spikemesh.swarm.store import Store
from spikemesh.utils.coordinates import INITIAL_WEIGHTS_KEY, get_initial_shapes, iter_spans
from spikemesh.utils.files.capacity import require_memory
from spikemesh.utils.progress import SILENT, Progress

NamedTensors = Iterable[tuple[str, npt.NDArray[np.float32]]]

SAMPLE_BYTES_PER_TOKEN = 2048
"""The tokenizer is learned from one piece of text of this size for each token of the vocabulary."""
MIN_VOCABULARY_FILL = 0.5
"""Users are warned if the learned tokens fill less than this fraction of `vocab_size`."""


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


def create_run(
    folder: RunFolder,
    *,
    data: Path | Corpus | None,
    name: str,
    preset: Preset,
    seed: int,
    tensors: NamedTensors | None = None,
    node_options: Mapping[str, object] = {},
    public: bool = False,
    admission: AdmissionRules | None = None,
    num_guests: int = DEFAULT_GUESTS,
    progress: Progress = SILENT,
) -> TokenizerFit:
    """Create a run with a new model in `folder`, and return the figures of its tokenizer.

    Args:
        folder: The folder of the founder's node.
        data: The path of the dataset, or a sample of it, for the tokenizer, the initialization and the validation set.
            None is the source code of Python's standard library. Workers train on the dataset unless it is local.
        name: The run's human-readable name.
        preset: The model and its configs.
        seed: The random seed of the initial weights.
        tensors: The initial weights, if they come from a checkpoint instead of the family.
        node_options: Options to save in the `config.toml` of the founder's node.
        public: Whether volunteers may contribute as guests, whose updates the founder's node screens.
        admission: Which of them need no approval.
        num_guests: How many guests the default rounds leave room for, on the connection in `node_options`.
        progress: Receives progress updates.

    Raises:
        ValueError: If a private run sets the length of guests' rounds.
        ModelMismatch: If the model cannot be trained together.
        TicketError: If the folder already holds a run.
        MissingPackage: If a tokenizer must be learned, but the `tokenizers` library is not installed.
        StoreFull: If the initial weights do not fit on the disk.
        SpikemeshError: If there is too little memory to initialize the weights.
    """
    folder.require_new()
    family = preset.family
    train = preset.train
    check_new_model(folder, preset, public=public)
    _check_capacity(folder, preset, node_options)
    if isinstance(data, Corpus):
        corpus = data
    else:
        corpus = Corpus.load(data, min_bytes=count_sample_bytes(family), chat_template=family.chat_template)
    dataset = make_run_dataset(corpus, num_parameters=family.num_parameters, is_standard_library=data is None)
    dataset = keep_restricted_text_private(dataset, NodeConfig().with_options(node_options))
    family = add_tokenizer(family, corpus.train_text, progress)
    text = TokenizedText(corpus.train_text, family.tokenizer)
    if has_own_optimizers(family) and train.step_size == 1:
        from spikemesh.lm.checks import measure_step_size

        progress.begin("trying the optimizer", 0)
        train = train.replace(step_size=measure_step_size(family, train, text))

    def store_weights(store: Store) -> bytes:
        progress.begin("initializing weights", family.num_parameters, "weights")
        with explain_errors(family.name):
            initial = tensors or family.iter_initial_tensors(text, seq_len=train.seq_len, seed=seed)
            return write_weights_blob(store, family, initial, progress)

    fitted = Preset(family, train, preset.outer)
    description = _describe_run(fitted, dataset)
    if public:
        description |= _describe_rounds(fitted, node_options, num_guests)
    if admission is not None:
        description["admission"] = admission
    write_run_folder(folder, name, description, store_weights, node_options, public=public, files=dataset.files)
    return TokenizerFit(len(family.tokenizer), family.vocab_size, text.bytes_per_token)


def check_new_model(folder: RunFolder, preset: Preset, *, public: bool) -> None:
    """Raise those errors of `create_run` that need no dataset, because sampling one can take minutes."""
    family = preset.family
    check_round_length(preset, public=public)
    _check_can_learn_tokenizer(family)
    _check_files_fit(family)
    with explain_errors(family.name):
        num_parameters = family.num_parameters
    check_initial_weights_fit(folder.path, num_parameters)
    require_memory(PROCESS_BYTES + family.hooks.estimate_init_bytes(preset.train), "initializing this model")
    from spikemesh.lm.checks import check_family  # This imports torch.

    check_family(family, preset.train)


def _check_files_fit(family: Family) -> None:
    may_exceed = sum(map(len, family.files.values())) > MAX_PACKED_FILES_BYTES  # Compressing takes seconds.
    if may_exceed and (size := len(pack_files(family.files))) > MAX_PACKED_FILES_BYTES:
        raise ModelMismatch(
            f"the model's tokenizer and config compress to {size:,} bytes, but a run holds {MAX_PACKED_FILES_BYTES:,}.",
            hint="Choose a model with a smaller vocabulary, or train this one with `spikemesh.attach`.",
        )


def lacks_tokenizer(family: Family) -> bool:
    """Return whether a new run must learn the model's tokenizer from its dataset."""
    has_own_tokenizer = type(family).tokenizer is not Family.tokenizer
    if has_own_tokenizer or TOKENIZER in family.files:
        return False
    return not family.config.merges and family.vocab_size > BYTE_VOCAB_SIZE


def count_sample_bytes(family: Family) -> int:
    """Return the size of the text from which `add_tokenizer` learns."""
    return family.vocab_size * SAMPLE_BYTES_PER_TOKEN if lacks_tokenizer(family) else 0


def _check_can_learn_tokenizer(family: Family) -> None:
    if lacks_tokenizer(family) and family.vocab_size > MAX_VOCAB_SIZE:
        raise ModelMismatch(
            f"model.vocab_size is {family.vocab_size:,}, but `init` learns at most {MAX_VOCAB_SIZE:,} tokens.",
            hint="For more, pass a tokenizer.json (--tokenizer).",
        )
    if lacks_tokenizer(family) and find_spec("tokenizers") is None:
        raise MissingPackage({"tokenizers": "tokenizer"}, "learning a tokenizer")


def add_tokenizer(family: Family, text: Text, progress: Progress = SILENT) -> Family:
    """Return the model with a tokenizer that is learned from a sample of `text`, unless it has one or reads bytes."""
    if not lacks_tokenizer(family):
        return family
    _check_can_learn_tokenizer(family)
    progress.begin("learning a tokenizer", 0)
    sample = take_spaced_pieces(text, num_pieces=family.vocab_size, piece_bytes=SAMPLE_BYTES_PER_TOKEN)
    merges = learn_tokenizer(sample, family.vocab_size).to_base64()
    return type(family)(family.config.replace(merges=merges), family.files)


def create_run_from_weights(
    folder: RunFolder,
    preset: Preset,
    tensors: NamedTensors,
    *,
    name: str,
    dataset: NewDataset | None = None,
    ancestry: Ancestry | None = None,
    node_options: Mapping[str, object] = {},
    public: bool = False,
    admission: AdmissionRules | None = None,
    num_guests: int = DEFAULT_GUESTS,
    progress: Progress = SILENT,
) -> None:
    """Create a run in `folder` that starts from the `tensors`. `create_run` describes the other arguments.

    Without a `dataset`, each worker must bring its own text, and the run has no validation set.
    """
    folder.require_new()
    check_round_length(preset, public=public)
    _check_capacity(folder, preset, node_options)
    from spikemesh.lm.checks import check_family

    check_family(preset.family, preset.train)  # Its code may have changed since those weights were trained.

    def store_weights(store: Store) -> bytes:
        progress.begin("writing initial weights", preset.family.num_parameters, "weights")
        return write_weights_blob(store, preset.family, tensors, progress)

    dataset = keep_restricted_text_private(dataset or NewDataset(), NodeConfig().with_options(node_options))
    description = _describe_run(preset, dataset)
    if public:
        description |= _describe_rounds(preset, node_options, num_guests)
    if admission is not None:
        description["admission"] = admission
    if ancestry is not None:
        description["ancestry"] = ancestry
    write_run_folder(folder, name, description, store_weights, node_options, public=public, files=dataset.files)


def check_round_length(preset: Preset, *, public: bool) -> None:
    """Raise `ValueError` if a private run has settings for the rounds of guests."""
    if preset.outer.round_s and not public:
        raise ValueError(
            "outer.round_s sets the rounds of guests, and a private run has none. Make the run public, or set "
            "train.inner_steps instead and outer.round_s to 0"
        )
    if preset.outer.fragments and not public:
        raise ValueError(
            "outer.fragments sets how guests send the model, and a private run has none. Make the run public, or set "
            "outer.fragments to 0"
        )


def _check_capacity(folder: RunFolder, preset: Preset, node_options: Mapping[str, object]) -> None:
    config = folder.read_config().with_options({"keep-gb": ADMIN_KEEP_GB, **node_options})
    with explain_errors(preset.family.name):
        training_bytes = estimate_cpu_worker_bytes(preset.family, preset.train)
        training_bytes += estimate_scoring_bytes(preset.family, preset.train)  # The founder's node is a sealer.
    check_new_run(
        folder.path,
        estimate_footprint(preset),
        num_updates=preset.train.num_updates,
        training_bytes=training_bytes,
        config=config,
    )


def _describe_run(preset: Preset, dataset: NewDataset) -> dict[str, Any]:
    return {
        "architecture": preset.family.name,
        "model": preset.model.to_dict(),
        "model_files": pack_files(preset.family.files),
        "reference_losses": tuple(compute_reference_losses(preset.family).ravel().tolist()),
        "train": preset.train.to_dict(),
        "outer": preset.outer.to_dict(),
        "tensors": preset.family.tensors,
        "dataset": dataset.description,
        "budget_tokens": preset.train.budget_tokens,
        "round_tokens": preset.train.round_tokens,
    }


def _describe_rounds(preset: Preset, node_options: Mapping[str, object], num_guests: int) -> dict[str, Any]:
    """Return the fields of a public run's genesis that describe its rounds."""
    # These import the package `public`, which a private run does without.
    from spikemesh.lm.plan.aggregator import count_fragments
    from spikemesh.lm.plan.default_round import choose_founder_link, choose_min_round_s

    description: dict[str, Any] = {"num_fragments": count_fragments(preset)}
    if preset.outer.round_s:
        description["round_s"] = preset.outer.round_s
    else:
        link = choose_founder_link(NodeConfig().with_options(node_options))
        description["min_round_s"] = choose_min_round_s(preset, link, num_guests)
    return description


def write_weights_blob(store: Store, family: Family, tensors: NamedTensors, progress: Progress = SILENT) -> bytes:
    """Write each named tensor to its place in the flat parameter vector, and return the hash of the blob."""
    specs = family.tensors
    file = TensorFileLayout.from_shapes(get_initial_shapes(specs))
    starts = {spec.name: span.start for spec, span in iter_spans(specs)}
    missing = {spec.name: spec.shape for spec in specs}
    with store.blobs.writing(file.num_bytes) as blob:
        blob.write(0, file.header)
        for name, values in tensors:
            if missing.pop(name, None) != values.shape or values.dtype != np.float32 or not np.isfinite(values).all():
                raise ModelMismatch(f"the initial values of {name} must be finite, float32 and of its shape.")
            blob.write(file.offsets[INITIAL_WEIGHTS_KEY] + starts[name] * values.itemsize, values.reshape(-1).data)
            progress.advance(values.size)
        if missing:
            raise ModelMismatch(f"there are no initial values for {', '.join(missing):.200}.")
    return blob.digest

"""Write a Hugging Face model folder. This is `spikemesh.export_hf` and `spikemesh export --format hf`.

The folder must load without spikemesh, so it gets copies of two source files: `modeling_spikemesh.py`, and `ngrams.py`,
which that file imports.
"""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy.typing as npt

from spikemesh.errors import CheckpointError
from spikemesh.kernels.spiking import ngrams
from spikemesh.lm.data import DocumentStream
from spikemesh.lm.evaluation import Evaluation, evaluate_weights
from spikemesh.lm.export.card import Measurement, render_card
from spikemesh.lm.export.tokenizer import SPECIAL_IDS, build_tokenizer, build_tokenizer_config
from spikemesh.lm.generation import DEFAULT_TEMPERATURE
from spikemesh.lm.loading import find_source_run, read_model_and_run
from spikemesh.lm.model import ModelConfig, ModelWeights, Role
from spikemesh.lm.model.layout import VOCAB_SIZE
from spikemesh.swarm.codec import iter_tensor_file_parts
from spikemesh.utils.files.atomic import Data, write_folder_atomic
from spikemesh.utils.files.capacity import check_space
from spikemesh.utils.files.hub import check_dataset_exists, is_hub_dataset
from spikemesh.utils.files.os_errors import check_writable, os_errors
from spikemesh.utils.progress import SILENT, Progress

if TYPE_CHECKING:
    from spikemesh.run.handle import Run

MODULE = "modeling_spikemesh"
FILE_NAMES = frozenset(
    {
        "README.md",
        "config.json",
        "generation_config.json",
        "model.safetensors",
        f"{MODULE}.py",
        "ngrams.py",
        "tokenizer.json",
        "tokenizer_config.json",
    }
)
CONFIG_FIELDS = (
    *("d_model", "d_ff", "num_layers", "num_groups", "conv_size", "max_event", "gate", "norm"),
    *("fast_weight_heads", "copy_length", "history_length"),
    "shuffle_seed",  # Only `spikemesh merge` reads it, to refuse models that connect different neurons.
)
"""The attributes of `ModelConfig` that go into `config.json`."""
TOKEN_IDS = {f"{role}_token_id": byte for role, byte in SPECIAL_IDS.items()}


def export_hf(
    source: str | Path | Run,
    out: str | Path,
    *,
    data: str | Path | None = None,
    column: str = "text",
    force: bool = False,
    progress: Progress = SILENT,
) -> Evaluation | None:
    """Export a model as a folder that Hugging Face transformers loads with `trust_remote_code=True`.

    The folder holds the config, the float32 weights, the model's code, a byte tokenizer and a model card. Loading it
    needs only torch and transformers. It appears complete or not at all.

    Args:
        source: A `Run`, a run's folder, or a model file. For a run, the card lists its ID, digest and workers.
        out: The folder to create.
        data: A dataset on which to measure the loss for the model card, as `evaluate` does.
        column: The column of a table that holds the text or the chat turns.
        force: Replace an earlier export at `out`. A folder with any other files is never replaced.
        progress: Receives progress updates.

    Returns:
        The loss on `data`, or None without `data`.

    Raises:
        CheckpointError: If `out` is in the way.
        DataError: If `data` contains no usable text.
        InvalidData: If the file does not contain a spikemesh model.
        ModelMismatch: If the run trains a model through `attach`.
        StoreError: If the folder cannot be written.
        TicketError: If `source` is neither a file nor a run's folder.

    Example:
        >>> import spikemesh
        >>> spikemesh.export_hf("runs/mine", "my-model")
    """
    path = Path(source) if isinstance(source, str | Path) else source.path
    out = Path(out)
    find_source_run(path)
    check_dataset_exists(data)
    _check_destination(out, force=force)
    check_writable(out)
    progress.begin(f"reading {path.name}", 0)
    weights, run = read_model_and_run(path)
    weights = weights.quantize("float")
    measurement = None
    if data is not None:
        evaluation = evaluate_weights(weights, DocumentStream.scan(data, column, progress), progress=progress)
        # The card is for publishing, so it does not show local folders.
        measurement = Measurement(str(data) if is_hub_dataset(data) else Path(data).resolve().name, evaluation)
    progress.begin(f"writing {out.name}", 0)
    tensors = _convert_tensors(weights)
    files: dict[str, Data] = {
        "README.md": render_card(weights, run, measurement).encode(),
        "config.json": _encode_json(_build_config(weights.config)),
        "generation_config.json": _encode_json(_build_generation_config()),
        "model.safetensors": iter_tensor_file_parts(tensors, {"format": "pt"}),
        f"{MODULE}.py": _read_model_code(),
        "ngrams.py": Path(ngrams.__file__).read_bytes(),
        "tokenizer.json": _encode_json(build_tokenizer()),
        "tokenizer_config.json": _encode_json(build_tokenizer_config()),
    }
    _check_destination(out, force=force)  # Again, because scoring can take hours.
    with os_errors("writing", out):
        check_space(out.parent, sum(array.nbytes for array in tensors.values()))
    write_folder_atomic(out.resolve(), files)
    return None if measurement is None else measurement.evaluation


def _check_destination(out: Path, *, force: bool) -> None:
    if not out.parent.is_dir():
        raise CheckpointError(f"The folder {out.parent} does not exist. Create it, or choose another output path.")
    if out.is_file() or out.suffix == ".safetensors":
        raise CheckpointError(f"a Hugging Face model is a folder, but {out} names a file. Choose another name.")
    if out.resolve() == Path.cwd():
        raise CheckpointError("the export cannot replace the current folder. Name a new folder, such as my-model.")
    with os_errors("reading", out):
        names = {entry.name for entry in out.iterdir()} if out.exists() else set()
    # A file such as README.md may be replaced only if it belongs to an earlier export, which has the model's code.
    is_export = f"{MODULE}.py" in names
    others = names - FILE_NAMES if is_export else names
    if others:
        raise CheckpointError(f"{out} contains {min(others)}, which is not from an export. Choose another name.")
    if names and not force:
        raise CheckpointError(f"{out} already exists.", hint="Choose another name, or replace it (--force).")


def _convert_tensors(weights: ModelWeights) -> dict[str, npt.NDArray[Any]]:
    """Return the parameters, and the *shuffles*: the fixed permutations of the inputs of the block-sparse matrices.

    spikemesh derives the shuffles from a seed. Storing them spares the exported code that step.
    """
    layout = weights.config.layout
    tensors: dict[str, npt.NDArray[Any]] = {name: weights.get_floats(name) for name in layout.tensor_shapes}
    for matrix in layout.matrices.values():
        if matrix.role is not Role.HEAD:
            tensors[f"{matrix.source}_shuffle"] = layout.get_permutation(matrix)
    return tensors


def _build_config(config: ModelConfig) -> dict[str, Any]:
    """Return the fields of `SpikemeshConfig`."""
    return {
        "model_type": "spikemesh",
        "architectures": ["SpikemeshForCausalLM"],
        "auto_map": {
            "AutoConfig": f"{MODULE}.SpikemeshConfig",
            "AutoModelForCausalLM": f"{MODULE}.SpikemeshForCausalLM",
        },
        "dtype": "float32",
        "vocab_size": VOCAB_SIZE,
        **TOKEN_IDS,
        **{name: getattr(config, name) for name in CONFIG_FIELDS},
        "tables": {table.key: asdict(table) for table in config.tables},
    }


def _build_generation_config() -> dict[str, Any]:
    """Return the sampling defaults of `spikemesh generate`."""
    sampling = {"do_sample": True, "temperature": DEFAULT_TEMPERATURE, "top_k": 0}
    return {**TOKEN_IDS, **sampling, "suppress_tokens": [*SPECIAL_IDS.values()]}


def _read_model_code() -> bytes:
    """Return the model's source, changed to import the folder's copy of `ngrams`."""
    code = Path(__file__).with_name(f"{MODULE}.py").read_bytes()
    return code.replace(f"from {ngrams.__name__} import".encode(), b"from .ngrams import")


def _encode_json(value: object) -> bytes:
    return json.dumps(value, indent=2).encode() + b"\n"

"""Write a Hugging Face model folder. This is `spikemesh.export_hf` and `spikemesh export --format hf`.

The folder must load without spikemesh, so it gets a copy of the source file `modeling_spikemesh.py`.
"""

from __future__ import annotations

import json
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy.typing as npt

from spikemesh.errors import CheckpointError, ModelMismatch
from spikemesh.lm.family import Family
from spikemesh.lm.reference import losses_agree, make_reference_tokens, make_reference_weights
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.lm.tokenizer.library import END_OF_TEXT_NAME, describe_tokenizer
from spikemesh.models.card import CARD_NAME, find_license, render_card
from spikemesh.models.evaluation import Evaluation
from spikemesh.models.export import add_saved_scores, export_folder, list_destination, measure_for_card
from spikemesh.models.generation import DEFAULT_TEMPERATURE
from spikemesh.models.loading import SavedModel
from spikemesh.models.spiking.export.card import describe_spiking_model
from spikemesh.models.spiking.inference.check import compute_runtime_nats
from spikemesh.models.spiking.model import ModelConfig, ModelWeights
from spikemesh.models.spiking.model.hf_folder import describe_config, list_constants
from spikemesh.swarm.codec import iter_tensor_file_parts
from spikemesh.utils.files.atomic import Data, write_file_atomic, write_folder_atomic
from spikemesh.utils.files.capacity import check_space
from spikemesh.utils.files.hub import check_dataset_exists
from spikemesh.utils.files.os_errors import check_writable, os_errors
from spikemesh.utils.progress import SILENT, Progress

if TYPE_CHECKING:
    from spikemesh.run.handle import Run

MODULE = "modeling_spikemesh"
FILE_NAMES = frozenset(
    {
        CARD_NAME,
        "config.json",
        "generation_config.json",
        "model.safetensors",
        f"{MODULE}.py",
        "tokenizer.json",
        "tokenizer_config.json",
    }
)
SPECIAL_ROLES = ("bos", "eos", "pad")
"""The end-of-text token has all of these roles."""
TOKEN_IDS = {f"{role}_token_id": END_OF_TEXT for role in SPECIAL_ROLES}


def export_hf(
    source: str | Path | Run,
    out: str | Path,
    *,
    data: str | Path | None = None,
    column: str = "text",
    license: str | None = None,
    force: bool = False,
    progress: Progress = SILENT,
) -> Evaluation | None:
    """Export a model as a folder for Hugging Face transformers. It appears complete or not at all.

    The folder holds the config, the float32 weights, the tokenizer and a model card. That of a spiking model also has
    the model's code, so load it with `trust_remote_code=True`. That needs only torch and transformers.

    Args:
        source: A `Run`, a run's folder, or a model file. For a run, the card lists its data, digest and workers.
        out: The folder to create.
        data: A dataset on which to measure the loss for the card, as `evaluate` does.
        column: The column of a table that holds the text or the chat turns.
        license: The license that the card names. By default, it is that of the node's site.
        force: Replace an earlier export at `out`. A folder with any other files is never replaced.
        progress: Receives progress updates.

    Returns:
        The loss on `data`, or None without `data`.

    Raises:
        CheckpointError: If `out` is in the way.
        DataError: If `data` contains no usable text.
        InvalidData: If the file does not contain a spikemesh model.
        ModelMismatch: If the model is neither from transformers nor the spiking model, or if its torch module
            differs from the exported code.
        StoreError: If the folder cannot be written.
        TicketError: If `source` is neither a file nor a run's folder.

    Example:
        >>> import spikemesh
        >>> spikemesh.export_hf("runs/mine", "my-model")
    """
    path = Path(source) if isinstance(source, str | Path) else source.path
    out = Path(out)
    progress.begin(f"reading {path.name}", 0)
    model = SavedModel(path)
    if model.family.name == "transformers":
        return export_folder(model, out, data=data, column=column, license=license, force=force, progress=progress)
    check_dataset_exists(data)
    _check_destination(out, force=force)
    check_writable(out)
    weights = model.read_runtime_weights("converting a model for transformers").quantize("float")
    run = None if model.genesis is None else model.merged
    if find_spec("torch") and find_spec("transformers"):
        _check_exported_code(model.family.shrink())
    description = describe_spiking_model(weights.config, for_transformers=True)
    license_name = find_license(model.folder, license)
    measurement = measure_for_card(model, data, column, progress)
    progress.begin(f"writing {out.name}", 0)
    tensors = _convert_tensors(weights)
    files: dict[str, Data] = {
        CARD_NAME: add_saved_scores(render_card(description, run, license_name, measurement), model).encode(),
        "config.json": _encode_json(_build_config(weights.config)),
        "generation_config.json": _encode_json(_build_generation_config(weights.config)),
        "model.safetensors": iter_tensor_file_parts(tensors, {"format": "pt"}),
        f"{MODULE}.py": Path(__file__).with_name(f"{MODULE}.py").read_bytes(),
        "tokenizer.json": _encode_json(describe_tokenizer(weights.config.tokenizer)),
        "tokenizer_config.json": _encode_json(_build_tokenizer_config()),
    }
    _check_destination(out, force=force)  # Again, because scoring can take hours.
    with os_errors("writing", out):
        check_space(out.parent, sum(array.nbytes for array in tensors.values()))
    with write_folder_atomic(out.resolve()) as folder:
        for name, contents in files.items():
            write_file_atomic(folder / name, contents, fsync=False)
    return None if measurement is None else measurement.evaluation


def _check_exported_code(small: Family) -> None:
    """Compare the exported code with the C runtime, which the caller has compared with the model's definition."""
    import torch

    from spikemesh.models.spiking.export.modeling_spikemesh import SpikemeshConfig, SpikemeshForCausalLM

    weights = ModelWeights.from_flat(small.config, make_reference_weights(small))
    with torch.random.fork_rng(devices=[]):
        exported = SpikemeshForCausalLM(SpikemeshConfig(**_build_config(small.config)))
    exported.train(False)
    exported.load_state_dict({name: torch.tensor(values) for name, values in _convert_tensors(weights).items()})
    tokens = torch.from_numpy(make_reference_tokens(small))
    tokens[:, 0] = END_OF_TEXT  # The exported model starts every text with it.
    nats = torch.nn.functional.cross_entropy(exported(tokens[:, :-1]).logits.mT, tokens[:, 1:], reduction="none")
    if not losses_agree(nats.numpy(), compute_runtime_nats(weights, tokens.numpy())):
        raise ModelMismatch(
            "the code that this export would contain computes other losses than the model's torch module.",
            hint=f"Repeat your edits to the module in {MODULE}.py.",
        )


def _check_destination(out: Path, *, force: bool) -> None:
    names = list_destination(out)
    # A file such as README.md may be replaced only if it belongs to an earlier export, which has the model's code.
    is_export = f"{MODULE}.py" in names
    others = names - FILE_NAMES if is_export else names
    if others:
        raise CheckpointError(f"{out} contains {min(others)}, which is not from an export. Choose another name.")
    if names and not force:
        raise CheckpointError(f"{out} already exists.", hint="Choose another name, or replace it (--force).")


def _convert_tensors(weights: ModelWeights) -> dict[str, npt.NDArray[Any]]:
    parameters = {name: weights.get_floats(name) for name in weights.config.layout.tensor_shapes}
    return {**parameters, **list_constants(weights.config)}


def _build_config(config: ModelConfig) -> dict[str, Any]:
    """Return the fields of `SpikemeshConfig`."""
    return {
        "architectures": ["SpikemeshForCausalLM"],
        "auto_map": {
            "AutoConfig": f"{MODULE}.SpikemeshConfig",
            "AutoModelForCausalLM": f"{MODULE}.SpikemeshForCausalLM",
        },
        "dtype": "float32",
        **TOKEN_IDS,
        **describe_config(config),
    }


def _build_generation_config(config: ModelConfig) -> dict[str, Any]:
    """Return the sampling defaults of `spikemesh generate`."""
    values: dict[str, Any] = {**TOKEN_IDS, "do_sample": True, "temperature": DEFAULT_TEMPERATURE, "top_k": 0}
    if unused_ids := range(len(config.tokenizer), config.vocab_size):
        values["suppress_tokens"] = list(unused_ids)
    return values


def _build_tokenizer_config() -> dict[str, Any]:
    return {
        "tokenizer_class": "PreTrainedTokenizerFast",
        **{f"{role}_token": END_OF_TEXT_NAME for role in SPECIAL_ROLES},
        "split_special_tokens": True,  # As in training, a text that contains the token's name is ordinary text.
        "clean_up_tokenization_spaces": False,
        "model_input_names": ["input_ids", "attention_mask"],
        "padding_side": "left",
    }


def _encode_json(value: object) -> bytes:
    return json.dumps(value, indent=2).encode() + b"\n"

"""What is known about a model of `spikemesh.attach` without torch or the model's code. This has three parts:

- `ModelDescription` checks that a joining worker has the model of the run's genesis.
- Helpers read and write the pruning masks and buffers in the initial weights file, and a worker's `local` folder.
- `export_state_dict` and `export_adapter` write the merged model for `spikemesh export`.

Nodes share the trainable parameters and the run's buffers. Large frozen parameters and buffers are *local*: each worker
saves its own. The genesis has only their *fingerprints*, in `LocalTensor.identity`. A fingerprint is a shape as JSON,
followed by hashes of the values in bf16 and in fp16, all separated by spaces. For a tied parameter, `identity` is the
name that it is tied to.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import msgspec
import numpy as np
import numpy.typing as npt
from msgspec import Meta

from spikemesh.diloco.model_functions import ATTACHED
from spikemesh.errors import InvalidData, ModelMismatch, StoreCorrupt
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import MergedWeights, read_initial_tensors
from spikemesh.swarm.codec import iter_tensor_file_parts, view_weights
from spikemesh.swarm.codec.buffers import view_buffer
from spikemesh.swarm.codec.checksum import append_checksum, strip_checksum
from spikemesh.swarm.crdt import Genesis, LocalTensor
from spikemesh.utils.config import BaseConfig
from spikemesh.utils.coordinates import BUFFER_PREFIX, MASK_PREFIX, BufferSpec, TensorSpec, Vector
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.atomic import make_folder
from spikemesh.utils.files.os_errors import os_errors

Arrays = dict[str, npt.NDArray[Any]]

LORA_SCALING_KEYS = ("lora_alpha", "alpha_pattern", "use_rslora")
"""The settings that change what an adapter's weights mean without changing their shapes."""

MAX_REPLACED_SHARE = 0.1
"""A model has another base model if the frozen parameters that differ exceed this share of all its parameters."""

MAX_LISTED_NAMES = 8

ADAPTER_WEIGHTS = "adapter_model.safetensors"
ADAPTER_CONFIG = "adapter_config.json"

_ADAPTER_NAME = re.compile(
    r"\.modules_to_save\.[^.]+"
    r"|(\.lora_(?:embedding_)?[AB]|\.trainable_tokens_delta)\.[^.]+"
    r"|(?<=\.lora_magnitude_vector)\..+"
)
"""The part of a name that PEFT leaves out when it saves, such as `.default` in `lora_A.default`. Group 1 is kept."""


class AttachConfig(BaseConfig, frozen=True, kw_only=True):
    """The `train` section of the genesis."""

    sync_every: Annotated[int, Meta(ge=1, le=1 << 30, description="Optimizer steps per round.")] = 50
    is_fixed: Annotated[bool, Meta(description="Whether workers keep that length, even if they publish slowly.")] = (
        False
    )
    max_change: Annotated[float, Meta(gt=0, description="Largest plausible RMS change of the weights per round.")] = 1.0


class SavedProgress(msgspec.Struct, frozen=True, kw_only=True):
    """What a worker remembers besides the run: its number of steps, and its tensors that differ from the run's."""

    step: int = 0
    differing: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class ModelDescription:
    """The fields of a genesis that describe a model. `lora_config` is `Genesis.model`, and has JSON values."""

    tensors: tuple[TensorSpec, ...]
    buffers: tuple[BufferSpec, ...]
    local_tensors: tuple[LocalTensor, ...]
    lora_config: Mapping[str, str]

    def check_matches(self, genesis: Genesis) -> None:
        """Raise `ModelMismatch`, naming the first difference, unless the run trains this model."""
        if genesis.is_public:
            raise ModelMismatch(
                "this run is public, but `attach` trains only in private runs.",
                hint="Join it with `spikemesh join TICKET --folder NEW_FOLDER`.",
            )
        if genesis.architecture != ATTACHED:
            raise ModelMismatch(
                "this run trains one of spikemesh's own models.",
                hint="Join it with `spikemesh join TICKET --folder NEW_FOLDER`.",
            )
        ours = _describe_parameters(self.tensors, self.local_tensors)
        theirs = _describe_parameters(genesis.tensors, genesis.local_tensors)
        for name in sorted(ours.keys() | theirs.keys()):
            if ours.get(name) != theirs.get(name):
                raise ModelMismatch(
                    f"the run trains a different model: {name} is {theirs.get(name, 'missing')} in the run, but "
                    f"{ours.get(name, 'missing')} in your model. Use the same model code as the run's creator, or "
                    "start a new run in another folder."
                )
        self._check_base_model(genesis)
        for key in LORA_SCALING_KEYS:
            own = self.lora_config.get(key, "null")
            if _parse_json(own) != _parse_json(genesis.model.get(key, "null")):
                expected = f"{genesis.model.get(key)!s:.1024}"
                raise ModelMismatch(f"the run's LoRA adapter has {key}={expected}, but yours has {own}.")

    def _check_base_model(self, genesis: Genesis) -> None:
        """Accept frozen parameters with other values only if they are few, and the run can replace them."""
        own = {tensor.name: tensor.identity for tensor in self.local_tensors if tensor.kind in ("frozen", "copy")}
        sizes = {name: math.prod(json.loads(identity.partition(" ")[0])) for name, identity in own.items()}
        frozen = [tensor for tensor in genesis.local_tensors if tensor.kind == "frozen"]
        differing = [tensor.name for tensor in frozen if not is_same_fingerprint(tensor.identity, own[tensor.name])]
        num_parameters = sum(sizes.values()) + genesis.num_coordinates
        are_few = sum(sizes[name] for name in differing) <= MAX_REPLACED_SHARE * num_parameters
        are_shared = {spec.name for spec in genesis.buffers}.issuperset(differing)
        if not (are_few and are_shared):
            raise ModelMismatch(
                f"the run has a different base model: the frozen values of {format_names(differing)} differ. Load the "
                "same checkpoint as the run's creator. If they are random, call torch.manual_seed with the same seed "
                "before building the model."
            )


def is_same_fingerprint(first: str, second: str) -> bool:
    """Return whether two fingerprints have the same shape, and the same hash in at least one precision."""
    first_shape, *first_hashes = first.split(" ")
    second_shape, *second_hashes = second.split(" ")
    return first_shape == second_shape and not set(first_hashes).isdisjoint(second_hashes)


def format_names(names: Collection[str]) -> str:
    """List the first few of these names of tensors. They may come from a peer, so control characters are escaped."""
    listed = ", ".join(repr(name)[1:-1] for name in sorted(names)[:MAX_LISTED_NAMES])
    num_others = len(names) - MAX_LISTED_NAMES
    return f"{listed} and {num_others} more" if num_others > 0 else listed


def _describe_parameters(tensors: tuple[TensorSpec, ...], local: tuple[LocalTensor, ...]) -> dict[str, str]:
    """Return a phrase for each parameter, by name. Two models have the same layout if all phrases are equal."""
    frozen = [tensor for tensor in local if tensor.kind in ("frozen", "copy")]
    return {
        **{t.name: f"{'pruned' if t.masked else 'trainable'} with shape {[*t.shape]}" for t in tensors},
        **{t.name: f"frozen with shape {t.identity.partition(' ')[0]}" for t in frozen},
        **{t.name: f"tied to {t.identity}" for t in local if t.kind == "tied"},
    }


def _parse_json(value: object) -> object:
    try:
        return json.loads(str(value))
    except (ValueError, RecursionError) as error:
        raise InvalidData(f"the run's LoRA config has a value that is not JSON: {value!r:.100}") from error


def unpack_masks(genesis: Genesis, initial_tensors: Mapping[str, Vector]) -> Arrays:
    """Return the boolean mask of each pruned parameter. Raise `InvalidData` if one contradicts the genesis."""
    masks = {}
    for spec in (spec for spec in genesis.tensors if spec.masked):
        bits = np.unpackbits(initial_tensors[MASK_PREFIX + spec.name][:], count=math.prod(spec.shape))
        if bits.sum() != spec.num_coordinates:
            raise InvalidData(f"this run is invalid: the mask of {spec.name} has the wrong number of weights")
        masks[spec.name] = bits.view(np.bool_).reshape(spec.shape)
    return masks


def list_initial_extras(genesis: Genesis) -> list[str]:
    """Return the keys of the masks and the buffers in the run's initial weights file."""
    masks = [MASK_PREFIX + spec.name for spec in genesis.tensors if spec.masked]
    return masks + [BUFFER_PREFIX + spec.name for spec in genesis.buffers]


def pack_initial_buffers(buffers: Mapping[str, npt.NDArray[Any]]) -> Arrays:
    """Return the entries of an initial weights file that hold these buffers."""
    return {BUFFER_PREFIX + name: np.frombuffer(values.tobytes(), np.uint8) for name, values in buffers.items()}


def unpack_initial_buffers(genesis: Genesis, initial_tensors: Mapping[str, Vector]) -> Arrays:
    """Return the initial values of the run's buffers as flat arrays. Raise `InvalidData` if one is invalid."""
    return {
        spec.name: view_buffer(initial_tensors[BUFFER_PREFIX + spec.name][:].tobytes(), spec)
        for spec in genesis.buffers
    }


def read_local_file(path: Path) -> Arrays:
    """Read the tensors that a worker has saved because they are not shared. A missing file counts as empty."""
    try:
        with os_errors("reading", path):
            return view_weights(strip_checksum(path.read_bytes()), allow_complex=True) if path.exists() else {}
    except InvalidData as error:
        raise _make_damage_error(path, error) from error


def read_progress(folder: RunFolder) -> SavedProgress:
    """Return what the worker in `folder` has saved, or the start if it has saved nothing."""
    path = folder.progress_path
    try:
        with os_errors("reading", path):
            if not path.exists():
                return SavedProgress()
            return msgspec.json.decode(strip_checksum(path.read_bytes()), type=SavedProgress)
    except (InvalidData, msgspec.DecodeError) as error:
        raise _make_damage_error(path, error) from error


def write_progress(folder: RunFolder, progress: SavedProgress) -> None:
    path = folder.progress_path
    with os_errors("creating", path.parent):
        make_folder(path.parent)
    write_file_atomic(path, append_checksum([msgspec.json.encode(progress)]))


def _make_damage_error(path: Path, error: Exception) -> StoreCorrupt:
    return StoreCorrupt(f"{path} is damaged ({error}). Run the training script again, which replaces it.")


def read_state_dict(folder: RunFolder, merged: MergedWeights) -> Arrays:
    """Return the merged model's state dict. The tensors that are not shared come from the worker in `folder`.

    Raises:
        ModelMismatch: If the model has large frozen parameters, but no worker has attached to this folder.
    """
    genesis = merged.genesis
    state = _read_buffers(folder, merged) | read_local_file(folder.frozen_path) | _read_trainable(folder, merged)
    for tensor in genesis.local_tensors:
        if tensor.kind in ("frozen", "copy") and tensor.name not in state:
            raise ModelMismatch(
                f"the frozen parameter {tensor.name} is too large to be shared, and {folder.path} has no copy of it. "
                "Export from the folder of a worker, or first pass this folder to `spikemesh.attach`."
            )
    return state | {tensor.name: state[tensor.identity] for tensor in genesis.local_tensors if tensor.kind == "tied"}


def _read_buffers(folder: RunFolder, merged: MergedWeights) -> Arrays:
    genesis = merged.genesis
    if not genesis.buffers:
        return {}
    initial = read_initial_tensors(folder.path, genesis, list_initial_extras(genesis))
    arrays = {**unpack_initial_buffers(genesis, initial), **merged.buffers.arrays}
    state = {}
    for spec in genesis.buffers:
        values = arrays[spec.name].reshape(spec.shape)
        state[spec.name] = values.astype(np.complex64) if spec.dtype == "complex128" else values
    return state


def _read_trainable(folder: RunFolder, merged: MergedWeights) -> Arrays:
    genesis = merged.genesis
    names = [MASK_PREFIX + spec.name for spec in genesis.tensors if spec.masked]
    masks = unpack_masks(genesis, read_initial_tensors(folder.path, genesis, names))
    state = {}
    start = 0
    for spec in genesis.tensors:
        stop = start + spec.num_coordinates
        values = merged.theta[start:stop]
        start = stop
        if spec.masked:
            state[spec.name] = np.zeros(spec.shape, np.float32)
            state[spec.name][masks[spec.name]] = values
            state[f"{spec.name.removesuffix('_orig')}_mask"] = masks[spec.name].astype(np.float32)
        else:
            state[spec.name] = values.reshape(spec.shape)
    return state


def export_state_dict(folder: RunFolder, merged: MergedWeights, out: Path) -> list[str]:
    """Write `read_state_dict(folder, merged)` to the safetensors file `out`. Return sentences on what differs."""
    state = read_state_dict(folder, merged)
    differing = read_progress(folder).differing
    write_file_atomic(out, iter_tensor_file_parts(state, {"format": "pt"}))
    local_buffers = [tensor.name for tensor in merged.genesis.local_tensors if tensor.kind == "buffer"]
    missing = {name for name in (*local_buffers, *differing) if name not in state}
    own = set(differing) - missing
    notes = []
    if own:
        notes.append(
            f"Workers may differ in {format_names(own)}, which are not shared. The file has the values that this "
            "folder's worker had when it last closed its swarm, or else when it first attached."
        )
    if missing:
        notes.append(f"The file lacks {format_names(missing)}, which are not shared and not saved in this folder.")
    return notes


def export_adapter(folder: RunFolder, merged: MergedWeights, out: Path) -> list[str]:
    """Write the merged weights of a LoRA run to the folder `out`, in the format of PEFT's `save_pretrained`.

    Returns:
        Sentences on how the adapter on top of the base model differs from the trained model.
    """
    # PEFT imports the module that "auto_mapping" names, so that key must not come from a peer.
    config = {key: _parse_json(value) for key, value in folder.read_genesis().model.items() if key != "auto_mapping"}
    buffers = {name: values for name, values in _read_buffers(folder, merged).items() if ".modules_to_save." in name}
    state = _read_trainable(folder, merged) | buffers
    weights = {_ADAPTER_NAME.sub(r"\1", name): values for name, values in state.items()}
    changed = {*merged.buffers.arrays, *read_progress(folder).differing}
    lacking = {name for name in changed if name not in state and ".original_module." not in name}
    with os_errors("creating", out):
        make_folder(out)
    write_file_atomic(out / ADAPTER_WEIGHTS, iter_tensor_file_parts(weights, {"format": "pt"}))
    write_file_atomic(out / ADAPTER_CONFIG, json.dumps(config, indent=2).encode())
    if not lacking:
        return []
    return [f"An adapter cannot hold {format_names(lacking)}, which differ from the base model."]

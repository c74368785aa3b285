"""Compare and export the model of a run that is trained through `spikemesh.attach`. This does not need torch.

Only the trainable parameters are shared. Buffers and frozen parameters stay with each worker, which saves them in the
`local` subfolder of its node's folder.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import numpy as np
import numpy.typing as npt
from msgspec import Meta

from spikemesh.advice import Remedy, Task
from spikemesh.errors import InvalidData, ModelMismatch, StoreCorrupt
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import MergedWeights, read_initial_tensors
from spikemesh.swarm.codec import iter_tensor_file_parts, view_weights
from spikemesh.swarm.codec.checksum import strip_checksum
from spikemesh.swarm.crdt import Genesis, LocalTensor
from spikemesh.utils.config import BaseConfig
from spikemesh.utils.coordinates import MASK_PREFIX, TensorSpec, Vector
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.atomic import make_folder
from spikemesh.utils.files.os_errors import os_errors

Arrays = dict[str, npt.NDArray[Any]]

LORA_SCALING_KEYS = ("lora_alpha", "alpha_pattern", "use_rslora")
"""The settings that change what an adapter's weights mean without changing their shapes."""

ADAPTER_WEIGHTS = "adapter_model.safetensors"
ADAPTER_CONFIG = "adapter_config.json"

_ADAPTER_NAME = re.compile(
    r"\.modules_to_save\.[^.]+"
    r"|(\.lora_(?:embedding_)?[AB]|\.trainable_tokens_delta)\.[^.]+"
    r"|(?<=\.lora_magnitude_vector)\..+"
)
"""The part of a parameter's name that PEFT leaves out when it saves an adapter. Group 1 is kept."""


class AttachConfig(BaseConfig, frozen=True, kw_only=True):
    """The `train` section of the genesis."""

    sync_every: Annotated[int, Meta(ge=1, le=1 << 30, description="Optimizer steps per round.")] = 50
    is_fixed: Annotated[bool, Meta(description="Whether workers keep that length, even if they publish slowly.")] = (
        False
    )
    max_change: Annotated[float, Meta(gt=0, description="Largest plausible RMS change of the weights per round.")] = 1.0


@dataclass(frozen=True, kw_only=True)
class ModelDescription:
    """The fields of a genesis that describe a model. `lora_config` is `Genesis.model`, and has JSON values."""

    tensors: tuple[TensorSpec, ...]
    local_tensors: tuple[LocalTensor, ...]
    lora_config: Mapping[str, str]

    def check_matches(self, genesis: Genesis) -> None:
        """Raise `ModelMismatch`, naming the first difference, unless the run trains this model."""
        if not genesis.is_attached:
            raise ModelMismatch("this run trains one of spikemesh's own models.", Remedy("join it", Task.JOIN))
        ours = _describe_parameters(self.tensors, self.local_tensors)
        theirs = _describe_parameters(genesis.tensors, genesis.local_tensors)
        for name in sorted(ours.keys() | theirs.keys()):
            if ours.get(name) != theirs.get(name):
                raise ModelMismatch(
                    f"the run trains a different model: {name} is {theirs.get(name, 'missing')} in the run, but "
                    f"{ours.get(name, 'missing')} in your model. Use the same model code as the run's creator, or "
                    "start a new run in another folder."
                )
        identities = {tensor.name: tensor.identity for tensor in genesis.local_tensors}
        for tensor in self.local_tensors:
            if tensor.kind == "frozen" and not is_same_fingerprint(tensor.identity, identities[tensor.name]):
                raise ModelMismatch(
                    f"the run has a different base model: the values of the frozen parameter {tensor.name} differ. "
                    "Frozen parameters are not sent, so load the same checkpoint as the run's creator. If they are "
                    "random, call torch.manual_seed with the same seed before building the model."
                )
        for key in LORA_SCALING_KEYS:
            if _parse_json(own := self.lora_config.get(key, "null")) != _parse_json(genesis.model.get(key, "null")):
                raise ModelMismatch(f"the run's LoRA adapter has {key}={genesis.model.get(key)}, but yours has {own}.")


def is_same_fingerprint(first: str, second: str) -> bool:
    """Return whether two frozen parameters of one shape agree in at least one precision."""
    return not set(first.split()[1:]).isdisjoint(second.split()[1:])


def _describe_parameters(tensors: tuple[TensorSpec, ...], local: tuple[LocalTensor, ...]) -> dict[str, str]:
    return {
        **{t.name: f"{'pruned' if t.masked else 'trainable'} with shape {[*t.shape]}" for t in tensors},
        **{t.name: f"frozen with shape {t.identity.partition(' ')[0]}" for t in local if t.kind == "frozen"},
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


def read_local_file(path: Path) -> Arrays:
    """Read a worker's saved buffers or frozen parameters. A missing file counts as empty."""
    try:
        with os_errors("reading", path):
            return view_weights(strip_checksum(path.read_bytes())) if path.exists() else {}
    except InvalidData as error:
        raise StoreCorrupt(f"{path} is damaged ({error}). Run the training script again, which replaces it.") from error


def read_state_dict(folder: RunFolder, merged: MergedWeights) -> Arrays:
    """Return the merged model's whole state dict, with the buffers and frozen parameters of the worker in `folder`.

    Raises:
        ModelMismatch: If the model has such tensors, but no worker has trained in this folder.
    """
    genesis = folder.read_genesis()
    local = read_local_file(folder.frozen_path) | read_local_file(folder.buffers_path)
    for tensor in genesis.local_tensors:
        if tensor.kind != "tied" and tensor.name not in local:
            kind = "buffer" if tensor.kind == "buffer" else "frozen parameter"
            raise ModelMismatch(
                f"the {kind} {tensor.name} is not shared between workers, and {folder.path} has no copy of it. Export "
                "from the folder of a worker that has trained, or first train in this folder with `spikemesh.attach`."
            )
    state = local | _read_trainable(folder, merged)
    return state | {tensor.name: state[tensor.identity] for tensor in genesis.local_tensors if tensor.kind == "tied"}


def _read_trainable(folder: RunFolder, merged: MergedWeights) -> Arrays:
    genesis, theta, *_ = merged
    names = [MASK_PREFIX + spec.name for spec in genesis.tensors if spec.masked]
    masks = unpack_masks(genesis, read_initial_tensors(folder.path, genesis, names))
    state = {}
    start = 0
    for spec in genesis.tensors:
        values = theta[start : (start := start + spec.num_coordinates)]
        if spec.masked:
            state[spec.name] = np.zeros(spec.shape, np.float32)
            state[spec.name][masks[spec.name]] = values
            state[f"{spec.name.removesuffix('_orig')}_mask"] = masks[spec.name].astype(np.float32)
        else:
            state[spec.name] = values.reshape(spec.shape)
    return state


def export_state_dict(folder: RunFolder, merged: MergedWeights, out: Path) -> None:
    """Write `read_state_dict(folder, merged)` to the safetensors file `out`."""
    write_file_atomic(out, iter_tensor_file_parts(read_state_dict(folder, merged), {"format": "pt"}))


def export_adapter(folder: RunFolder, merged: MergedWeights, out: Path) -> None:
    """Write the merged weights of a LoRA run to the folder `out`, in the format of PEFT's `save_pretrained`."""
    # PEFT imports the module that "auto_mapping" names, so that key must not come from a peer.
    config = {key: _parse_json(value) for key, value in folder.read_genesis().model.items() if key != "auto_mapping"}
    weights = {_ADAPTER_NAME.sub(r"\1", name): values for name, values in _read_trainable(folder, merged).items()}
    with os_errors("creating", out):
        make_folder(out)
    write_file_atomic(out / ADAPTER_WEIGHTS, iter_tensor_file_parts(weights, {"format": "pt"}))
    write_file_atomic(out / ADAPTER_CONFIG, json.dumps(config, indent=2).encode())

"""Describe the user's model and optimizers in the terms of a run's genesis, and create a run from them."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor, nn
from torch.optim import Optimizer

from spikemesh.diloco.attached.mirror import count_weights, read_flat, read_masks
from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.diloco.attached.tensors import unwrap
from spikemesh.diloco.outer import OuterConfig
from spikemesh.diloco.outer.step import MAX_SENT_VALUE, Floats
from spikemesh.run.attached_model import AttachConfig, ModelDescription
from spikemesh.run.create import write_run_folder
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.codec import write_tensors
from spikemesh.swarm.crdt import LocalTensor
from spikemesh.utils.coordinates import INITIAL_WEIGHTS_KEY, MASK_PREFIX, TensorSpec

ADAM_MARGIN = 4.0
"""Adam moves a weight by at most about its learning rate per step. The self-check allows this many times as much."""

RANGE_MARGIN = 128.0
"""An update can hold changes of up to this many learning rates per step, and down to 1/3,600 of one.

For optimizers whose steps grow with the gradient, such as SGD, this is also the limit of the self-check.
"""

MAX_RELATIVE_CHANGE = 16.0
"""With a high learning rate, the range instead ends at this multiple of the largest weight, or of 1."""


def describe_model(model: AttachedModel) -> ModelDescription:
    """Return what must be equal for two workers to train the same model. This reads all frozen parameters."""
    tensors = model.tensors
    masks = read_masks(model)
    local = [
        *(LocalTensor(name, "frozen", compute_fingerprint(model.read(name))) for name in tensors.frozen),
        *(LocalTensor(name, "tied", first_name) for name, first_name in tensors.tied.items()),
        *(LocalTensor(name, "buffer") for name in tensors.buffers),
    ]
    return ModelDescription(
        tensors=tuple(
            TensorSpec(name, (*tensors.trainable[name].shape,), size, name in masks)
            for name, size in count_weights(model, masks).items()
        ),
        local_tensors=tuple(sorted(local, key=lambda tensor: tensor.name)),
        lora_config=_describe_lora(unwrap(model.module)),
    )


def compute_fingerprint(values: Tensor) -> str:
    """Return the shape of a CPU tensor, and hashes of its values in bf16 and in fp16, separated by spaces.

    A float32 checkpoint thus shares one hash with itself loaded in either half precision.
    """
    versions = (values.bfloat16(), values.half()) if values.is_floating_point() else (values,)
    hashes = (blake3(version.reshape(-1).view(torch.uint8).numpy().data).hexdigest(8) for version in versions)
    return " ".join((json.dumps(values.shape, separators=(",", ":")), *hashes))


def _describe_lora(module: nn.Module) -> dict[str, str]:
    """Return the config of a PEFT model with one LoRA adapter, with each value as JSON. Otherwise return {}."""
    configs = [*getattr(module, "peft_config", {}).values()]
    if len(configs) != 1 or configs[0].peft_type != "LORA" or not hasattr(module, "get_base_model"):
        return {}
    values = configs[0].to_dict() | {"inference_mode": True}
    return {key: json.dumps(value, default=sorted, sort_keys=True) for key, value in values.items()}


def find_peak_lr(optimizers: Sequence[Optimizer]) -> float:
    """Return the highest learning rate that the optimizers or their schedulers announce, or 1 if there is none."""
    return max(_find_group_lr(group) for optimizer in optimizers for group in optimizer.param_groups) or 1.0


def _find_group_lr(group: Mapping[str, Any]) -> float:
    return max(0.0 if group.get(key) is None else float(group[key]) for key in ("lr", "initial_lr", "max_lr"))


def find_lr_multipliers(model: AttachedModel) -> list[float]:
    """Return each trainable parameter's learning rate, relative to the highest one in the same optimizer."""
    multipliers = {
        id(parameter): _find_group_lr(group) / find_peak_lr([optimizer])
        for optimizer in model.optimizers
        for group in optimizer.param_groups
        for parameter in group["params"]
    }
    return [multipliers[id(parameter)] for parameter in model.tensors.trainable.values()]


def create_attached_run(
    folder: RunFolder,
    model: AttachedModel,
    description: ModelDescription,
    *,
    sync_every: int | Literal["auto"],
    outer_config: OuterConfig,
    max_change: float | None,
    public: bool,
    node_options: Mapping[str, object],
) -> None:
    """Create a run in `folder` that starts from the model's current weights. `attach` explains the arguments.

    Raises:
        ValueError: If a weight is not finite.
    """
    masks = read_masks(model)
    theta = _read_initial_weights(model, masks)
    config = AttachConfig() if sync_every == "auto" else AttachConfig(sync_every=sync_every, is_fixed=True)
    total_lr = find_peak_lr(model.optimizers) * config.sync_every
    if max_change is None:
        is_adam = all("betas" in optimizer.defaults for optimizer in model.optimizers)
        max_change = (ADAM_MARGIN if is_adam else RANGE_MARGIN) * total_lr
        weight_scale = max(1.0, theta.max(), -theta.min())
        largest = min(RANGE_MARGIN * total_lr, MAX_RELATIVE_CHANGE * weight_scale)
    else:
        largest = RANGE_MARGIN / ADAM_MARGIN * max_change
    fields = {
        "is_attached": True,
        "model": description.lora_config,
        "train": config.replace(max_change=max_change).to_dict(),
        "outer": outer_config.to_dict(),
        "tensors": description.tensors,
        "local_tensors": description.local_tensors,
        "fixed_point_exponent": _choose_exponent(largest),
    }
    arrays = {MASK_PREFIX + name: np.packbits(mask.numpy().reshape(-1)) for name, mask in masks.items()}
    data = write_tensors(arrays | {INITIAL_WEIGHTS_KEY: theta})
    name = folder.path.absolute().name
    write_run_folder(folder, name, fields, lambda store: store.blobs.put(data), node_options, public=public)


def _read_initial_weights(model: AttachedModel, masks: Mapping[str, Tensor]) -> Floats:
    parts = []
    for name in model.tensors.trainable:
        values = read_flat(model, name, masks).float().numpy()
        if not np.isfinite(values).all():
            raise ValueError(f"{name} contains infinity or NaN, so a run cannot start from it")
        parts.append(values)
    return np.concatenate(parts)


def _choose_exponent(largest_change: float) -> int:
    """Return the smallest fixed-point exponent with which an update can hold `largest_change`, from -64 to 0."""
    exponent = math.ceil(math.log2(largest_change / MAX_SENT_VALUE))
    return min(0, max(-64, exponent))

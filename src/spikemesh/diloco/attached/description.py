"""Describe the user's model and optimizers in the terms of a run's genesis, and create a run from them."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from spikemesh.diloco.attached.arrays import compute_fingerprint, describe_buffer, to_array
from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.diloco.attached.tensors import unwrap
from spikemesh.diloco.attached_model import AttachConfig, ModelDescription, pack_initial_buffers
from spikemesh.diloco.mirror import count_weights, read_flat
from spikemesh.diloco.model_functions import ATTACHED
from spikemesh.diloco.outer import OuterConfig
from spikemesh.diloco.outer.step import MAX_SENT_VALUE, Floats
from spikemesh.run.create import write_run_folder
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.codec import write_tensors
from spikemesh.swarm.codec.buffers import MAX_BUFFER_DIMENSIONS, MAX_TOTAL_BUFFER_BYTES
from spikemesh.swarm.crdt import LocalTensor
from spikemesh.utils.coordinates import INITIAL_WEIGHTS_KEY, MASK_PREFIX, BufferSpec, TensorSpec

ADAM_MARGIN = 4.0
"""Adam moves a weight by at most about its learning rate per step. The self-check allows this many times as much."""

RANGE_MARGIN = 128.0
"""An update can hold changes of up to this many learning rates per step, and down to 1/3,600 of one.

For optimizers whose steps grow with the gradient, such as SGD, this is also the limit of the self-check.
"""

MAX_RELATIVE_CHANGE = 16.0
"""With a high learning rate, the range instead ends at this multiple of the largest weight, or of 1."""

MAX_FROZEN_BYTES = 1 << 20
"""A larger frozen parameter is not sent, unless it is a copy of a trainable one."""


def describe_model(model: AttachedModel) -> ModelDescription:
    """Return what must be equal for two workers to train the same model. This reads all frozen parameters."""
    tensors = model.tensors
    masks = model.read_masks()
    frozen = _describe_frozen(model)
    buffers = _choose_buffers(model, frozen)
    unsent = tensors.buffers.keys() - {spec.name for spec in buffers}
    local = [
        *frozen,
        *(LocalTensor(name, "tied", first_name) for name, first_name in tensors.tied.items()),
        *(LocalTensor(name, "buffer", compute_fingerprint(model.read(name))) for name in sorted(unsent)),
        *(LocalTensor(name, "transient", fingerprint) for name, fingerprint in describe_transients(model).items()),
    ]
    return ModelDescription(
        tensors=tuple(
            TensorSpec(name, (*tensors.trainable[name].shape,), size, name in masks)
            for name, size in count_weights(model, masks).items()
        ),
        buffers=buffers,
        local_tensors=tuple(sorted(local, key=lambda tensor: tensor.name)),
        lora_config=_describe_lora(unwrap(model.module)),
    )


def _describe_frozen(model: AttachedModel) -> list[LocalTensor]:
    """Copies of trainable parameters, such as a moving-average teacher or PEFT's unused head, are no base model."""
    tensors = model.tensors
    shapes = {parameter.shape for parameter in tensors.frozen.values()}
    candidates = [name for name, parameter in tensors.trainable.items() if parameter.shape in shapes]
    trainable = {compute_fingerprint(model.read(name)) for name in candidates}
    described = []
    for name in tensors.frozen:
        fingerprint = compute_fingerprint(model.read(name))
        described.append(LocalTensor(name, "copy" if fingerprint in trainable else "frozen", fingerprint))
    return described


def _choose_buffers(model: AttachedModel, frozen: Sequence[LocalTensor]) -> tuple[BufferSpec, ...]:
    """Return the tensors that nodes share besides the trainable ones. Those that are likely to differ come first."""

    def list_smallest_first(names: Sequence[str]) -> list[BufferSpec]:
        specs = (describe_buffer(name, model.get(name)) for name in names)
        return sorted(specs, key=lambda spec: spec.num_bytes)

    copies = [tensor.name for tensor in frozen if tensor.kind == "copy"]
    others = [tensor.name for tensor in frozen if tensor.kind == "frozen"]
    candidates = list_smallest_first([*model.tensors.buffers, *copies])
    candidates += [spec for spec in list_smallest_first(others) if spec.num_bytes <= MAX_FROZEN_BYTES]
    chosen = []
    free_bytes = MAX_TOTAL_BUFFER_BYTES
    for spec in candidates:
        if spec.num_bytes <= free_bytes and len(spec.shape) <= MAX_BUFFER_DIMENSIONS and model.fits(spec):
            chosen.append(spec)
            free_bytes -= spec.num_bytes
    return tuple(sorted(chosen, key=lambda spec: spec.name))


def describe_transients(model: AttachedModel) -> dict[str, str]:
    """Return the fingerprints of the non-persistent buffers, except for those that are evidently a neuron's state."""
    fingerprints = {}
    for name, buffer in model.tensors.transients.items():
        is_snntorch_neuron = hasattr(buffer.module, "reset_mem")
        if is_snntorch_neuron or not buffer.has_values or buffer.tensor.requires_grad:
            continue
        values = buffer.tensor.cpu()
        if isinstance(values, DTensor):
            continue
        is_at_rest = values.layout == torch.strided and not to_array(values).any()
        if not is_at_rest:
            fingerprints[name] = compute_fingerprint(values)
    return fingerprints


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
    masks = model.read_masks()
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
        "architecture": ATTACHED,
        "model": description.lora_config,
        "train": config.replace(max_change=max_change).to_dict(),
        "outer": outer_config.to_dict(),
        "tensors": description.tensors,
        "buffers": description.buffers,
        "local_tensors": description.local_tensors,
        "fixed_point_exponent": _choose_exponent(largest),
    }
    arrays = {MASK_PREFIX + name: np.packbits(mask.numpy().reshape(-1)) for name, mask in masks.items()}
    arrays |= pack_initial_buffers({spec.name: to_array(model.read(spec.name)) for spec in description.buffers})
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

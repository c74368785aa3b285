"""Describe the user's model and optimizers for the genesis.

`attach` records the description in a new run, or compares it with an existing run's. Updates change the trainable
parameters. The other tensors are chosen as the run's buffers, as far as they are small enough. What is not sent is
recorded only by its fingerprint, so that workers can check that they have the same values.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from spikemesh.diloco.attached.arrays import compute_fingerprint, describe_buffer, to_array
from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.diloco.attached.tensors import unwrap
from spikemesh.diloco.attached.weights import count_weights
from spikemesh.diloco.attached_model import ModelDescription
from spikemesh.swarm.codec.buffers import MAX_BUFFER_DIMENSIONS, MAX_TOTAL_BUFFER_BYTES
from spikemesh.swarm.crdt import LocalTensor
from spikemesh.utils.coordinates import BufferSpec, TensorSpec

FROZEN_SHARE = 0.25
MIN_FROZEN_BYTES = 256 << 10
"""The shared frozen parameters may total `FROZEN_SHARE` of the size of the trainable ones, or else this many bytes.

Every node downloads them when it joins, although each worker of a fine-tuning run has the base model already.
"""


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
    """Fingerprint the frozen parameters, and mark those that equal a trainable one as a "copy".

    A copy, such as a moving-average teacher or PEFT's unused head, is not part of a pretrained base model. A joining
    worker therefore need not have the same values.
    """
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
    """Choose the buffers within the size limits. Module buffers and copies get room first, as they may change."""
    copies = [tensor.name for tensor in frozen if tensor.kind == "copy"]
    chosen = _choose_smallest(model, [*model.tensors.buffers, *copies], MAX_TOTAL_BUFFER_BYTES)
    free_bytes = MAX_TOTAL_BUFFER_BYTES - sum(spec.num_bytes for spec in chosen)

    trainable_bytes = torch.float32.itemsize * sum(parameter.numel() for parameter in model.trainable.values())
    frozen_bytes = max(MIN_FROZEN_BYTES, int(FROZEN_SHARE * trainable_bytes))
    others = [tensor.name for tensor in frozen if tensor.kind == "frozen"]
    chosen += _choose_smallest(model, others, min(free_bytes, frozen_bytes))
    return tuple(sorted(chosen, key=lambda spec: spec.name))


def _choose_smallest(model: AttachedModel, names: Sequence[str], free_bytes: int) -> list[BufferSpec]:
    """Return as many of these tensors as can be sent in `free_bytes`."""
    specs = [describe_buffer(name, model.get(name)) for name in names]
    chosen = []
    for spec in sorted(specs, key=lambda spec: spec.num_bytes):
        if spec.num_bytes <= free_bytes and len(spec.shape) <= MAX_BUFFER_DIMENSIONS and model.fits(spec):
            chosen.append(spec)
            free_bytes -= spec.num_bytes
    return chosen


def describe_transients(model: AttachedModel) -> dict[str, str]:
    """Return the fingerprints of the non-persistent buffers, by name, except for what looks like neuron state."""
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

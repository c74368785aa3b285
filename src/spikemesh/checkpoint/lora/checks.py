"""Reject LoRA merges whose output would behave differently from the base model with the adapters loaded.

Adapters are either merged into a base model or *stacked*, which means combined into one adapter. Besides LoRA factors,
an adapter can hold *fully trained* tensors (PEFT's `modules_to_save`) and unchanged copies of base tensors.

These checks run only for a new merge. They do not run when a merge is repeated, verified or undone.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from spikemesh.checkpoint.full.checks import is_tied
from spikemesh.checkpoint.full.config_checks import read_labels, require_same_labels
from spikemesh.checkpoint.full.plan import STATISTICS
from spikemesh.checkpoint.hf.quantization import find_scales
from spikemesh.checkpoint.hf.tensor_names import EMBEDDINGS, HEADS
from spikemesh.checkpoint.io.source import Checkpoint, Tensor
from spikemesh.checkpoint.io.tiles import Bytes
from spikemesh.checkpoint.lora.adapter import Adapter, is_fully_trained
from spikemesh.checkpoint.lora.engine import cast_elements
from spikemesh.checkpoint.lora.inputs import AdapterSet
from spikemesh.checkpoint.lora.plan import align_names
from spikemesh.checkpoint.lora.recipe import read_adapter_recipe, read_stack_recipe
from spikemesh.checkpoint.lora.residual import COPY_BYTES
from spikemesh.errors import CheckpointError
from spikemesh.kernels import DType, upcast


def check_adapters(adapter_set: AdapterSet, base: Checkpoint | None, *, has_weights: bool) -> None:
    """Raise `CheckpointError` if the adapters should not be merged into `base`, or stacked if `base` is None.

    Args:
        has_weights: Whether the user gave explicit merge weights. Without explicit weights, an adapter is rejected if
            it was already merged into the base or stacked into another input, because it would count twice.
    """
    for adapter in adapter_set.adapters:
        if not adapter.fully_trained and not any(pair.scale for pair in adapter.pairs.values()):
            raise CheckpointError(
                f"{adapter.path} has a lora_alpha of 0, so it has no effect. Remove it from the inputs."
            )
    if not has_weights:
        _reject_duplicates(adapter_set, base)
    if base is None:
        _require_stackable(adapter_set.adapters)
    else:
        _require_matching_base(base, adapter_set.adapters)
        _reject_scaled_fp8(base, adapter_set.adapters)
        _require_same_classes(adapter_set.adapters)
        _require_averaged_statistics(adapter_set)


def _reject_duplicates(adapter_set: AdapterSet, base: Checkpoint | None) -> None:
    """Reject an adapter that was already merged into the base, or stacked into another input."""
    owners = {source.key: a.path for source, a in zip(adapter_set.sources, adapter_set.adapters, strict=True)}
    stacks = [(a.path, read_stack_recipe(a.checkpoint.metadata, path=a.path)) for a in adapter_set.adapters]
    models = [] if base is None else [(base.path, read_adapter_recipe(base.metadata, path=base.path))]
    for path, recipe in (*stacks, *models):
        for source in () if recipe is None else sorted(recipe.sources):
            if owners.setdefault(source.key, path) != path:
                raise CheckpointError(
                    f"{path} already contains all or part of {owners[source.key]}, which would count twice. Remove one "
                    "of them from the inputs or, if this is intended, give every adapter a --weight."
                )


def _require_stackable(adapters: Sequence[Adapter]) -> None:
    """Check that the adapters can be combined into one PEFT adapter.

    No module may be fully trained in one adapter and have LoRA factors in another. If several adapters hold a copy of
    the same base tensor, the copies must be equal.
    """
    copies: dict[str, Adapter] = {}
    for adapter in adapters:
        for other in (other for other in adapters if other is not adapter):
            if conflicts := [
                name for name in adapter.pairs if is_fully_trained(name.removesuffix(".weight"), other.config)
            ]:
                raise CheckpointError(
                    f"{conflicts[0][:200]!r} is fully trained in {other.path} but has LoRA factors in {adapter.path}. "
                    "Merge only one of the two adapters."
                )
        for name, copy in adapter.base_copies.items():
            first = copies.setdefault(name, adapter)
            if first is not adapter and not _have_same_values(first.base_copies[name], copy):
                raise CheckpointError(
                    f"{first.path} and {adapter.path} were trained on bases that differ in {name[:200]!r}. Pass "
                    "adapters for the same base."
                )


def _require_same_classes(adapters: Sequence[Adapter]) -> None:
    """Reject fully trained classifiers for different classes. Only an adapter with a config.json names its classes."""
    labeled = [(adapter, read_labels(adapter.checkpoint)) for adapter in adapters]
    for name, tensor in {name: t for adapter in adapters for name, t in adapter.fully_trained.items()}.items():
        models = [(adapter.checkpoint.path, labels) for adapter, labels in labeled if name in adapter.fully_trained]
        require_same_labels(replace(tensor, name=name), models, "Merge only one of the two adapters.")


def _require_averaged_statistics(adapter_set: AdapterSet) -> None:
    """Reject weights that would extrapolate a fully trained running statistic, which can make a variance negative."""
    pairs = list(zip(adapter_set.sources, adapter_set.adapters, strict=True))
    for adapter in adapter_set.adapters:
        for name in filter(STATISTICS.fullmatch, adapter.fully_trained):
            weights = [source.weight for source, other in pairs if name in other.fully_trained]
            if min(weights) < 0 or sum(weights) > 1:
                raise CheckpointError(
                    f"{adapter.path} replaces the running statistic {name[:200]!r}, which can only be averaged. Use "
                    "--method mean, or positive weights that add up to at most 1."
                )


def _reject_scaled_fp8(base: Checkpoint, adapters: Sequence[Adapter]) -> None:
    """Reject adapters that change an FP8 tensor which has a separate scale tensor.

    Loaders multiply the stored values by that scale, so they would wrongly scale the adapter's addition too.
    """
    targets = {name for adapter in adapters for name in align_names(base.tensors.keys(), adapter).targets}
    for name in sorted(targets & base.tensors.keys()):
        if scales := find_scales(name, base.tensors):
            raise CheckpointError(
                f"{name[:200]!r} in {base.path} is an FP8 tensor scaled by {scales[0][:200]!r}, so adapters cannot be "
                "added to it. Use the unquantized base."
            )


def _require_matching_base(base: Checkpoint, adapters: Sequence[Adapter]) -> None:
    """Check that each adapter's copies of base tensors match `base`, and that no adapter changes a tied embedding.

    A tied embedding shares its matrix with the output head. Merging an adapter into that embedding would therefore also
    change the head, whereas loading the adapter in PEFT leaves the head unchanged.
    """
    for adapter in adapters:
        aligned = align_names(base.tensors.keys(), adapter)
        for name, copy in aligned.base_copies.items():
            if name not in base.tensors or not _have_same_values(base.tensors[name], copy):
                raise CheckpointError(
                    f"{adapter.path} has a copy of {name[:200]!r} that differs from the base. Use the base that the "
                    "adapter was trained on, including any tokens that were added to its embeddings."
                )
        embedding = next((name for name in aligned.targets if EMBEDDINGS.fullmatch(name)), None)
        has_head = any(map(HEADS.fullmatch, (*base.tensors, *aligned.fully_trained)))
        if embedding is not None and not has_head and not adapter.config.ensure_weight_tying and is_tied(base):
            raise CheckpointError(
                f"{adapter.path} changes {embedding[:200]!r}, to which the head of {base.path} is tied. Merging would "
                "also change the head, although loading the adapter does not. Save the base with a separate head "
                "(set tie_word_embeddings to false and copy the embedding to lm_head.weight)."
            )


def _have_same_values(reference: Tensor, other: Tensor) -> bool:
    """Return whether two float tensors are equal, up to rounding to the narrower dtype."""
    if reference.shape != other.shape or not reference.dtype.kind == other.dtype.kind == "float":
        return False
    for start in range(0, reference.num_elements, COPY_BYTES):
        parts = []
        for tensor in (reference, other):
            size = tensor.dtype.size_bytes
            raw = np.empty(min(COPY_BYTES, reference.num_elements - start) * size, np.uint8)
            tensor.read(start * size, raw.data)
            parts.append(raw)
        (data, other_data), (dtype, other_dtype) = parts, (reference.dtype, other.dtype)
        if not (_rounds_to(data, dtype, other_data, other_dtype) or _rounds_to(other_data, other_dtype, data, dtype)):
            return False
    return True


def _rounds_to(values: Bytes, dtype: DType, others: Bytes, other_dtype: DType) -> bool:
    """Return whether casting `values` to `other_dtype` gives `others`."""
    return np.array_equal(upcast(cast_elements(values, dtype, other_dtype), other_dtype), upcast(others, other_dtype))

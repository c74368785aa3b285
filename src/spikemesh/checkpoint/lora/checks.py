"""Merges of adapters that would end well and not do what the adapters do in use: refused, with a way round.

Only new merges are asked: what an earlier version recorded can still be repeated, verified and taken out again.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from spikemesh.checkpoint.full.checks import is_tied, scales_of
from spikemesh.checkpoint.hf.tensor_names import EMBEDDINGS, HEADS
from spikemesh.checkpoint.io.source import Checkpoint, Tensor
from spikemesh.checkpoint.io.tiles import Bytes
from spikemesh.checkpoint.lora.adapter import Adapter, is_saved
from spikemesh.checkpoint.lora.engine import as_element
from spikemesh.checkpoint.lora.inputs import Gathered
from spikemesh.checkpoint.lora.plan import named_as
from spikemesh.checkpoint.lora.recipe import read_adapter_recipe, read_stack_recipe
from spikemesh.checkpoint.lora.residual import COPY_BYTES
from spikemesh.errors import CheckpointError
from spikemesh.kernels import Element, widen


def check(gathered: Gathered, base: Checkpoint | None, *, has_weights: bool) -> None:
    """`CheckpointError` for what should not be merged into this base, or without one with each other."""
    for adapter in gathered.adapters:
        if not adapter.saved and not any(pair.scale for pair in adapter.pairs.values()):
            raise CheckpointError(f"{adapter.path} has a lora_alpha of 0, so it adds nothing. Leave it out.")
    if not has_weights:
        _require_once(gathered, base)
    if base is None:
        _require_stackable(gathered.adapters)
    else:
        _require_own_base(base, gathered.adapters)
        _require_unscaled(base, gathered.adapters)


def _require_once(gathered: Gathered, base: Checkpoint | None) -> None:
    """An adapter may be in the base already, or in another one that was made of it."""
    holders = {leaf.identity: a.path for leaf, a in zip(gathered.leaves, gathered.adapters, strict=True)}
    stacks = [(a.path, read_stack_recipe(a.checkpoint.metadata, path=a.path)) for a in gathered.adapters]
    models = [] if base is None else [(base.path, read_adapter_recipe(base.metadata, path=base.path))]
    for path, recipe in (*stacks, *models):
        for leaf in () if recipe is None else sorted(recipe.leaves):
            if holders.setdefault(leaf.identity, path) != path:
                raise CheckpointError(
                    f"what {holders[leaf.identity]} adds is in {path} already, or a part of it, and would count twice. "
                    "Leave it out; if that is meant, give every adapter a --weight."
                )


def _require_stackable(adapters: Sequence[Adapter]) -> None:
    """PEFT puts no factors on a module that is trained in full, and one adapter brings one copy of an embedding."""
    copies: dict[str, Adapter] = {}
    for adapter in adapters:
        for other in (other for other in adapters if other is not adapter):
            if both := [name for name in adapter.pairs if is_saved(name.removesuffix(".weight"), other.config)]:
                raise CheckpointError(
                    f"{both[0][:200]!r} was trained in full in {other.path} and as LoRA in {adapter.path}. Merge one "
                    "of them alone."
                )
        for name, copy in adapter.untrained.items():
            first = copies.setdefault(name, adapter)
            if first is not adapter and not _is_same(first.untrained[name], copy):
                raise CheckpointError(
                    f"{first.path} and {adapter.path} were trained on bases that differ in {name[:200]!r}. Give "
                    "adapters of one base."
                )


def _require_unscaled(base: Checkpoint, adapters: Sequence[Adapter]) -> None:
    """What is added to the codes of an 8-bit float would be scaled with them."""
    targets = {name for adapter in adapters for name in named_as(base.tensors.keys(), adapter).targets}
    for name in sorted(targets & base.tensors.keys()):
        if scales := scales_of(name, base.tensors):
            raise CheckpointError(
                f"{name[:200]!r} in {base.path} holds 8-bit floats that are scaled by {scales[0][:200]!r}, and nothing "
                "can be added to such codes. Give the base as it was before it was quantised."
            )


def _require_own_base(base: Checkpoint, adapters: Sequence[Adapter]) -> None:
    """`CheckpointError` unless what adapters hold of their base is the same in this one, and for an embedding that the
    head is tied to: merged, the head would change with it, which it does not where the adapter is used.
    """
    for adapter in adapters:
        named = named_as(base.tensors.keys(), adapter)
        for name, copy in named.untrained.items():
            if name not in base.tensors or not _is_same(base.tensors[name], copy):
                raise CheckpointError(
                    f"{adapter.path} brings a {name[:200]!r} that is not the base's. Give the base that it was trained "
                    "on, with the embeddings that it had then."
                )
        changed = next((name for name in named.targets if EMBEDDINGS.fullmatch(name)), None)
        has_head = any(map(HEADS.fullmatch, (*base.tensors, *named.saved)))
        if changed is not None and not has_head and not adapter.config.stays_tied and is_tied(base):
            raise CheckpointError(
                f"{adapter.path} changes {changed[:200]!r}, which the head of {base.path} is tied to. In use the "
                "adapter leaves the head as it was; merged, it would change, too. Save the base with a head of its own "
                "(tie_word_embeddings false, and lm_head.weight a copy of the embedding)."
            )


def _is_same(one: Tensor, other: Tensor) -> bool:
    """Whether two tensors hold the same numbers, as far as the shorter type can."""
    if one.shape != other.shape or not one.element.kind == other.element.kind == "float":
        return False
    for start in range(0, one.num_elements, COPY_BYTES):
        parts = []
        for tensor in (one, other):
            size = tensor.element.size_bytes
            raw = np.empty(min(COPY_BYTES, one.num_elements - start) * size, np.uint8)
            tensor.read(start * size, raw.data)
            parts.append(raw)
        (ours, theirs), (is_of, was_of) = parts, (one.element, other.element)
        if not (_is_rounded(ours, is_of, theirs, was_of) or _is_rounded(theirs, was_of, ours, is_of)):
            return False
    return True


def _is_rounded(values: Bytes, of: Element, others: Bytes, to: Element) -> bool:
    """Whether these numbers in the type of the `others` are those."""
    return np.array_equal(widen(as_element(values, of, to), to), widen(others, to))

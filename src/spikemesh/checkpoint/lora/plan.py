"""Match each adapter's tensors to those of the base, using only names, dtypes and shapes."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from spikemesh.checkpoint.io.source import Tensor, TensorInfo
from spikemesh.checkpoint.lora.adapter import MAX_LISTED, Adapter, FactorPair
from spikemesh.checkpoint.recipe import DTYPES
from spikemesh.errors import CheckpointError
from spikemesh.kernels import ALL_DTYPES, DType


@dataclass(frozen=True)
class Product:
    """One adapter's factors for a base tensor, and whether that tensor is stored as [in, out]."""

    adapter: int
    """Index of the adapter in the list that was passed to `plan_adapters`."""
    pair: FactorPair
    is_transposed: bool


@dataclass(frozen=True, kw_only=True)
class OutputTensor:
    """The plan for one output tensor. If no adapter changes it, it is the base tensor cast to the output dtype."""

    result: TensorInfo
    base: TensorInfo
    products: tuple[Product, ...] = ()
    saved: tuple[tuple[int, Tensor], ...] = ()
    """(adapter index, tensor) for each fully trained version. Each contributes its difference from the base."""
    is_new: bool = False
    """Whether only an adapter has this tensor, such as a classifier head. `base` then describes the adapter's."""

    @property
    def name(self) -> str:
        return self.result.name

    @property
    def is_copy(self) -> bool:
        """Whether the output is a byte-for-byte copy of the base tensor."""
        return not self.products and not self.saved and self.result.element == self.base.element


def plan_adapters(base: Sequence[TensorInfo], adapters: Sequence[Adapter], dtype: str) -> list[OutputTensor]:
    """Plan every output tensor, sorted by name: those of the base, and fully trained ones that only an adapter has.

    Raises:
        CheckpointError: If an adapter does not fit the base.
    """
    names = {tensor.name for tensor in base}
    originals, adapters = adapters, [align_names(names, adapter) for adapter in adapters]
    for adapter, original in zip(adapters, originals, strict=True):
        missing = [target for target in adapter.targets if target not in names]
        # A missing target is accepted only as a new fully trained tensor, and only if the other names match the base
        # as they are. Loaders add a prefix either to all names in a file or to none.
        if missing and (
            set(missing) - adapter.saved.keys() or adapter is not original or not names & {*adapter.targets}
        ):
            head_advice = (
                "" if set(missing) - adapter.saved.keys() else ", saved with the head that was initialized for it"
            )
            raise CheckpointError(
                f"{adapter.path} changes tensors that the base does not have: {_format_names(missing)}. The base has "
                f"{_format_names(sorted(names))}. Use the base that the adapter was trained on{head_advice}."
            )
    changed = [_plan_tensor(tensor, adapters, dtype) for tensor in base]
    return sorted([*changed, *_plan_new_tensors(names, adapters, dtype)], key=lambda tensor: tensor.name)


def _plan_new_tensors(names: Collection[str], adapters: Sequence[Adapter], dtype: str) -> Iterator[OutputTensor]:
    """Plan the tensors that only an adapter has. Two versions cannot be combined without a base to subtract."""
    owners: dict[str, int] = {}
    for index, adapter in enumerate(adapters):
        for name, tensor in adapter.saved.items():
            if name in names:
                continue
            if owners.setdefault(name, index) != index:
                raise CheckpointError(
                    f"{adapters[owners[name]].path} and {adapter.path} both add the tensor {name[:200]!r}, which the "
                    "base does not have. Merge only one of the two."
                )
            info = TensorInfo(name=name, element=tensor.element, shape=tensor.shape)
            result = replace(info, element=_get_output_element(info, dtype))
            yield OutputTensor(result=result, base=info, saved=((index, tensor),), is_new=True)


def align_names(names: Collection[str], adapter: Adapter) -> Adapter:
    """Rename the adapter's targets to match the base's `names`, if they differ only by a prefix.

    For example, PEFT uses the names of the model with its head (`transformer.h.0.…`), while the base file may have been
    saved without the prefix (`h.0.…`).
    """
    targets = [*(adapter.pairs or adapter.saved)]
    if not targets or all(target in names for target in targets):
        return adapter
    first = targets[0]
    to_add = {name.removesuffix(first) for name in names if name.endswith("." + first)}
    to_strip = {first.removesuffix(name) for name in names if first.endswith("." + name)}
    renamers = [partial(str.__add__, prefix) for prefix in to_add]
    renamers += [partial(_strip_prefix, prefix) for prefix in to_strip]
    renamers = [rename for rename in renamers if all(rename(target) in names for target in targets)]
    if len(renamers) != 1:
        return adapter
    (rename,) = renamers
    return replace(
        adapter,
        pairs={rename(target): pair for target, pair in adapter.pairs.items()},
        saved={rename(target): tensor for target, tensor in adapter.saved.items()},
        base_copies={rename(target): tensor for target, tensor in adapter.base_copies.items()},
    )


def _strip_prefix(prefix: str, name: str) -> str:
    return name.removeprefix(prefix)


def _plan_tensor(tensor: TensorInfo, adapters: Sequence[Adapter], dtype: str) -> OutputTensor:
    is_float = tensor.element.kind == "float"
    products = tuple(
        _plan_product(i, adapter, adapter.pairs[tensor.name], tensor)
        for i, adapter in enumerate(adapters)
        if tensor.name in adapter.pairs
    )
    saved = tuple((i, a.saved[tensor.name]) for i, a in enumerate(adapters) if tensor.name in a.saved)
    for i, saved_tensor in saved:
        if saved_tensor.shape != tensor.shape or saved_tensor.element.kind != "float" or not is_float:
            raise CheckpointError(
                f"{tensor.name[:200]!r} is {saved_tensor.describe()} in {adapters[i].path} but {tensor.describe()} in "
                "the base. Save the base as it was loaded to train this adapter, and merge into that."
            )
    if saved and products:
        raise CheckpointError(
            f"{tensor.name[:200]!r} is fully trained in {adapters[saved[0][0]].path} but has LoRA factors in "
            f"{adapters[products[0].adapter].path}. Merge only one of the two."
        )
    return OutputTensor(
        result=TensorInfo(name=tensor.name, element=_get_output_element(tensor, dtype), shape=tensor.shape),
        base=tensor,
        products=products,
        saved=saved,
    )


def _get_output_element(tensor: TensorInfo, dtype: str) -> DType:
    return ALL_DTYPES[DTYPES[dtype]] if tensor.element.kind == "float" and dtype != "keep" else tensor.element


def _plan_product(index: int, adapter: Adapter, pair: FactorPair, tensor: TensorInfo) -> Product:
    is_transposed = pair.is_transposed(tensor.shape, fan_in_fan_out=adapter.config.fan_in_fan_out)
    if tensor.element.kind != "float" or is_transposed is None:
        raise CheckpointError(
            f"{adapter.path} has the factors {pair.b.describe()} and {pair.a.describe()} for {tensor.name[:200]!r}, "
            f"which do not fit the base's {tensor.describe()}. Use the base that the adapter was trained on."
        )
    return Product(index, pair, is_transposed)


def _format_names(names: Sequence[str]) -> str:
    more = f" and {len(names) - MAX_LISTED} more" if len(names) > MAX_LISTED else ""
    return ", ".join(repr(name[:200]) for name in names[:MAX_LISTED]) + more

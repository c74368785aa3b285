"""Which tensor of the base each adapter changes, checked by tables alone, before any number is read."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from spikemesh.checkpoint.io.source import Tensor, TensorInfo
from spikemesh.checkpoint.lora.adapter import SHOWN, Adapter, Pair
from spikemesh.checkpoint.recipe import DTYPES
from spikemesh.errors import CheckpointError
from spikemesh.kernels import ELEMENTS, Element


@dataclass(frozen=True)
class Product:
    """A pair of factors of one adapter, and how it lies in its target."""

    adapter: int
    """Its number in the order of the plan."""
    pair: Pair
    is_transposed: bool


@dataclass(frozen=True, kw_only=True)
class ChangedTensor:
    """One tensor of the result. Without products and replacements it is the base's, perhaps in another type."""

    result: TensorInfo
    base: TensorInfo
    products: tuple[Product, ...] = ()
    saved: tuple[tuple[int, Tensor], ...] = ()
    """(number of the adapter, its tensor): trained in full, so that its difference from the base counts."""
    is_new: bool = False
    """The base has none, as of a classifier's head: the adapter's is taken, and `base` describes that."""

    @property
    def name(self) -> str:
        return self.result.name

    @property
    def is_copy(self) -> bool:
        """Whether its bytes are the base's."""
        return not self.products and not self.saved and self.result.element == self.base.element


def plan(base: Sequence[TensorInfo], adapters: Sequence[Adapter], dtype: str) -> list[ChangedTensor]:
    """Every tensor of the base, and what an adapter has trained in full and the base has not, in name order.

    `CheckpointError` names what does not fit the base.
    """
    names = {tensor.name for tensor in base}
    given, adapters = adapters, [named_as(names, adapter) for adapter in adapters]
    for adapter, before in zip(adapters, given, strict=True):
        strange = [target for target in adapter.targets if target not in names]
        # Loaders put one prefix before all names of a file, or before none.
        if strange and (set(strange) - adapter.saved.keys() or adapter is not before or not names & {*adapter.targets}):
            head = "" if set(strange) - adapter.saved.keys() else " with the head that was drawn for it, once saved"
            raise CheckpointError(
                f"{adapter.path} changes tensors that the base does not have: {_some(strange)}. The base has "
                f"{_some(sorted(names))}. Give the base that it was trained on{head}."
            )
    changed = [_changed(tensor, adapters, dtype) for tensor in base]
    return sorted([*changed, *_new(names, adapters, dtype)], key=lambda tensor: tensor.name)


def _new(names: Collection[str], adapters: Sequence[Adapter], dtype: str) -> Iterator[ChangedTensor]:
    """What only an adapter has. `CheckpointError` if two have it: there is no base to count differences from."""
    holders: dict[str, int] = {}
    for number, adapter in enumerate(adapters):
        for name, tensor in adapter.saved.items():
            if name in names:
                continue
            if holders.setdefault(name, number) != number:
                raise CheckpointError(
                    f"{adapters[holders[name]].path} and {adapter.path} both have a {name[:200]!r} of their own, which "
                    "the base does not have. Merge one of them alone."
                )
            own = TensorInfo(name=name, element=tensor.element, shape=tensor.shape)
            result = replace(own, element=_result_element(own, dtype))
            yield ChangedTensor(result=result, base=own, saved=((number, tensor),), is_new=True)


def named_as(names: Collection[str], adapter: Adapter) -> Adapter:
    """The adapter with its targets named as in the base, where a prefix is all that keeps them apart.

    PEFT names a model with its head, `transformer.h.0.…`; the file that it was loaded from may have none: `h.0.…`.
    """
    targets = [*(adapter.pairs or adapter.saved)]
    if not targets or all(target in names for target in targets):
        return adapter
    first = targets[0]
    put = {name.removesuffix(first) for name in names if name.endswith("." + first)}
    off = {first.removesuffix(name) for name in names if first.endswith("." + name)}
    ways = [partial(str.__add__, prefix) for prefix in put]
    ways += [partial(_without, prefix) for prefix in off]
    ways = [way for way in ways if all(way(target) in names for target in targets)]
    if len(ways) != 1:
        return adapter
    (way,) = ways
    return replace(
        adapter,
        pairs={way(target): pair for target, pair in adapter.pairs.items()},
        saved={way(target): tensor for target, tensor in adapter.saved.items()},
        untrained={way(target): tensor for target, tensor in adapter.untrained.items()},
    )


def _without(prefix: str, name: str) -> str:
    return name.removeprefix(prefix)


def _changed(tensor: TensorInfo, adapters: Sequence[Adapter], dtype: str) -> ChangedTensor:
    is_float = tensor.element.kind == "float"
    products = tuple(
        _product(i, adapter, adapter.pairs[tensor.name], tensor)
        for i, adapter in enumerate(adapters)
        if tensor.name in adapter.pairs
    )
    saved = tuple((i, a.saved[tensor.name]) for i, a in enumerate(adapters) if tensor.name in a.saved)
    for i, other in saved:
        if other.shape != tensor.shape or other.element.kind != "float" or not is_float:
            raise CheckpointError(
                f"{adapters[i].path} has {other.describe()} in place of {tensor.name[:200]!r}, which is "
                f"{tensor.describe()} in the base. Give the base as it was loaded for this adapter, once saved."
            )
    if saved and products:
        raise CheckpointError(
            f"{tensor.name[:200]!r} was trained in full in {adapters[saved[0][0]].path} and as LoRA in "
            f"{adapters[products[0].adapter].path}. Merge one of them alone."
        )
    return ChangedTensor(
        result=TensorInfo(name=tensor.name, element=_result_element(tensor, dtype), shape=tensor.shape),
        base=tensor,
        products=products,
        saved=saved,
    )


def _result_element(tensor: TensorInfo, dtype: str) -> Element:
    return ELEMENTS[DTYPES[dtype]] if tensor.element.kind == "float" and dtype != "keep" else tensor.element


def _product(number: int, adapter: Adapter, pair: Pair, tensor: TensorInfo) -> Product:
    is_transposed = pair.is_transposed(tensor.shape, fan_in_fan_out=adapter.config.fan_in_fan_out)
    if tensor.element.kind != "float" or is_transposed is None:
        raise CheckpointError(
            f"{adapter.path} changes {tensor.name[:200]!r} by factors {pair.b.describe()} and {pair.a.describe()}, "
            f"which does not fit the {tensor.describe()} of the base."
        )
    return Product(number, pair, is_transposed)


def _some(names: Sequence[str]) -> str:
    more = f" and {len(names) - SHOWN} more" if len(names) > SHOWN else ""
    return ", ".join(repr(name[:200]) for name in names[:SHOWN]) + more

"""Plan a LoRA merge: match each adapter's tensors to the tensors of the base model, by name, dtype and shape.

An adapter can change a base tensor, called its *target*, in two ways. It can have a pair of low-rank *factors* A and B,
whose product B @ A is added to the target. Or it can have a *fully trained* tensor (PEFT's `modules_to_save`), which is
a complete new version of the target. A fully trained tensor may also be one that the base lacks, such as a classifier
head.
"""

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
    """The B @ A term that one adapter adds to one base tensor."""

    adapter_index: int
    """Index of the adapter in the list that was passed to `plan_adapters`."""
    pair: FactorPair
    is_transposed: bool
    """Whether the base tensor is stored as [in_features, out_features], so that B @ A must be transposed."""


@dataclass(frozen=True, kw_only=True)
class OutputTensor:
    """The plan for one output tensor. A tensor that no adapter changes is the base tensor in the output dtype."""

    result: TensorInfo
    """The name, dtype and shape of the output tensor."""
    base: TensorInfo
    """The name, dtype and shape of the base tensor or, if `is_new` is set, of the adapter's tensor."""
    products: tuple[Product, ...] = ()
    fully_trained: tuple[tuple[int, Tensor], ...] = ()
    """(adapter index, tensor) for each adapter that has a fully trained version of this tensor.

    The merge adds each version's weighted difference from the base tensor.
    """
    is_new: bool = False
    """Whether the base lacks this tensor, so that it comes from one adapter alone."""

    @property
    def name(self) -> str:
        return self.result.name

    @property
    def is_copy(self) -> bool:
        """Whether the output is a byte-for-byte copy of the base tensor."""
        return not self.products and not self.fully_trained and self.result.dtype == self.base.dtype


def plan_adapters(base: Sequence[TensorInfo], adapters: Sequence[Adapter], dtype: str) -> list[OutputTensor]:
    """Plan every output tensor.

    Args:
        base: The tensors of the base model.
        dtype: The dtype of floating-point outputs: "f32", "f16", "bf16", or "keep" to leave each dtype unchanged.

    Returns:
        A plan for each base tensor and for each fully trained tensor that the base lacks, sorted by name.

    Raises:
        CheckpointError: If an adapter does not fit the base.
    """
    base_names = {tensor.name for tensor in base}
    originals, adapters = adapters, [align_names(base_names, adapter) for adapter in adapters]
    for adapter, original in zip(adapters, originals, strict=True):
        missing = [target for target in adapter.targets if target not in base_names]
        # An adapter may add tensors that the base lacks, but only if all three of these conditions hold:
        # - The new tensors are fully trained. Factors need an existing tensor to be added to.
        # - `align_names` did not have to add or remove a name prefix, such as `transformer.`. If it did, the base and
        #   the new tensors follow different naming conventions. Model loaders adjust the prefix for all names in a file
        #   or for none, so they could not load a file that mixes the two conventions.
        # - At least one of the adapter's targets is in the base. If none is, the adapter is probably for another model.
        if missing and (
            set(missing) - adapter.fully_trained.keys()
            or adapter is not original
            or not base_names & {*adapter.targets}
        ):
            head_advice = (
                ""
                if set(missing) - adapter.fully_trained.keys()
                else ". To add these tensors, load the base with the model class used in training and save it again"
            )
            raise CheckpointError(
                f"{adapter.path} changes tensors that the base does not have: {_format_names(missing)}. The base has "
                f"{_format_names(sorted(base_names))}. Use the base that the adapter was trained on{head_advice}."
            )
    from_base = [_plan_tensor(tensor, adapters, dtype) for tensor in base]
    return sorted([*from_base, *_plan_new_tensors(base_names, adapters, dtype)], key=lambda tensor: tensor.name)


def _plan_new_tensors(base_names: Collection[str], adapters: Sequence[Adapter], dtype: str) -> Iterator[OutputTensor]:
    """Plan the fully trained tensors that the base lacks.

    Each such tensor may occur in only one adapter. Combining several versions of a tensor means adding up their
    differences from the base tensor, which is impossible without a base tensor.
    """
    owners: dict[str, int] = {}
    for index, adapter in enumerate(adapters):
        for name, tensor in adapter.fully_trained.items():
            if name in base_names:
                continue
            if owners.setdefault(name, index) != index:
                raise CheckpointError(
                    f"{adapters[owners[name]].path} and {adapter.path} both add the tensor {name[:200]!r}, which the "
                    "base does not have. Merge only one of the two adapters."
                )
            info = TensorInfo(name=name, dtype=tensor.dtype, shape=tensor.shape)
            result = replace(info, dtype=_get_output_dtype(info, dtype))
            yield OutputTensor(result=result, base=info, fully_trained=((index, tensor),), is_new=True)


def align_names(base_names: Collection[str], adapter: Adapter) -> Adapter:
    """Rename the adapter's targets to match `base_names`, if the names differ only by a prefix.

    For example, an adapter for GPT-2 has targets such as `transformer.h.0.…`, while the base file may use `h.0.…`. If
    no renaming is needed, or no single prefix makes all targets match, the same `Adapter` object is returned.
    """
    targets = [*(adapter.pairs or adapter.fully_trained)]
    if not targets or all(target in base_names for target in targets):
        return adapter
    first = targets[0]
    to_add = {name.removesuffix(first) for name in base_names if name.endswith("." + first)}
    to_strip = {first.removesuffix(name) for name in base_names if first.endswith("." + name)}
    renamers = [partial(str.__add__, prefix) for prefix in to_add]
    renamers += [partial(_strip_prefix, prefix) for prefix in to_strip]
    renamers = [rename for rename in renamers if all(rename(target) in base_names for target in targets)]
    if len(renamers) != 1:
        return adapter
    (rename,) = renamers
    return replace(
        adapter,
        pairs={rename(target): pair for target, pair in adapter.pairs.items()},
        fully_trained={rename(target): tensor for target, tensor in adapter.fully_trained.items()},
        base_copies={rename(target): tensor for target, tensor in adapter.base_copies.items()},
    )


def _strip_prefix(prefix: str, name: str) -> str:
    return name.removeprefix(prefix)


def _plan_tensor(tensor: TensorInfo, adapters: Sequence[Adapter], dtype: str) -> OutputTensor:
    is_float = tensor.dtype.kind == "float"
    products = tuple(
        _plan_product(i, adapter, adapter.pairs[tensor.name], tensor)
        for i, adapter in enumerate(adapters)
        if tensor.name in adapter.pairs
    )
    fully_trained = tuple(
        (i, a.fully_trained[tensor.name]) for i, a in enumerate(adapters) if tensor.name in a.fully_trained
    )
    if not is_float and tensor.num_elements == 1:  # A counter, such as `num_batches_tracked`, keeps the base's value.
        fully_trained = tuple((i, trained) for i, trained in fully_trained if trained.shape != tensor.shape)
    for i, trained in fully_trained:
        if trained.shape != tensor.shape:
            raise CheckpointError(
                f"{tensor.name[:200]!r} is {trained.describe()} in {adapters[i].path} but {tensor.describe()} in "
                "the base. The tensor was probably resized for training, for example by adding tokens or labels. "
                "Resize the base model in the same way, save it, and pass that copy as --base."
            )
        if trained.dtype.kind != "float" or not is_float:
            raise CheckpointError(
                f"{tensor.name[:200]!r} is {trained.describe()} in {adapters[i].path} and {tensor.describe()} in the "
                "base, but only floats can be added. Use an unquantized base, or PEFT's merge_and_unload."
            )
    if fully_trained and products:
        raise CheckpointError(
            f"{tensor.name[:200]!r} is fully trained in {adapters[fully_trained[0][0]].path} but has LoRA factors in "
            f"{adapters[products[0].adapter_index].path}. Merge only one of the two adapters."
        )
    result = TensorInfo(name=tensor.name, dtype=_get_output_dtype(tensor, dtype), shape=tensor.shape)
    return OutputTensor(result=result, base=tensor, products=products, fully_trained=fully_trained)


def _get_output_dtype(tensor: TensorInfo, dtype: str) -> DType:
    return ALL_DTYPES[DTYPES[dtype]] if tensor.dtype.kind == "float" and dtype != "keep" else tensor.dtype


def _plan_product(index: int, adapter: Adapter, pair: FactorPair, tensor: TensorInfo) -> Product:
    is_transposed = pair.is_transposed(tensor.shape, fan_in_fan_out=adapter.config.fan_in_fan_out)
    if tensor.dtype.kind != "float" or is_transposed is None:
        raise CheckpointError(
            f"{adapter.path} has the factors {pair.b.describe()} and {pair.a.describe()} for {tensor.name[:200]!r}, "
            f"which do not fit the base's {tensor.describe()}. Use the base that the adapter was trained on."
        )
    return Product(index, pair, is_transposed)


def _format_names(base_names: Sequence[str]) -> str:
    more = f" and {len(base_names) - MAX_LISTED} more" if len(base_names) > MAX_LISTED else ""
    return ", ".join(repr(name[:200]) for name in base_names[:MAX_LISTED]) + more

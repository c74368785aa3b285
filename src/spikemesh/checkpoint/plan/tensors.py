"""Plan a merge: decide how to produce each output tensor from the names, dtypes and shapes of the sources.

Messages to the user call the sources inputs. Each `TensorTable` holds one checkpoint's tensors under the names that
they have in the output.

`prepare` calls `plan_merge`, and the engine later executes each `MergedTensor` of the resulting `Plan`. A tensor is
copied if it comes only from the base model, or if a rule of `--take` restricts it to one source. It is refused if its
sources conflict, and merged otherwise.

The default method, the active mean, averages only the sources that have changed an element from the base, or from zero
if there is no base. The optional mask file marks the elements at which all sources count anyway.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from itertools import compress

from spikemesh.checkpoint.hf.quantization import find_integer_scale
from spikemesh.checkpoint.hf.tensor_names import TensorTable, compile_patterns, make_table
from spikemesh.checkpoint.hf.tied_and_pruned import (
    PRUNING_MASK_SUFFIX,
    add_tied_aliases,
    apply_pruning_masks,
    find_pruned,
)
from spikemesh.checkpoint.io.source import Checkpoint, Tensor, TensorInfo
from spikemesh.checkpoint.plan.sources import BASE_INDEX, SourceCheckpoint
from spikemesh.checkpoint.plan.take import ONLY_BASE, TakeRules
from spikemesh.checkpoint.plan.weights import to_integer_weights
from spikemesh.checkpoint.recipe import DTYPES, MergeRecipe
from spikemesh.errors import CheckpointError
from spikemesh.kernels import ALL_DTYPES, DType, Method
from spikemesh.kernels.merge.methods import METHODS

MASK_SUFFIXES = ("", "_mask", ".mask")
"""What a mask file may append to a tensor's name. `torch.nn.utils.prune` writes `weight_mask`."""
MAX_LISTED = 5
STATISTICS = re.compile(
    r"""
    (   (.*[./_])? ( (running|moving)_(mean|var|variance|std) | exp_avg_sq | square_avg )  # PyTorch, Keras, MXNet
    |   (.*[./])? _? (mean|var|variance)  # Flax, Paddle. The `log_var` of a VAE, which is trained, must not match.
    )
    ( :\d+ | [./]value | /\.ATTRIBUTES/VARIABLE_VALUE )?  # What TensorFlow and Flax append to any name.
    """,
    re.DOTALL | re.VERBOSE,
)
"""Names of running statistics: those of normalization layers, and the second moments of Adam and RMSprop.

No list of names is complete, so the engine also watches the values (`Engine.turned_negative`).
"""


class IntegerRule(Enum):
    """What the engine does with an integer or boolean tensor that differs between the sources."""

    MAX = auto()
    """Write the elementwise maximum."""
    PICK = auto()
    """Write the values of the source `MergedTensor.picked_source`."""
    REFUSE = auto()
    """Fail, and suggest the options that choose another rule."""
    REFUSE_QUANTIZED = auto()
    """Fail whatever the options are, because the integers are quantized weights."""


@dataclass(frozen=True, kw_only=True)
class MergedTensor:
    """The plan for one output tensor."""

    result: TensorInfo
    """The name, dtype and shape of the output tensor."""
    dtype: DType
    """The dtype to merge in. If the sources have different dtypes, this one represents all their values exactly."""
    sources: tuple[tuple[int, Tensor], ...]
    """(source index, tensor) for each source that contributes. A copy has one, whose index may be `BASE_INDEX`."""
    weights: Sequence[int] = ()
    """The merge coefficient of each entry of `sources`, multiplied by `divisor` to make it an integer."""
    divisor: int = 1
    method: Method = Method.ACTIVE_MEAN
    base: Tensor | None = None
    mask: Tensor | None = None
    copied: bool = False
    is_computed: bool = False
    """Whether the tensor belongs to no checkpoint. Its source is then only borrowed (see `Plan.add_copy`)."""
    """Whether the tensor is copied from one source or from the base, instead of being merged."""
    integer_rule: IntegerRule = IntegerRule.REFUSE
    picked_source: int | None = None
    """The index of the source that `IntegerRule.PICK` uses. None with any other rule."""
    is_statistic: bool = False
    """Whether the tensor is a running statistic, which is averaged regardless of the merge method."""

    @property
    def name(self) -> str:
        return self.result.name

    @property
    def operands(self) -> list[Tensor]:
        """All tensors that are read to produce this one: those of the sources, the base and the mask."""
        extras = [tensor for tensor in (self.base, self.mask) if tensor is not None]
        return [tensor for _, tensor in self.sources] + extras

    @property
    def operand_indices(self) -> list[int]:
        """The index of each source that this tensor is computed from, and `BASE_INDEX` if it also needs the base."""
        indices = [index for index, _ in self.sources]
        return indices if self.base is None else [*indices, BASE_INDEX]

    @property
    def smallest_element_bytes(self) -> int:
        """The smallest element size among everything that is read or written for this tensor.

        The engine uses this size to decide how many elements to process at a time. Everything that the engine reads or
        writes is hashed, and hashing needs whole chunks of a fixed number of bytes. If n elements of the smallest dtype
        fill one chunk, then n elements of any wider dtype fill whole chunks too.
        """
        dtypes = (self.dtype, self.result.dtype, *(tensor.dtype for tensor in self.operands))
        return min(int(dtype.size_bytes) for dtype in dtypes)


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The plans for all output tensors, sorted by name. `excluded`, `from_base` and `pruned` hold tensor names."""

    tensors: Sequence[MergedTensor]
    source_tables: Sequence[TensorTable]
    base: TensorTable | None
    mask: TensorTable | None
    excluded: tuple[str, ...]
    from_base: tuple[str, ...]
    taken: frozenset[str]
    """Names of the tensors that a take rule matches."""
    pruned: tuple[str, ...]

    def add_copy(self, tensor: Tensor) -> Plan:
        """Return a plan that also writes `tensor`, which was computed and belongs to no checkpoint.

        `prepare` calls this to add the lookup table that the C runtime needs in a spikemesh model file.
        """
        # Every planned tensor must name a source, so borrow one. The source's content hash is not affected, because
        # `tensor` is a `TensorView`, which the engine does not hash. Borrowing a source that already contributes keeps
        # the check for unused inputs correct.
        index, _ = self.tensors[0].sources[0]
        copy = MergedTensor(
            result=tensor, dtype=tensor.dtype, sources=((index, tensor),), copied=True, is_computed=True
        )
        return replace(self, tensors=sorted([*self.tensors, copy], key=lambda planned: planned.name))

    @property
    def tables(self) -> dict[int, TensorTable]:
        """The tables of the sources by index, and that of the base under `BASE_INDEX`."""
        tables = dict(enumerate(self.source_tables))
        return tables if self.base is None else tables | {BASE_INDEX: self.base}

    @property
    def missing_from_base(self) -> tuple[str, ...]:
        """The merged tensors that the base lacks. Empty if there is no base."""
        merged = (t for t in self.tensors if t.dtype.kind == "float" and not t.copied)
        return () if self.base is None else tuple(t.name for t in merged if t.name not in self.base.tensors)

    @property
    def partial_tensors(self) -> Mapping[str, tuple[str, ...]]:
        """Maps each tensor that only some sources have to the paths of those sources."""
        result = {}
        for tensor in self.tensors:
            owners = [table for table in self.source_tables if tensor.name in table.tensors]
            if 0 < len(owners) < len(self.source_tables):
                result[tensor.name] = tuple(str(table.checkpoint.path) for table in owners)
        return result


def plan_merge(
    sources: Sequence[SourceCheckpoint],
    settings: MergeRecipe,
    take: TakeRules,
    *,
    base: Checkpoint | None,
    mask: Checkpoint | None,
) -> Plan:
    """Match tensor names across the sources, the base and the mask, and plan every output tensor.

    Raises:
        CheckpointError: If tensors are incompatible, or if a prefix or a pattern matches no tensor.
    """
    # Step 1: remove the prefixes that the user named. All files lose the same prefixes, so a tensor's new name does not
    # depend on which other files take part, or on their order.
    models = [source.checkpoint for source in sources] + ([] if base is None else [base])
    _require_prefixes_match(settings.strip_prefix, models if mask is None else [*models, mask])
    all_tables = [make_table(model, settings.strip_prefix) for model in models]
    mask_table = None if mask is None else make_table(mask, settings.strip_prefix)

    # Step 2: one file may store a weight as `weight_orig` and `weight_mask`, and another as a plain `weight`. One file
    # may store a tied weight under both of its names, and another under only one. Give all tables the same form.
    pruned = {name for table in all_tables for name in find_pruned(table)}
    all_tables = add_tied_aliases(apply_pruning_masks(all_tables))
    source_tables = all_tables[: len(sources)]
    base_table = None if base is None else all_tables[-1]

    # Step 3: tensors with equal names are now the same parameter. Each name becomes one output tensor, which is
    # computed from the tables that have the name. If one file calls a parameter `w` and another `module.w`, the plan
    # has both, unmerged. `check_plan` in checks.py refuses such a plan later, unless `keep_unmatched` is set.
    names = sorted({name for table in all_tables for name in table.tensors})
    excluded = {name for pattern in settings.exclude for name in _select(pattern, names)}
    allowed = {name: indices for pattern, indices in take for name in _select(pattern, names)}  # The last rule wins.
    planner = _Planner(sources, source_tables, base_table, mask_table, settings)
    planned = [tensor for name in names if name not in excluded for tensor in planner.plan(name, allowed.get(name))]
    planner.raise_conflicts()
    if not planned:
        raise CheckpointError(
            "there are no tensors to merge. The inputs are empty, or all of their tensors are excluded."
        )
    pruning_masks = {name + PRUNING_MASK_SUFFIX for name in pruned}
    planned = [_make_mask_union(tensor) if tensor.name in pruning_masks else tensor for tensor in planned]
    return Plan(
        tensors=planned,
        source_tables=source_tables,
        base=base_table,
        mask=mask_table,
        excluded=tuple(sorted(excluded)),
        from_base=tuple(t.name for t in planned if t.sources[0][0] == BASE_INDEX),
        taken=frozenset(allowed),
        pruned=tuple(sorted(pruned)),
    )


def _require_prefixes_match(prefixes: Sequence[str], checkpoints: Sequence[Checkpoint]) -> None:
    """Reject a prefix that no tensor name starts with, because it is probably a typo."""
    names = {name for checkpoint in checkpoints for name in checkpoint.tensors}
    for prefix in prefixes:
        if not any(name.startswith(prefix) for name in names):
            first = ", ".join(name[:200] for name in sorted(names)[:MAX_LISTED])
            raise CheckpointError(f"no tensor name starts with {prefix[:200]!r}. The first names are {first}.")


def _select(pattern: str, names: Sequence[str]) -> list[str]:
    """Return the names that match `pattern`. Reject a pattern that matches none, because it is probably a typo."""
    selected = list(filter(compile_patterns([pattern]).match, names))
    if not selected:
        first = ", ".join(names[:MAX_LISTED])
        raise CheckpointError(f"no tensor name matches {pattern[:200]!r}. The first names are {first}.")
    return selected


def _make_mask_union(mask: MergedTensor) -> MergedTensor:
    """Plan a pruning mask (such as `weight_mask`) as the union of the sources' masks, regardless of the merge method.

    A pruning mask is a tensor of the model itself, and is unrelated to the mask file. A pruning mask holds only 0 and
    1, so the union is the elementwise maximum.
    """
    ones = [1] * len(mask.sources)
    return replace(
        mask,
        method=Method.MAX_MAGNITUDE,
        weights=ones,
        divisor=1,
        base=None,
        integer_rule=IntegerRule.MAX,
        picked_source=None,
    )


def _make_average(tensor: MergedTensor) -> MergedTensor:
    """Plan a running statistic as a weighted average, because extrapolation can make a variance negative.

    Only the method SUM extrapolates. It computes `base + sum(weight * (source - base)) / divisor`, and it alone allows
    negative weights, with which the user subtracts a model.
    """
    # Step 1: an average needs positive weights.
    is_positive = [weight > 0 for weight in tensor.weights]
    if any(is_positive):  # Leave out the sources that are subtracted, if there are any.
        sources = tuple(compress(tensor.sources, is_positive))
        tensor = replace(tensor, sources=sources, weights=tuple(compress(tensor.weights, is_positive)))
    elif tensor.base is not None:  # Every source is subtracted, so the base's statistics are the best guess.
        tensor = replace(tensor, sources=((BASE_INDEX, tensor.base),), weights=(1,), base=None)
    else:  # Every source is subtracted, and there is no base. No weight is usable, so take the unweighted mean.
        tensor = replace(tensor, weights=(1,) * len(tensor.sources))

    # Step 2: choose a method whose result lies between the values of the sources and the base.
    if tensor.base is None or tensor.method == Method.MEAN:
        method = Method.MEAN
    elif tensor.method == Method.SUM and sum(tensor.weights) <= tensor.divisor:
        # The coefficients add up to at most 1, so the sum is an average in which the base has the remaining share.
        method = Method.SUM
    else:
        method = Method.ACTIVE_MEAN  # A source that has kept the base's statistics must not dilute the others.
    return replace(tensor, method=method, is_statistic=True)


class _Planner:
    """Plans one tensor at a time and collects all conflicts, so that a single error can report them.

    The *versions* of a tensor are the (source index, tensor) pairs that become its `MergedTensor.sources`.
    """

    def __init__(
        self,
        sources: Sequence[SourceCheckpoint],
        source_tables: Sequence[TensorTable],
        base: TensorTable | None,
        mask: TensorTable | None,
        settings: MergeRecipe,
    ) -> None:
        self._sources = sources
        self._source_tables = source_tables
        self._base = base
        self._mask = mask
        self._settings = settings
        self._weights, self._divisor = to_integer_weights(source.weight for source in sources)
        self._conflicts: list[str] = []
        self._needs_dtype = False
        self._has_shape_conflict = False

    def plan(self, name: str, allowed: frozenset[int] | None) -> Iterator[MergedTensor]:
        """Yield the plan for one tensor, or nothing if it has a conflict.

        `allowed` holds the indices of the sources that a take rule restricts this tensor to, or is None if no rule
        matches. A rule that selects an earlier merge allows all the sources of that merge.
        """
        versions = [(i, table.tensors[name]) for i, table in enumerate(self._source_tables) if name in table.tensors]
        base_tensor = self._base.tensors.get(name) if self._base is not None else None
        if allowed is not None:
            versions = [(index, tensor) for index, tensor in versions if index in allowed]

        is_base_selected = allowed == ONLY_BASE
        is_only_in_base = allowed is None and not versions
        if base_tensor is not None and (is_base_selected or is_only_in_base):
            yield self._plan_copy(name, BASE_INDEX, base_tensor)
        elif not versions:  # A take rule selects a file that lacks this tensor.
            self._conflicts.append(f"{name[:200]!r} is missing from the input that was selected for it")
        elif allowed is not None and len(versions) == 1:  # A take rule leaves one source.
            yield self._plan_copy(name, *versions[0])
        elif self._check_compatible(name, versions, base_tensor):  # The usual case. A failed check records a conflict.
            planned = self._plan_combination(name, versions, base_tensor)
            is_statistic = planned.dtype.kind == "float" and STATISTICS.fullmatch(name)
            yield _make_average(planned) if is_statistic else planned

    def _plan_copy(self, name: str, index: int, tensor: Tensor) -> MergedTensor:
        result = TensorInfo(name=name, dtype=self._get_output_dtype(tensor.dtype), shape=tensor.shape)
        return MergedTensor(result=result, dtype=tensor.dtype, sources=((index, tensor),), copied=True)

    def _plan_combination(
        self, name: str, versions: Sequence[tuple[int, Tensor]], base_tensor: Tensor | None
    ) -> MergedTensor:
        first = versions[0][1]
        is_float = first.dtype.kind == "float"
        base = base_tensor if is_float else None
        dtypes = {tensor.dtype for _, tensor in versions} | (set() if base is None else {base.dtype})
        merge_dtype = first.dtype
        if len(dtypes) > 1:  # Only floats can differ here. Merge them in a dtype that represents all values exactly.
            merge_dtype = ALL_DTYPES["F64" if ALL_DTYPES["F64"] in dtypes else "F32"]
        integer_rule = self._choose_integer_rule(name, versions)
        picked_source = None
        if integer_rule is IntegerRule.PICK:  # Pick by content hash, so that the order of the inputs does not matter.
            picked_source = min((i for i, _ in versions), key=lambda i: self._sources[i].content_hash or "")
        return MergedTensor(
            result=TensorInfo(name=name, dtype=self._get_output_dtype(merge_dtype), shape=first.shape),
            dtype=merge_dtype,
            sources=tuple(versions),
            weights=[self._weights[index] for index, _ in versions],
            divisor=self._divisor,
            method=METHODS[self._settings.method],
            base=base,
            mask=self._find_mask(name, first) if is_float else None,
            integer_rule=integer_rule,
            picked_source=picked_source,
        )

    def _get_output_dtype(self, dtype: DType) -> DType:
        if dtype.kind != "float" or self._settings.dtype == "keep":
            return dtype
        return ALL_DTYPES[DTYPES[self._settings.dtype]]

    def _choose_integer_rule(self, name: str, versions: Sequence[tuple[int, Tensor]]) -> IntegerRule:
        """Apply the user's option `integers` to one tensor."""
        if any(find_integer_scale(name, self._source_tables[index].tensors) for index, _ in versions):
            return IntegerRule.REFUSE_QUANTIZED
        option = self._settings.integers
        if option == "counters":
            # A single integer is usually a counter, like BatchNorm's `num_batches_tracked`. The reset rule that
            # snnTorch stores for a neuron is not.
            is_counter = versions[0][1].num_elements == 1 and not name.endswith("reset_mechanism_val")
            return IntegerRule.MAX if is_counter else IntegerRule.REFUSE
        if option == "first":
            return IntegerRule.PICK
        return IntegerRule.REFUSE if option == "refuse" else IntegerRule.MAX

    def _check_compatible(self, name: str, versions: Sequence[tuple[int, Tensor]], base_tensor: Tensor | None) -> bool:
        """Return whether the tensors' shapes and dtypes can be merged, and record a conflict if they cannot."""
        operands = [(self._source_tables[i].checkpoint, tensor) for i, tensor in versions]
        if self._base is not None and base_tensor is not None:
            operands.append((self._base.checkpoint, base_tensor))
        if len({tensor.describe() for _, tensor in operands}) == 1:
            return True
        same_shape = len({tensor.shape for _, tensor in operands}) == 1
        dtypes = {tensor.dtype for _, tensor in operands}
        if len(dtypes) > 1 and all(dtype.kind == "float" for dtype in dtypes):
            if same_shape and self._settings.dtype != "keep":  # Float dtypes may differ if the user chose the output's.
                return True
            self._needs_dtype |= self._settings.dtype == "keep"
        self._has_shape_conflict |= not same_shape
        self._conflicts.append(f"{name[:200]!r} is " + ", ".join(f"{t.describe()} in {c.path}" for c, t in operands))
        return False

    def _find_mask(self, name: str, tensor: Tensor) -> Tensor | None:
        if self._mask is None:
            return None
        masks = self._mask.tensors
        result = next((masks[name + suffix] for suffix in MASK_SUFFIXES if name + suffix in masks), None)
        if result is not None and result.shape != tensor.shape:
            raise CheckpointError(
                f"the mask for {name[:200]!r} in {self._mask.checkpoint.path} is {result.describe()}, but the tensor "
                f"is {tensor.describe()}. Their shapes must match."
            )
        return result

    def raise_conflicts(self) -> None:
        """Raise `CheckpointError` if any tensor could not be planned."""
        if not self._conflicts:
            return
        more = f" And {len(self._conflicts) - MAX_LISTED} more." if len(self._conflicts) > MAX_LISTED else ""
        if self._has_shape_conflict:
            hint = "Merge checkpoints of the same model (for models with different vocabularies, use mergekit)."
        elif self._needs_dtype:
            hint = "Set the output dtype (--dtype f32)."
        else:
            hint = "Merge checkpoints of the same model."
        raise CheckpointError(
            f"incompatible tensors: {'; '.join(self._conflicts[:MAX_LISTED])}.{more}",
            hint=f"{hint} You can also exclude these tensors (--exclude PATTERN), or take them from one input "
            "(--take PATTERN=INPUT).",
        )

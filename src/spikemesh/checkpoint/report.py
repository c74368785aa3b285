"""Report what a merge has done (`MergeReport`), or what it would do (`Preview`).

`merge` and `preview` return these, and the command line prints them.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from pathlib import Path
from typing import Any

from spikemesh.checkpoint.engine import Engine
from spikemesh.checkpoint.hf import model_config
from spikemesh.checkpoint.hf.auxiliary_files import AuxFolder
from spikemesh.checkpoint.io.loader import describe_single_shards
from spikemesh.checkpoint.plan.checks import describe_spectral_norm, describe_stripped_submodules
from spikemesh.checkpoint.plan.prepare import PreparedMerge
from spikemesh.checkpoint.plan.sources import BASE_INDEX
from spikemesh.checkpoint.plan.tensors import MergedTensor, Plan
from spikemesh.checkpoint.recipe import MergeRecipe
from spikemesh.utils.units import format_list


@dataclass(frozen=True, kw_only=True)
class MergeReport:
    """The result of `merge`, including the conditions that a user may want to be warned about."""

    out: Path | None
    """The output path, or None for a merge in memory."""
    tensors: Mapping[str, Any] | None = None
    """The merged state dict, if the merge was in memory."""
    recipe: MergeRecipe
    """The method, options, source hashes and weights, as stored in the output's metadata."""
    checksum: str
    """Checksum of the output tensors, which is also stored in the file. Identical merges have the same checksum."""
    sources: Mapping[str, Path]
    """The path of each original checkpoint that was merged, by content hash."""
    num_tensors: int
    num_floats: int
    """Total number of floating-point elements in the output."""
    num_nonzero: int
    copies: Mapping[str, str] = field(default_factory=dict)
    """Maps the path of each duplicate input to the path of the input that has the same tensors."""
    partial_tensors: Mapping[str, tuple[str, ...]]
    """Maps each tensor that only some inputs have to the paths of those inputs."""
    from_base: tuple[str, ...] = ()
    """Tensors that were copied from the base model, because no input has them or the `take` option requested it."""
    missing_from_base: tuple[str, ...] = ()
    """Tensors that the base lacks. Their values were merged directly, not as differences from the base."""
    pruned: tuple[str, ...] = ()
    """Tensors that an input stored as values plus a pruning mask. The mask was applied before merging."""
    statistics: tuple[str, ...] = ()
    """Running statistics, such as BatchNorm's `running_var`. They were averaged, regardless of the merge method."""
    warnings: tuple[str, ...] = ()
    """Reasons why the output may not be the model that you expect, such as an input that is a single shard."""
    excluded: tuple[str, ...] = ()
    """Tensors that were omitted because of the `exclude` option."""
    ignored: Mapping[str, Mapping[str, str]]
    """For each path, the entries that were skipped, such as values that are not tensors, each with the reason."""
    underflows: Mapping[str, int]
    """Per tensor, the number of values that rounded to zero in the output dtype."""
    non_finite: Mapping[str, int] = field(default_factory=dict)
    """Per tensor, the number of NaN and infinite values in the output."""
    integer_conflicts: Mapping[str, int] = field(default_factory=dict)
    """Per integer or boolean tensor, the number of elements that differed between the inputs."""
    weights_rounded: bool = False
    """Whether the merge weights had too many digits and were rounded. `recipe` has the rounded weights."""
    aux_files: AuxFolder | None = None
    """The folder that the config, tokenizer and so on were copied from. None without one, or for a merge in memory."""
    config_changes: tuple[model_config.ConfigChange, ...] = ()
    """The entries of config.json that were updated to match the output tensors, and any added stop tokens."""
    bytes_read: int
    bytes_written: int
    seconds: float

    @property
    def density(self) -> float:
        """The fraction of floating-point elements that are nonzero."""
        return self.num_nonzero / self.num_floats if self.num_floats else 0.0


@dataclass(frozen=True, kw_only=True)
class PlannedTensor:
    """One output tensor in a dry run."""

    name: str
    dtype: str
    """The safetensors name of its dtype."""
    shape: tuple[int, ...]
    action: str
    """How the tensor is produced, such as "merged", "copied" or "kept from the base"."""
    sources: tuple[str, ...]
    """Paths of the files that contribute to it."""


@dataclass(frozen=True, kw_only=True)
class Preview:
    """The result of a dry run. Fields that are not described here have the same meaning as in `MergeReport`."""

    method: str
    dtype: str
    base: Path | None
    weights: Mapping[str, Fraction]
    """The merge coefficient of each checkpoint, by path."""
    copies: Mapping[str, str]
    aux_files: AuxFolder | None
    tensors: tuple[PlannedTensor, ...]
    result_bytes: int
    """Total size of the output tensors."""
    strip_prefix: tuple[str, ...]
    warnings: tuple[str, ...]
    excluded: tuple[str, ...]
    ignored: Mapping[str, Mapping[str, str]]


def build_report(prepared: PreparedMerge, engine: Engine, out: Path | None, start_time: float) -> MergeReport:
    """Describe a merge that `engine` has finished. `start_time` comes from `time.perf_counter`."""
    plan = prepared.plan
    return MergeReport(
        out=out,
        recipe=prepared.build_recipe(engine.content_hashes),
        checksum=engine.checksum.hexdigest(),
        sources={engine.content_hashes[i]: source.checkpoint.path for i, source in enumerate(prepared.sources)},
        num_tensors=len(plan.tensors),
        num_floats=sum(output.num_elements for output in prepared.outputs if output.dtype.kind == "float"),
        num_nonzero=engine.nonzero.total(),
        copies=_list_copies(prepared),
        partial_tensors=plan.partial_tensors,
        from_base=plan.from_base,
        missing_from_base=plan.missing_from_base,
        pruned=plan.pruned,
        statistics=tuple(tensor.name for tensor in plan.tensors if tensor.is_statistic),
        warnings=(*_list_warnings(prepared), *_describe_turned_negative(engine.turned_negative)),
        excluded=plan.excluded,
        ignored=_list_ignored(prepared),
        underflows=dict(sorted(engine.underflows.items())),
        non_finite=dict(sorted(engine.non_finite.items())),
        integer_conflicts=dict(sorted(engine.integer_conflicts.items())),
        weights_rounded=prepared.weights_rounded,
        bytes_read=prepared.input_bytes,
        bytes_written=prepared.output_bytes,
        seconds=time.perf_counter() - start_time,
    )


def build_preview(prepared: PreparedMerge, aux_folder: AuxFolder | None) -> Preview:
    """Describe a merge without running it."""
    return Preview(
        method=prepared.settings.method,
        dtype=prepared.settings.dtype,
        base=None if prepared.base is None else prepared.base.path,
        weights={str(source.checkpoint.path): source.weight for source in prepared.sources},
        copies=_list_copies(prepared),
        aux_files=aux_folder,
        tensors=tuple(_preview_tensor(tensor, prepared.plan) for tensor in prepared.plan.tensors),
        result_bytes=prepared.output_bytes,
        strip_prefix=prepared.settings.strip_prefix,
        warnings=_list_warnings(prepared),
        excluded=prepared.plan.excluded,
        ignored=_list_ignored(prepared),
    )


def _preview_tensor(tensor: MergedTensor, plan: Plan) -> PlannedTensor:
    if tensor.sources[0][0] == BASE_INDEX:
        action = "kept from the base"
    elif tensor.copied:
        action = "copied"
    elif tensor.is_statistic:
        action = "averaged as running statistics"
    else:
        action = "merged"
    tables = plan.tables
    return PlannedTensor(
        name=tensor.name,
        dtype=tensor.result.dtype.name,
        shape=tensor.result.shape,
        action=action,
        sources=tuple(str(tables[index].checkpoint.path) for index, _ in tensor.sources),
    )


def _list_copies(prepared: PreparedMerge) -> dict[str, str]:
    return {str(copy.path): str(source.checkpoint.path) for source in prepared.sources for copy in source.copies}


def _list_ignored(prepared: PreparedMerge) -> dict[str, Mapping[str, str]]:
    return {str(file.path): file.ignored for file in prepared.files.values() if file.ignored}


def _list_warnings(prepared: PreparedMerge) -> tuple[str, ...]:
    return (
        *describe_single_shards(prepared.files.values()),
        *prepared.conversion.warnings,
        *describe_spectral_norm(prepared.plan),
        *describe_stripped_submodules(prepared.plan, prepared.settings.strip_prefix),
    )


def _describe_turned_negative(names: Sequence[str]) -> tuple[str, ...]:
    """Return a warning if there are such tensors. It is no error, because a norm's gain may well become negative."""
    if not names:
        return ()
    listed = format_list([repr(name[:200]) for name in names])
    return (
        f"the sum has produced negative values in {listed}, where no input has any. If such a tensor is a variance, "
        "the model will compute NaN. In that case, take the tensor from one input (--take PATTERN=INPUT), or use "
        "positive weights that add up to at most 1.",
    )

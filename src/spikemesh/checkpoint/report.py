"""The reports of a merge and of a dry run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from fractions import Fraction
from pathlib import Path
from typing import Any

from spikemesh.checkpoint.hf import model_config
from spikemesh.checkpoint.hf.auxiliary_files import AuxFolder
from spikemesh.checkpoint.recipe import MergeRecipe


@dataclass(frozen=True, kw_only=True)
class MergeReport:
    """The result of `merge`, including the conditions that a user may want to be warned about."""

    out: Path | None
    """The output path, or None for a merge in memory."""
    tensors: Mapping[str, Any] | None = None
    """The merged state dict, if the merge was in memory."""
    recipe: MergeRecipe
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
    """The entries of config.json that were updated to match the output tensors."""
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

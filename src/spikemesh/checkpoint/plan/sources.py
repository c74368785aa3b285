"""The opened sources of a merge, and how they relate to the inputs that the user passed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction

from spikemesh.checkpoint.conversion import Conversion
from spikemesh.checkpoint.io.loader import describe_single_shards
from spikemesh.checkpoint.io.source import Checkpoint, TensorView
from spikemesh.checkpoint.plan.checks import describe_spectral_norm, describe_stripped_submodules
from spikemesh.checkpoint.plan.options import ResolvedOptions
from spikemesh.checkpoint.plan.tensors import BASE_INDEX, MergedTensor, Plan
from spikemesh.checkpoint.recipe import BASE, MergeRecipe, Source, Take
from spikemesh.errors import CheckpointError


@dataclass(frozen=True, kw_only=True)
class SourceCheckpoint:
    """An opened source checkpoint and its merge weight."""

    checkpoint: Checkpoint
    weight: Fraction
    content_hash: str | None = None
    """None if the checkpoint has not been hashed yet. It is then hashed while it is being merged."""
    copies: tuple[Checkpoint, ...] = ()
    """Other inputs that have identical tensors."""
    merges: tuple[Checkpoint, ...] = ()
    """Merged inputs that include this source."""
    positions: frozenset[int] = frozenset()
    """The positions, in the user's list of inputs, of this source, its `copies` and its `merges`."""

    @property
    def aliases(self) -> tuple[Checkpoint, ...]:
        """The other inputs that hold this source: its duplicates, and the merged inputs that include it."""
        return self.copies + self.merges


@dataclass(frozen=True, kw_only=True)
class EngineInputs:
    """The opened checkpoints and the plan for each output tensor."""

    inputs: Sequence[Checkpoint]
    base: Checkpoint | None
    mask: Checkpoint | None
    tensors: Sequence[MergedTensor]
    allow_non_finite: bool = False

    @property
    def input_bytes(self) -> int:
        return sum(checkpoint.size_bytes for checkpoint in (*self.inputs, *self.extras))

    @property
    def progress_bytes(self) -> int:
        """The bytes that the engine reports as progress. A view can be far larger than its stored tensor."""
        read = (source for tensor in self.tensors for source in tensor.operands)
        return self.input_bytes + sum(source.size_bytes for source in read if isinstance(source, TensorView))

    @property
    def extras(self) -> Sequence[Checkpoint]:
        """The checkpoints that are read in addition to the inputs: the base and the mask, if present."""
        return [checkpoint for checkpoint in (self.base, self.mask) if checkpoint is not None]


@dataclass(frozen=True, kw_only=True)
class PreparedMerge:
    """The sources, resolved options and checked plan of a merge."""

    engine_inputs: EngineInputs
    sources: Sequence[SourceCheckpoint]
    plan: Plan
    options: ResolvedOptions
    conversion: Conversion
    weights_rounded: bool = False
    """Whether the merge weights had too many digits and were rounded. The recipe has the rounded weights."""

    @property
    def copies(self) -> Mapping[str, str]:
        """Maps the path of each duplicate input to the path of its source."""
        return {str(copy.path): str(source.checkpoint.path) for source in self.sources for copy in source.copies}

    @property
    def ignored(self) -> Mapping[str, Mapping[str, str]]:
        """For each file that the merge reads, the entries that are skipped, each with the reason."""
        files = [*self.engine_inputs.inputs, *self.engine_inputs.extras]
        return {str(file.path): file.ignored for file in files if file.ignored}

    @property
    def warnings(self) -> tuple[str, ...]:
        """Reasons why the output may not be the model that the user expects."""
        files = [*self.engine_inputs.inputs, *self.engine_inputs.extras]
        return (
            *describe_single_shards(files),
            *self.conversion.warnings,
            *describe_spectral_norm(self.plan),
            *describe_stripped_submodules(self.plan, self.options.strip_prefix),
        )

    def build_recipe(self, content_hashes: Sequence[str], base: str | None, mask: str | None) -> MergeRecipe:
        """Build the recipe from the content hashes of the sources, the base and the mask file."""
        options = self.options
        return MergeRecipe(
            method=options.method,
            sources=frozenset(map(Source, content_hashes, options.weights)),
            base=base,
            mask=mask,
            dtype=options.dtype,
            strip_prefix=tuple(options.strip_prefix),
            exclude=tuple(options.exclude),
            take=tuple(
                Take(pattern, (BASE,) if BASE_INDEX in indices else tuple(sorted(content_hashes[i] for i in indices)))
                for pattern, indices in options.take
            ),
            integers=options.integers,
            allow_non_finite=options.allow_non_finite,
            keep_unmatched=options.keep_unmatched,
        )


def require_same_weight(first: SourceCheckpoint, second: SourceCheckpoint) -> None:
    """Raise `CheckpointError` if two occurrences of the same source have different weights."""
    if first.weight != second.weight:
        paths = sorted({str(source.checkpoint.path) for source in (first, second)})
        subject = (
            f"{paths[0]} occurs twice" if len(paths) == 1 else f"{paths[0]} and {paths[1]} are the same checkpoint"
        )
        raise CheckpointError(
            f"{subject}, directly or within a merged input, with conflicting weights {first.weight} and "
            f"{second.weight}.",
            hint="Pass a weight for every input to add these weights up, or treat merged inputs as plain "
            "checkpoints (--no-expand).",
        )


def drop_canceled(sources: Sequence[SourceCheckpoint], *, has_take_rules: bool) -> list[SourceCheckpoint]:
    """Remove each source whose total weight is 0, as when the method "sum" adds a checkpoint and subtracts it again.

    Raises:
        CheckpointError: If no source remains. Also raised if the merge has take rules and a source's total weight
            is 0, because a rule might still need that source for some tensors.
    """
    remaining = [source for source in sources if source.weight]
    if not remaining or (has_take_rules and len(remaining) < len(sources)):
        path = next(source.checkpoint.path for source in sources if not source.weight)
        raise CheckpointError(f"the weights of {path} add up to 0. Merge the remaining source files without it.")
    return remaining


def require_inputs_used(
    prepared: PreparedMerge, inputs: Sequence[Checkpoint], *, canceled: Sequence[SourceCheckpoint]
) -> None:
    """Raise `CheckpointError` if an input has no effect on the output.

    `canceled` lists the sources whose weights add up to 0. No output tensor uses these sources. The inputs that hold
    them are still accepted, because each of those inputs cancels another input.
    """
    used = {index for tensor in prepared.plan.tensors for index, _ in tensor.sources}
    used_positions = {position for index in used - {BASE_INDEX} for position in prepared.sources[index].positions}
    used_positions.update(position for source in canceled for position in source.positions)
    unused = [item.path for position, item in enumerate(inputs) if item.tensors and position not in used_positions]
    if unused:
        raise CheckpointError(
            f"{unused[0]} would not contribute to the output: all of its tensors are excluded or taken from other "
            "inputs. Remove it from the inputs, or change the options."
        )

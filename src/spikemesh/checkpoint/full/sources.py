"""The opened sources of a merge, and how they relate to the inputs that the user passed.

A *source* is a distinct original checkpoint, identified by the hash of its tensors (its *content hash*). Duplicate
inputs share one source. A *merged input* is the output of an earlier merge, and stands for the sources in its *recipe*,
the stored description of that merge. The *base* is the model that the sources were fine-tuned from.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property

from spikemesh.checkpoint.full.checks import describe_spectral_norm
from spikemesh.checkpoint.full.conversion import Conversion
from spikemesh.checkpoint.full.engine import EngineInputs
from spikemesh.checkpoint.full.options import ResolvedOptions
from spikemesh.checkpoint.full.plan import BASE_INDEX, Plan
from spikemesh.checkpoint.hf.tensor_names import EMBEDDINGS, HEADS
from spikemesh.checkpoint.hf.vocab_alignment import VocabAlignment
from spikemesh.checkpoint.hf.vocabulary import TokenConflicts, find_token_conflicts
from spikemesh.checkpoint.io.loader import describe_single_shards
from spikemesh.checkpoint.io.source import Checkpoint
from spikemesh.checkpoint.recipe import BASE, MergeRecipe, Source, Take, TensorWeight, VocabHash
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
    def ignored(self) -> Mapping[str, tuple[str, ...]]:
        """For each source path, the names of its entries that are skipped, such as values that are not tensors."""
        return {str(source.path): source.ignored for source in self.engine_inputs.inputs if source.ignored}

    @property
    def warnings(self) -> tuple[str, ...]:
        """Reasons why the output may not be the model that the user expects."""
        files = [*self.engine_inputs.inputs, *self.engine_inputs.extras]
        return (*describe_single_shards(files), *self.conversion.warnings, *describe_spectral_norm(self.plan))

    @cached_property
    def token_conflicts(self) -> TokenConflicts | None:
        """Embedding rows that are merged although they stand for different tokens in different sources.

        None if there are no such rows, or if `--vocab` is set, which matches rows by token instead of by row number.
        """
        if self.options.alignment is not None:
            return None
        tensors = [t for t in self.plan.tensors if HEADS.fullmatch(t.name) or EMBEDDINGS.fullmatch(t.name)]
        merged = [tensor for tensor in tensors if not tensor.copied]
        indices = sorted({index for tensor in merged for index, _ in tensor.sources})
        base = self.engine_inputs.base if any(tensor.base is not None for tensor in merged) else None
        checkpoints = [self.sources[index].checkpoint for index in indices]
        return find_token_conflicts(checkpoints if base is None else [*checkpoints, base])

    def build_recipe(self, content_hashes: Sequence[str], base: str | None, mask: str | None) -> MergeRecipe:
        """Build the recipe from the content hashes of the sources, the base and the `--mask-from` file."""
        options, alignment = self.options, self.options.alignment
        return MergeRecipe(
            method=options.method,
            sources=frozenset(map(Source, content_hashes, options.weights)),
            base=base,
            mask=mask,
            dtype=options.dtype,
            exclude=tuple(options.exclude),
            take=tuple(
                Take(pattern, (BASE,) if BASE_INDEX in indices else tuple(sorted(content_hashes[i] for i in indices)))
                for pattern, indices in options.take
            ),
            tensor_weights=tuple(
                TensorWeight(pattern, content_hashes[i], weight) for pattern, i, weight in options.tensor_weights
            ),
            integers=options.integers,
            allow_non_finite=options.allow_non_finite,
            disjoint=options.disjoint,
            vocab=None if alignment is None else alignment.mode,
            vocab_hashes=() if alignment is None else tuple(sorted(_iter_vocab_hashes(alignment, content_hashes))),
        )


def _iter_vocab_hashes(alignment: VocabAlignment, content_hashes: Sequence[str]) -> Iterator[VocabHash]:
    for content_hash, vocabulary in zip(content_hashes, alignment.inputs, strict=True):
        yield VocabHash(content_hash, vocabulary.digest)
    if alignment.base is not None:
        yield VocabHash(BASE, alignment.base.digest)


def require_same_weight(first: SourceCheckpoint, second: SourceCheckpoint) -> None:
    """Raise `CheckpointError` if two occurrences of the same source have different weights."""
    if first.weight != second.weight:
        paths = sorted({str(source.checkpoint.path) for source in (first, second)})
        subject = (
            f"{paths[0]} occurs twice" if len(paths) == 1 else f"{paths[0]} and {paths[1]} are the same checkpoint"
        )
        raise CheckpointError(
            f"{subject}, directly or within a merged input, with conflicting weights {first.weight} and "
            f"{second.weight}. To add these weights up, pass a weight for every input. Or use --no-expand to treat "
            "merged inputs as plain checkpoints."
        )


def drop_canceled(sources: Sequence[SourceCheckpoint], *, has_patterns: bool) -> list[SourceCheckpoint]:
    """Remove each source whose total weight is 0, as when the method "sum" adds a checkpoint and subtracts it again.

    Args:
        has_patterns: Whether the merge has rules for particular tensors (`--take` or `--tensor-weight`).

    Raises:
        CheckpointError: If no source remains. Also raised if `has_patterns` is set and a source's total weight is 0,
            because a rule might still need that source for some tensors.
    """
    remaining = [source for source in sources if source.weight]
    if not remaining or (has_patterns and len(remaining) < len(sources)):
        path = next(source.checkpoint.path for source in sources if not source.weight)
        raise CheckpointError(f"the weights of {path} add up to 0. Merge the remaining source files without it.")
    return remaining


def require_inputs_used(
    prepared: PreparedMerge, inputs: Sequence[Checkpoint], *, canceled: Sequence[SourceCheckpoint]
) -> None:
    """Raise `CheckpointError` if an input has no effect on the output.

    `canceled` lists the sources whose weights add up to 0. No output tensor uses these sources. The inputs that hold
    them are still accepted, because each of those inputs cancels the contribution of another input.
    """
    used = {index for tensor in prepared.plan.tensors for index, _ in tensor.sources}
    used_positions = {position for index in used - {BASE_INDEX} for position in prepared.sources[index].positions}
    used_positions.update(position for source in canceled for position in source.positions)
    unused = [item.path for position, item in enumerate(inputs) if item.tensors and position not in used_positions]
    if unused:
        raise CheckpointError(
            f"{unused[0]} would not contribute to the output: all of its tensors are excluded, taken from other "
            "inputs, or have weight 0. Remove it from the inputs, or change the options."
        )

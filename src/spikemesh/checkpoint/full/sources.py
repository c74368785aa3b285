"""The opened source checkpoints of a merge, and how they relate to the inputs that the user passed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property

from spikemesh.checkpoint.full.engine import EngineInputs
from spikemesh.checkpoint.full.plan import BASE_INDEX, Plan, ResolvedOptions
from spikemesh.checkpoint.hf.tensor_names import EMBEDDINGS, HEADS
from spikemesh.checkpoint.hf.vocab_alignment import VocabAlignment
from spikemesh.checkpoint.hf.vocabulary import TokenConflicts, find_token_conflicts
from spikemesh.checkpoint.io.source import Checkpoint
from spikemesh.checkpoint.recipe import BASE, MergeRecipe, Source, Take, TensorWeight, VocabHash
from spikemesh.errors import CheckpointError


@dataclass(frozen=True, kw_only=True)
class SourceCheckpoint:
    """An opened source checkpoint and its merge weight."""

    checkpoint: Checkpoint
    weight: Fraction
    content_hash: str | None = None
    """None if the hash will not be known until the engine has read the checkpoint."""
    copies: tuple[Checkpoint, ...] = ()
    """Other inputs that have identical tensors."""
    merges: tuple[Checkpoint, ...] = ()
    """Merged inputs that include this source."""
    positions: frozenset[int] = frozenset()
    """Positions of the inputs that are this source, a copy of it, or a merge that includes it."""

    @property
    def aliases(self) -> tuple[Checkpoint, ...]:
        """The other inputs that represent this source."""
        return self.copies + self.merges


@dataclass(frozen=True, kw_only=True)
class PreparedMerge:
    """The sources, resolved options and checked plan of a merge."""

    engine_inputs: EngineInputs
    sources: Sequence[SourceCheckpoint]
    plan: Plan
    options: ResolvedOptions
    weights_rounded: bool = False
    """Whether the weights were rounded to fit the kernel. The recipe records the rounded weights."""

    @property
    def copies(self) -> Mapping[str, str]:
        """Maps the path of each duplicate input to the path of its source."""
        return {str(copy.path): str(source.checkpoint.path) for source in self.sources for copy in source.copies}

    @property
    def ignored(self) -> Mapping[str, tuple[str, ...]]:
        """Names of the entries in each source that are not tensors of the model, by path."""
        return {str(source.path): source.ignored for source in self.engine_inputs.inputs if source.ignored}

    @cached_property
    def token_conflicts(self) -> TokenConflicts | None:
        """Rows that are merged by index although they belong to different tokens. None if rows are aligned."""
        if self.options.alignment is not None:
            return None
        tensors = [t for t in self.plan.tensors if HEADS.fullmatch(t.name) or EMBEDDINGS.fullmatch(t.name)]
        merged = [tensor for tensor in tensors if not tensor.copied]
        indices = sorted({index for tensor in merged for index, _ in tensor.sources})
        base = self.engine_inputs.base if any(tensor.base is not None for tensor in merged) else None
        return find_token_conflicts(
            [*(self.sources[index].checkpoint for index in indices), *([] if base is None else [base])]
        )

    def build_recipe(self, content_hashes: Sequence[str], base: str | None, mask: str | None) -> MergeRecipe:
        """Build the recipe from the content hashes of the sources, the base and the mask."""
        options = self.options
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
            vocab=None if options.alignment is None else options.alignment.mode,
            vocab_hashes=()
            if options.alignment is None
            else tuple(sorted(_iter_vocab_hashes(options.alignment, content_hashes))),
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
            f"{second.weight}. Give every input a weight so that they add up, or use --no-expand to treat merged "
            "inputs as plain checkpoints."
        )


def drop_canceled(sources: Sequence[SourceCheckpoint], *, has_patterns: bool) -> list[SourceCheckpoint]:
    """Remove the sources whose weights add up to 0 in a sum.

    Raises:
        CheckpointError: If no source remains, or if per-tensor rules might keep a removed source in some tensors.
    """
    remaining = [source for source in sources if source.weight]
    if not remaining or (has_patterns and len(remaining) < len(sources)):
        path = next(source.checkpoint.path for source in sources if not source.weight)
        raise CheckpointError(f"the weights of {path} add up to 0. Merge the remaining source files without it.")
    return remaining


def require_inputs_used(
    prepared: PreparedMerge, inputs: Sequence[Checkpoint], *, canceled: Sequence[SourceCheckpoint]
) -> None:
    """Raise `CheckpointError` if an input has no effect on the output. Canceling a source counts as an effect."""
    used = {index for tensor in prepared.plan.tensors for index, _ in tensor.sources}
    used_positions = {
        position for index in used if index != BASE_INDEX for position in prepared.sources[index].positions
    }
    used_positions.update(position for source in canceled for position in source.positions)
    unused = [
        checkpoint.path
        for position, checkpoint in enumerate(inputs)
        if checkpoint.tensors and position not in used_positions
    ]
    if unused:
        raise CheckpointError(
            f"{unused[0]} would not contribute to the output: all of its tensors are excluded, taken from other "
            "inputs, or have weight 0. Remove it from the inputs, or change the options."
        )

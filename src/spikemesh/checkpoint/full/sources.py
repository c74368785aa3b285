"""The leaves of a merge, opened: what goes into it, and what was given in the place of each."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property

from spikemesh.checkpoint.file_index import KnownFiles
from spikemesh.checkpoint.full.engine import Ingredients
from spikemesh.checkpoint.full.plan import BASE_NUMBER, Plan, ResolvedOptions
from spikemesh.checkpoint.hf.tensor_names import EMBEDDINGS, HEADS
from spikemesh.checkpoint.hf.vocab_alignment import Matching
from spikemesh.checkpoint.hf.vocabulary import MixedRows, mixed_rows
from spikemesh.checkpoint.io.source import Checkpoint
from spikemesh.checkpoint.recipe import BASE, Leaf, MergeRecipe, Take, Tokens, WeightOf
from spikemesh.errors import CheckpointError, InvalidData


@dataclass(frozen=True, kw_only=True)
class OpenLeaf:
    """One checkpoint that takes part. Its content is None where the long work will be the first to know."""

    checkpoint: Checkpoint
    weight: Fraction
    content: str | None = None
    copies: tuple[Checkpoint, ...] = ()
    """Other files with the same tensors that were given."""
    merges: tuple[Checkpoint, ...] = ()
    """Merges that were given and that it is part of."""
    places: frozenset[int] = frozenset()
    """Of the inputs that it, a copy of it, or a merge of it was given as."""

    @property
    def others(self) -> tuple[Checkpoint, ...]:
        """What was given in its place."""
        return self.copies + self.merges


@dataclass(frozen=True, kw_only=True)
class Gathered:
    """The leaves of a merge, opened and checked."""

    ingredients: Ingredients
    leaves: Sequence[OpenLeaf]
    plan: Plan
    settings: ResolvedOptions
    weights_rounded: bool = False
    """The weights had more digits than fit, and are what is recorded."""

    @cached_property
    def mixed(self) -> MixedRows | None:
        """Rows for different tokens that were merged as one, where nobody asked to match them."""
        if self.settings.matching is not None:
            return None
        tensors = [t for t in self.plan.tensors if HEADS.fullmatch(t.name) or EMBEDDINGS.fullmatch(t.name)]
        merged = [tensor for tensor in tensors if not tensor.copied]
        numbers = sorted({number for tensor in merged for number, _ in tensor.sources})
        base = self.ingredients.base if any(tensor.base is not None for tensor in merged) else None
        return mixed_rows([*(self.leaves[number].checkpoint for number in numbers), *([] if base is None else [base])])

    def recipe(self, contents: Sequence[str], base: str | None, mask: str | None) -> MergeRecipe:
        """What was merged, once the contents are known."""
        said = self.settings
        return MergeRecipe(
            rule=said.rule,
            leaves=frozenset(map(Leaf, contents, said.weights)),
            base=base,
            mask=mask,
            dtype=said.dtype,
            skip=tuple(said.skip),
            take=tuple(
                Take(pattern, (BASE,) if BASE_NUMBER in numbers else tuple(sorted(contents[i] for i in numbers)))
                for pattern, numbers in said.take
            ),
            weight_of=tuple(WeightOf(pattern, contents[i], weight) for pattern, i, weight in said.weight_of),
            integers=said.integers,
            allow_non_finite=said.allow_non_finite,
            disjoint=said.disjoint,
            vocab=None if said.matching is None else said.matching.whose,
            tokens=() if said.matching is None else tuple(sorted(_tokens(said.matching, contents))),
            version=said.version,
        )


def _tokens(matching: Matching, contents: Sequence[str]) -> Iterator[Tokens]:
    for content, vocabulary in zip(contents, matching.inputs, strict=True):
        yield Tokens(content, vocabulary.digest)
    if matching.base is not None:
        yield Tokens(BASE, matching.base.digest)


def require_same_weight(one: OpenLeaf, other: OpenLeaf) -> None:
    if one.weight != other.weight:
        paths = sorted({str(leaf.checkpoint.path) for leaf in (one, other)})
        who = f"{paths[0]} comes twice" if len(paths) == 1 else f"{paths[0]} and {paths[1]} are the same checkpoint"
        raise CheckpointError(
            f"{who}, with the weights {one.weight} and {other.weight}, by itself or in what was merged before. It "
            "counts once: give every input a weight, and what reaches one checkpoint adds up; or take merged files as "
            "they are with --as-is."
        )


def uncancelled(leaves: Sequence[OpenLeaf], *, has_patterns: bool) -> list[OpenLeaf]:
    """Without those that a sum takes out again. `CheckpointError` if that is all, or may not hold in all tensors."""
    left = [leaf for leaf in leaves if leaf.weight]
    if not left or (has_patterns and len(left) < len(leaves)):
        gone = next(leaf.checkpoint.path for leaf in leaves if not leaf.weight)
        raise CheckpointError(f"the weights of {gone} add up to 0. Merge the files that are to stay, without it.")
    return left


def require_parts(gathered: Gathered, given: Sequence[Checkpoint], *, cancelled: Sequence[OpenLeaf]) -> None:
    """`CheckpointError` if the options leave nothing of one of the inputs, as they were given. To take a leaf out is a
    part, too.
    """
    used = {number for tensor in gathered.plan.tensors for number, _ in tensor.sources}
    having = {place for number in used if number != BASE_NUMBER for place in gathered.leaves[number].places}
    having.update(place for leaf in cancelled for place in leaf.places)
    idle = [one.path for place, one in enumerate(given) if one.tensors and place not in having]
    if idle:
        raise CheckpointError(
            f"{idle[0]} would have no part in the result: all of its tensors are skipped, taken from elsewhere or of "
            "weight 0. Leave it out of the merge, or change the options."
        )


def require_content(checkpoint: Checkpoint, expected: str | None, seen: str, known: KnownFiles) -> None:
    """`InvalidData` if the file has another content than it was taken for. What was read is remembered."""
    if expected not in (None, seen):
        known.remember(checkpoint, seen)
        raise InvalidData(f"{checkpoint.path} has changed: expected content {expected}, read {seen}. Try again.")


def check_contents(gathered: Gathered, contents: Sequence[str], known: KnownFiles) -> None:
    """`InvalidData` if a leaf is not what it was taken for: it has changed while it was read, or under our index."""
    for leaf, seen in zip(gathered.leaves, contents, strict=True):
        require_content(leaf.checkpoint, leaf.content, seen, known)
    if len(set(contents)) < len(contents):  # what told them apart before is gone
        raise InvalidData("two of the inputs have become the same while they were read. Try again.")

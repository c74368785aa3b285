"""How much of each leaf is in each tensor, where `--weight-of` is said of inputs or recorded in merged ones.

In every tensor an input's weight there is divided over its leaves as their weights are there. A recipe says the outcome
of leaves, by patterns of which the last one counts; where several meet in a tensor and that is not enough, by its name.
"""

from __future__ import annotations

import glob
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from fractions import Fraction
from functools import cache

from spikemesh.checkpoint.full.sources import OpenLeaf
from spikemesh.checkpoint.full.weights import Special, matching
from spikemesh.checkpoint.hf.tensor_names import matcher
from spikemesh.checkpoint.recipe import MergeRecipe
from spikemesh.errors import CheckpointError


@dataclass(frozen=True, kw_only=True)
class Shares:
    """The inputs of a merge by their places, and the leaves that they stand for by their numbers."""

    leaves: Sequence[OpenLeaf]
    recipes: Sequence[MergeRecipe | None]
    """Of each input that was merged."""
    weights: Sequence[Fraction] | None
    """Of each input. What reaches a leaf by two ways adds up if they are given, and else counts once."""
    said: Sequence[Special]
    """Of inputs."""
    divided: bool
    """An input's weight is that of its leaves together, and no factor for each."""

    def of_leaves(self, names: Iterable[str] = ()) -> list[Special]:
        """What gives the tensors of these `names` their weights, and any that only one pattern matches.

        `CheckpointError` if a leaf that counts once was merged with two weights.
        """
        weights_in = cache(self._weights)
        special = [(pattern, number, weights_in(frozenset({pattern}))[number]) for pattern, number in self._touched()]
        usual, by_name = weights_in(frozenset()), list[Special]()
        for name, patterns in patterns_of(names, special).items():
            so_far = usual | matching(special, patterns)
            by_name += [(glob.escape(name), i, due) for i, due in weights_in(patterns).items() if due != so_far[i]]
        last = {entry[:2]: at for at, entry in enumerate(special + by_name)}
        return [entry for at, entry in enumerate(special + by_name) if last[entry[:2]] == at]

    def require_as_it_is(self, pattern: str, place: int, names: Iterable[str]) -> None:
        """`CheckpointError` if tensors that are to be taken from a merged input would not come back from its leaves."""
        if (recipe := self.recipes[place]) is None:
            return
        own = [leaf for leaf in self.leaves if place in leaf.places]
        is_shared = any(len(leaf.places) > 1 for leaf in own)
        is_weighed = self.weights and (is_shared or (recipe.rule == "sum" and self.weights[place] != 1))
        wanted, taken = matcher([pattern]), matcher(take.pattern for take in recipe.take)
        if is_weighed or any(wanted.match(name) and taken.match(name) for name in names):
            raise CheckpointError(
                f"input {place + 1} stands for the files that it was merged from, which would not give "
                f"{pattern[:200]!r} as it is there. Take it from one of those, or use --as-is."
            )

    def _touched(self) -> Iterator[tuple[str, int]]:
        """Patterns, each with a leaf whose weight it bears on, in an order that is not that of the inputs."""
        merged = sorted((recipe.to_metadata(), place) for place, recipe in enumerate(self.recipes) if recipe)
        for _, place in merged:
            usual, recorded = self._inside(place)
            for pattern, number, _ in recorded:
                yield from ((pattern, i) for i in (usual if self.weights and self.divided else [number]))
        for pattern, place, _ in self.said:
            yield from ((pattern, number) for number in self._inside(place)[0])

    def _inside(self, place: int) -> tuple[dict[int, Fraction], list[Special]]:
        """The weights of an input's leaves if it has none of its own: in most tensors, and in others."""
        numbers = {leaf.content: number for number, leaf in enumerate(self.leaves) if place in leaf.places}
        if (recipe := self.recipes[place]) is None:
            return dict.fromkeys(numbers.values(), Fraction(1)), []
        counted = recipe.counted()
        usual = {numbers[leaf.content]: leaf.weight for leaf in sorted(counted.leaves)}
        return usual, [(one.pattern, numbers[one.content], one.weight) for one in counted.weight_of]

    def _weights(self, patterns: Set[str]) -> dict[int, Fraction]:
        """Of all leaves, in a tensor that these patterns match and no others."""
        if self.weights is None:
            return self._counted_once(patterns)
        given = dict(enumerate(self.weights)) | matching(self.said, patterns)
        shares = [self._share(place, weight, patterns) for place, weight in given.items()]
        return {i: sum((share[i] for share in shares if i in share), Fraction()) for i in range(len(self.leaves))}

    def _counted_once(self, patterns: Set[str]) -> dict[int, Fraction]:
        said, recorded = dict[int, Fraction](), dict[int, Fraction]()
        for pattern, place, weight in self.said:
            said |= self._share(place, weight, patterns) if pattern in patterns else {}
        for place in range(len(self.recipes)):
            for number, weight in matching(self._inside(place)[1], patterns).items():
                if recorded.setdefault(number, weight) != weight and number not in said:
                    raise CheckpointError(
                        f"{self.leaves[number].checkpoint.path} was merged with the weights {recorded[number]} and "
                        f"{weight} in {min(patterns)[:200]!r}, and counts once. Give every input a weight, so that "
                        "they add up; or take merged files as they are with --as-is."
                    )
        return {number: leaf.weight for number, leaf in enumerate(self.leaves)} | recorded | said

    def _share(self, place: int, weight: Fraction, patterns: Set[str]) -> Mapping[int, Fraction]:
        usual, recorded = self._inside(place)
        inside = usual | matching(recorded, patterns)
        total = sum(inside.values()) if self.divided else 1
        return {number: weight * own / total if own else own for number, own in inside.items()}


def patterns_of(names: Iterable[str], special: Iterable[Special]) -> dict[str, frozenset[str]]:
    """By name, the patterns that match it."""
    matchers = {pattern: matcher([pattern]) for pattern in {pattern for pattern, _, _ in special}}
    return {name: frozenset(pattern for pattern, found in matchers.items() if found.match(name)) for name in names}

"""Take rules, such as `--take 'embed.*=a.safetensors'`, which say that some tensors come from only one input.

An input that an earlier merge has written stands for several sources, which its recipe lists along with that merge's
take rules.

A rule therefore has three forms. The user names an input, a recipe names sources by the hashes of their tensors, and
the planner needs the indices of sources. This module translates the first two forms into the third. A rule can also
select the base model.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction
from pathlib import Path

from spikemesh.checkpoint.hf.tensor_names import compile_patterns
from spikemesh.checkpoint.plan.sources import BASE_INDEX, SourceCheckpoint, require_known_sources
from spikemesh.checkpoint.recipe import BASE, MergeRecipe
from spikemesh.errors import CheckpointError
from spikemesh.utils.files.hub import resolve_model_path, shorten_cache_paths

TakeRules = Sequence[tuple[str, frozenset[int]]]
"""(pattern, indices of the allowed sources) pairs. If several patterns match a name, the last one applies."""
ONLY_BASE = frozenset({BASE_INDEX})


@dataclass(frozen=True)
class TakeOption:
    """A rule that the user gave. `position` is that of an input, counting from 0, or `BASE_INDEX`."""

    pattern: str
    position: int


def parse_take(text: str, paths: Sequence[Path], *, has_base: bool) -> TakeOption:
    """Parse PATTERN=INPUT. Raise `ValueError` if it is malformed or does not identify exactly one of `paths`."""
    pattern, equals, name = text.partition("=")
    if not pattern or not equals:
        raise ValueError(f"expected PATTERN=INPUT, such as embed.*=a.safetensors, got {text[:200]!r}")
    if name == BASE and has_base:
        return TakeOption(pattern, BASE_INDEX)

    # INPUT may be a path, a file name, a file name without its suffix, or a number.
    wanted = str(resolve_model_path(Path(name))) if name else name
    for spellings in (
        [str(path) for path in paths],
        [path.name for path in paths],
        [path.stem for path in paths],
        [str(position + 1) for position in range(len(paths))],
    ):
        if spellings.count(wanted) == 1:
            return TakeOption(pattern, spellings.index(wanted))

    names = [path.name if (hub_id := shorten_cache_paths(str(path))) == str(path) else hub_id for path in paths[:5]]
    raise ValueError(
        f"unknown input {name[:200]!r} in {text[:200]!r}. INPUT must be one of {', '.join(names)}"
        f"{' or base' if has_base else ''}, or a position counting from 1."
    )


def resolve_take_rules(
    settings: MergeRecipe, take: Sequence[TakeOption], sources: Sequence[SourceCheckpoint]
) -> TakeRules:
    """Return the recorded rules in `settings`, followed by the user's new rules, in terms of source indices."""
    index_by_hash = {str(source.content_hash): index for index, source in enumerate(sources)}
    require_known_sources(settings, index_by_hash)
    index_by_hash[BASE] = BASE_INDEX

    new_patterns = {rule.pattern for rule in take}  # A new rule replaces a recorded one with the same pattern.
    kept = [recorded for recorded in settings.take if recorded.pattern not in new_patterns]
    rules = [(recorded.pattern, frozenset(index_by_hash[key] for key in recorded.content_hashes)) for recorded in kept]
    for rule in take:
        indices = frozenset(index for index, source in enumerate(sources) if rule.position in source.positions)
        rules.append((rule.pattern, ONLY_BASE if rule.position == BASE_INDEX else indices))
    return rules


def require_reproducible_take(
    rule: TakeOption,
    recipes: Sequence[MergeRecipe | None],
    weights: Sequence[Fraction] | None,
    sources: Sequence[SourceCheckpoint],
    names: Sequence[str],
) -> None:
    """Reject a take rule that selects a merged input, if the output would not get that input's values.

    A take rule does not copy tensors from a merged input. It recomputes them by merging the input's sources again.
    The values can therefore differ from the input's if the new merge changes the weights of those sources, or if
    the input was itself made with a take rule for the same tensors.

    Args:
        recipes: The recipe of each input, or None for a plain checkpoint.
        weights: The weight of each input, or None if the user gave no weights.
        names: The names of the output tensors.
    """
    position = rule.position
    if position == BASE_INDEX or (recipe := recipes[position]) is None:
        return
    is_shared = any(len(source.positions) > 1 for source in sources if position in source.positions)
    if weights is None:
        is_reweighted = False
    elif is_shared:  # Another input adds its weight to one of this input's sources.
        is_reweighted = True
    else:  # The input's weight scales all of its sources alike. That changes a sum, but not an average.
        is_reweighted = recipe.method == "sum" and weights[position] != 1
    requested = compile_patterns([rule.pattern])
    taken = compile_patterns(take.pattern for take in recipe.take)
    is_taken_twice = any(requested.match(name) and taken.match(name) for name in names)
    if is_reweighted or is_taken_twice:
        raise CheckpointError(
            f"input {position + 1} is a merged file, and merging its sources again would not reproduce its values "
            f"for {rule.pattern[:200]!r}.",
            hint="Take these tensors from one of its sources, or use the input's own tensors (--no-expand).",
        )

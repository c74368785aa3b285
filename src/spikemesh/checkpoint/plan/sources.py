"""Find the sources of a merge, which are the distinct original checkpoints behind the inputs that the user passed.

A *merged input* is the output of an earlier merge, and any other input is *plain*. A plain input is one source, and
duplicate inputs share one. A merged input is *expanded*: it is replaced by the sources that the recipe in its metadata
lists. This makes merge(merge(a, b), c) equal to merge(a, b, c). A recipe names a source only by the hash of its
tensors, so the user has to pass the file too, either as an input or in `sources`.

A new merge calls `expand_merged_inputs` if it has a merged input, and `deduplicate` otherwise. `verify` uses
`find_recorded_sources`.

An input is identified by its *position* in the argument list, and a source by its *index* in the list of sources.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fractions import Fraction

from spikemesh.checkpoint.context import MergeContext
from spikemesh.checkpoint.io.hashing import CHECKSUM, hash_sample
from spikemesh.checkpoint.io.source import Checkpoint
from spikemesh.checkpoint.plan.options import MergeOptions
from spikemesh.checkpoint.recipe import BASE, CHECKSUM_KEY, MergeRecipe, Source, read_recipe
from spikemesh.errors import CheckpointError
from spikemesh.utils.units import format_list

BASE_INDEX = -1
"""Stands for the base, from which the inputs were fine-tuned, wherever an index or a position is expected."""
MASK_INDEX = -2
"""Stands for the mask file in the same way."""
SHOWN_HASH_DIGITS = 16


@dataclass
class SourceCheckpoint:
    """An opened source and its merge weight."""

    checkpoint: Checkpoint
    weight: Fraction
    content_hash: str | None = None
    """None if the checkpoint has not been hashed yet. It is then hashed while it is being merged."""
    copies: list[Checkpoint] = field(default_factory=list)
    """Other inputs that have identical tensors."""
    merges: list[Checkpoint] = field(default_factory=list)
    """Merged inputs that include this source."""
    positions: list[int] = field(default_factory=list)
    """The positions of the inputs that hold this source."""

    @property
    def holders(self) -> list[Checkpoint]:
        """All files that hold this source: the checkpoint itself, its copies, and the merged inputs."""
        return [self.checkpoint, *self.copies, *self.merges]


def deduplicate(
    context: MergeContext, opened: Sequence[Checkpoint], weights: Sequence[Fraction] | None
) -> list[SourceCheckpoint]:
    """Return the sources of plain inputs. Identical inputs count once, unless the user gave weights, which add up."""
    samples = [hash_sample(checkpoint) for checkpoint in opened]
    sample_counts = Counter(samples)
    sources: list[SourceCheckpoint] = []
    for position, (checkpoint, sample) in enumerate(zip(opened, samples, strict=True)):
        weight = Fraction(1) if weights is None else weights[position]
        # To save time, a checkpoint is hashed in full only if a sample of its bytes matches that of another input.
        content_hash = context.compute_hash(checkpoint) if sample_counts[sample] > 1 else None
        same = next((source for source in sources if content_hash and source.content_hash == content_hash), None)
        if same is None:
            sources.append(SourceCheckpoint(checkpoint, weight, content_hash, positions=[position]))
            continue
        same.copies.append(checkpoint)
        same.positions.append(position)
        if weights is not None:
            same.weight += weight
    return sources


def expand_merged_inputs(
    context: MergeContext,
    opened: Sequence[Checkpoint],
    recipes: Sequence[MergeRecipe | None],
    originals: Sequence[Checkpoint],
    weights: Sequence[Fraction] | None,
    settings: MergeRecipe,
    options: MergeOptions,
) -> list[SourceCheckpoint]:
    """Replace each merged input with its sources, and return the sources of all inputs.

    Args:
        recipes: The recipe of each input, or None for a plain checkpoint.
        originals: The files in `sources`. Unlike inputs, they have no weight of their own.
    """
    # Step 1: join the recipes of all inputs. A plain input counts as a recipe with a single source.
    joined = settings
    # Only recipes with equal options can be joined. These four may differ if the user sets them for the new merge.
    overrides = {name: getattr(settings, name) for name in ("exclude", "take", "integers") if options.get(name)}
    if options.get("density"):
        overrides["max_density"] = settings.max_density
    files: dict[str, list[Checkpoint]] = {}
    positions: dict[str, set[int]] = {}
    total_weights: dict[str, Fraction] = {}
    for position, (checkpoint, recipe) in enumerate(zip(opened, recipes, strict=True)):
        if recipe is None:
            content_hash = context.compute_hash(checkpoint)
            files.setdefault(content_hash, []).append(checkpoint)
            recipe = replace(settings, sources=frozenset({Source(content_hash, Fraction(1))}))
        else:
            _require_unchanged(context, checkpoint, recipe)
            require_known_sources(recipe, [source.content_hash for source in recipe.sources])
        weight = None if weights is None else weights[position]
        weighted = _apply_weight(replace(recipe, **overrides), weight, options.get("weight_per_source", False))
        joined = joined.join(weighted)
        for source in weighted.sources:
            positions.setdefault(source.content_hash, set()).add(position)
            total_weights[source.content_hash] = total_weights.get(source.content_hash, Fraction()) + source.weight
    if weights is not None:  # Explicit weights add up if several inputs include the same source.
        joined = replace(joined, sources=frozenset(map(Source, total_weights, total_weights.values())))

    # Step 2: find a file for each content hash, among the plain inputs or else among the originals.
    input_hashes = set(files)
    for checkpoint in originals:
        content_hash = context.compute_hash(checkpoint)
        if content_hash not in positions:
            raise CheckpointError(f"{checkpoint.path} is not a source of any merged input. Remove it from the sources.")
        if content_hash not in input_hashes:
            files.setdefault(content_hash, []).append(checkpoint)
    for checkpoint, recipe in zip(opened, recipes, strict=True):
        if recipe is not None and (missing := {source.content_hash for source in recipe.sources} - files.keys()):
            raise CheckpointError(
                _describe_missing(missing, str(checkpoint.path)),
                hint="Pass the path of each one (--source PATH), or treat merged inputs as plain checkpoints "
                "(--no-expand).",
            )

    # Step 3: note which inputs hold each source, because take rules and reports refer to inputs.
    sources = _collect_sources(joined, files)
    for found in sources:
        found.positions = sorted(positions[str(found.content_hash)])
        found.merges = [opened[position] for position in found.positions if recipes[position] is not None]
    return sources


def find_recorded_sources(
    context: MergeContext, recipe: MergeRecipe, inputs: Iterable[Checkpoint]
) -> list[SourceCheckpoint]:
    """Find the sources of `recipe` among `inputs`. Raise `CheckpointError` for a missing or an unrelated file."""
    needed = {source.content_hash for source in recipe.sources}
    files: dict[str, list[Checkpoint]] = {}
    for checkpoint in inputs:
        content_hash = context.compute_hash(checkpoint)
        files.setdefault(content_hash, []).append(checkpoint)
        # An intermediate merge is not needed, but it was an input of the merge, so passing it is no mistake.
        inner = read_recipe(checkpoint.metadata, path=checkpoint.path)
        is_intermediate = inner is not None and all(source.content_hash in needed for source in inner.sources)
        if content_hash not in needed and not is_intermediate:
            raise CheckpointError(f"{checkpoint.path} is not a source of this merge. Remove it from the inputs.")
    if missing := needed - files.keys():
        raise CheckpointError(
            _describe_missing(missing, "the merge"),
            hint="Pass all original checkpoints as inputs, also those that were merged in an earlier step.",
        )
    return _collect_sources(recipe, files)


def _apply_weight(recipe: MergeRecipe, weight: Fraction | None, weight_per_source: bool) -> MergeRecipe:
    """Rescale the source weights in one input's recipe by the `weight` that the user gave that input, if any."""
    factor = Fraction(1) if weight is None else weight
    if recipe.method != "sum":  # A sum uses its weights as they are. In an average, they are shares of a total.
        factor /= sum(source.weight for source in recipe.sources)
        if weight is None or weight_per_source:  # A file with n sources then counts as much as n plain inputs.
            factor *= len(recipe.sources)
    return recipe.scale(factor)


def _require_unchanged(context: MergeContext, checkpoint: Checkpoint, recipe: MergeRecipe) -> None:
    """Reject a merged input that was modified after merging, because its recipe no longer describes it."""
    if context.compute_hash(checkpoint, CHECKSUM) != checkpoint.metadata.get(CHECKSUM_KEY):
        raise CheckpointError(
            f"{checkpoint.path} was modified after it was merged from {len(recipe.sources)} files, so those files "
            "cannot replace it in this merge.",
            hint="Treat it as a plain checkpoint (--no-expand).",
        )


def require_known_sources(recipe: MergeRecipe, content_hashes: Collection[str]) -> None:
    """Raise `CheckpointError` if a rule in the recipe refers to a hash that is not in `content_hashes`."""
    taken = [content_hash for take in recipe.take for content_hash in take.content_hashes if content_hash != BASE]
    if unknown := [content_hash for content_hash in taken if content_hash not in content_hashes]:
        raise CheckpointError(
            f"a rule in the recipe refers to content hash {unknown[0]}, which is not one of its sources. The recipe "
            "was probably edited. Remove the rule, or add that source."
        )


def _describe_missing(content_hashes: Collection[str], merged_name: str) -> str:
    """Name the missing sources by their hashes, because a recipe has no file names."""
    hashes = format_list([content_hash[:SHOWN_HASH_DIGITS] for content_hash in sorted(content_hashes)])
    return (
        f"these original checkpoints of {merged_name} are needed again, but were not passed: content hash {hashes}. "
        "`spikemesh inspect PATH` prints the content hash of a checkpoint."
    )


def _collect_sources(recipe: MergeRecipe, files: Mapping[str, Sequence[Checkpoint]]) -> list[SourceCheckpoint]:
    """Pair each source of a recipe with its open files, which `files` lists by content hash."""
    sources: dict[str, SourceCheckpoint] = {}
    for source in sorted(recipe.sources):
        first, *copies = files[source.content_hash]
        if source.content_hash in sources:
            raise CheckpointError(
                f"{first.path} occurs twice, directly or within a merged input, with conflicting weights "
                f"{sources[source.content_hash].weight} and {source.weight}.",
                hint="Pass a weight for every input to add these weights up, or treat merged inputs as plain "
                "checkpoints (--no-expand).",
            )
        sources[source.content_hash] = SourceCheckpoint(first, source.weight, source.content_hash, copies)
    return list(sources.values())

"""Open the files of a merge, work out the merge weight of each original checkpoint, and check the result.

An input's *position* is its place in the argument list. Duplicate inputs become a single source. A merged input is
*expanded*, which means that it is replaced by the sources in its recipe. A recipe names its sources only by
content hash, so the user has to pass them too, either as inputs or in `sources`.

Every error that can be detected without merging the tensor data is raised here.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from fractions import Fraction
from pathlib import Path

from spikemesh.checkpoint.context import JobContext
from spikemesh.checkpoint.conversion import Conversion, Converter
from spikemesh.checkpoint.hf.adapters import reject_adapter
from spikemesh.checkpoint.io.hashing import CHECKSUM, hash_sample
from spikemesh.checkpoint.io.source import Checkpoint
from spikemesh.checkpoint.plan.checks import check_plan
from spikemesh.checkpoint.plan.options import MergeOptions, ResolvedOptions, TakeRules, parse_take
from spikemesh.checkpoint.plan.resolve import (
    apply_weight,
    build_resolved_options,
    get_explicit_overrides,
    get_provisional_rules,
    get_recorded_rules,
    require_known_sources,
    require_reproducible_take,
    resolve_recipe,
    resolve_take_rules,
)
from spikemesh.checkpoint.plan.sources import (
    EngineInputs,
    PreparedMerge,
    SourceCheckpoint,
    drop_canceled,
    require_inputs_used,
    require_same_weight,
)
from spikemesh.checkpoint.plan.tensors import MAX_LISTED, Plan, plan_merge
from spikemesh.checkpoint.plan.weights import fit_weights
from spikemesh.checkpoint.recipe import CHECKSUM_KEY, TASK_ARITHMETIC, MergeRecipe, Source, read_recipe
from spikemesh.errors import CheckpointError
from spikemesh.kernels.merge.methods import METHODS, UNWEIGHTED_METHODS

Input = Path | Checkpoint
"""A path, or a state dict that is already wrapped as a checkpoint."""
SHOWN_HASH_DIGITS = 16
PASS_EXTRA = {
    "base": "Pass the base of that merge (--base).",
    "mask": "Pass the mask of that merge (--mask-from).",
}
"""How to pass the *extras*, the optional files that a merge reads besides its inputs."""


def prepare_merge(
    context: JobContext,
    inputs: Sequence[Input],
    *,
    sources: Sequence[Input],
    base: Input | None,
    mask: Input | None,
    weights: Sequence[Fraction] | None,
    options: MergeOptions,
) -> PreparedMerge:
    """Open the files of a new merge, and plan it. See `spikemesh.merge` for the arguments and errors."""
    if not inputs:
        raise ValueError("expected at least one checkpoint, got none")
    if weights is not None and len(weights) != len(inputs):
        raise ValueError(f"expected one weight per checkpoint, got {len(weights)} for {len(inputs)} checkpoints")
    opened = [_open(context, item) for item in inputs]
    originals = [_open(context, item) for item in sources]
    recipes = [None if options.no_expand else read_recipe(c.metadata, path=c.path) for c in opened]
    input_recipes = [recipe for recipe in recipes if recipe is not None]
    if originals and not input_recipes:
        raise CheckpointError(
            f"{originals[0].path} was passed as a source, but no input is replaced by its sources.",
            hint="Pass it as an input instead.",
        )
    extras = _open_extras(context, base, mask, input_recipes)
    has_base = extras["base"] is not None
    if options.method == TASK_ARITHMETIC and not has_base:
        raise ValueError(
            "task-arithmetic needs a base model. Pass one (--base), or add up the inputs (--method sum).",
        )
    new_recipe = resolve_recipe(options, input_recipes)
    if weights is not None and new_recipe.method != "sum" and any(weight < 0 for weight in weights):
        raise ValueError(
            "negative weights require a sum, but this method computes an average. Add up the inputs (--method sum).",
        )
    paths = [checkpoint.path for checkpoint in opened]
    take = [parse_take(text, paths, has_base=has_base) for text in options.take]

    if input_recipes:
        hashes = {name: context.compute_hash(extra) for name, extra in extras.items() if extra is not None}
        new_recipe = replace(new_recipe, base=hashes.get("base"), mask=hashes.get("mask"))
        found = _expand_merged_inputs(context, opened, recipes, originals, weights, new_recipe, options)
    else:
        # Check the merge once before any file is hashed, so that it fails early.
        provisional = build_resolved_options(new_recipe, [Fraction(1)] * len(opened), get_provisional_rules(take))
        plan, _ = _convert_and_plan(context.converter, opened, provisional, **extras)
        check_plan(plan, provisional)
        found = _deduplicate(context, opened, weights)

    canceled = [source for source in found if not source.weight]
    found = drop_canceled(found, has_take_rules=bool(new_recipe.take or take))
    found, rounded = _fit_source_weights(found, new_recipe.method)
    if new_recipe.integers == "first":  # This policy selects a source by its hash, before the merge has read it.
        found = [replace(s, content_hash=s.content_hash or context.compute_hash(s.checkpoint)) for s in found]
    rules = resolve_take_rules(found, new_recipe, take)
    prepared = _plan_and_check(context.converter, new_recipe, found, extras, rules, rounded=rounded)
    for rule in take:
        require_reproducible_take(rule, recipes, weights, prepared)
    require_inputs_used(prepared, opened, canceled=canceled)
    return prepared


def prepare_recorded(
    context: JobContext, recipe: MergeRecipe, inputs: Sequence[Path], *, base: Path | None, mask: Path | None
) -> PreparedMerge:
    """Plan the merge that `recipe` describes, in order to verify it. `inputs` must include all of its sources."""
    extras = _open_extras(context, base, mask, [recipe])
    for name, extra in extras.items():
        expected = getattr(recipe, name)
        if extra is not None and context.compute_hash(extra) != expected:
            expectation = f"content hash {expected}" if expected else f"no {name}"
            raise CheckpointError(
                f"the {name} differs from the one in the recipe: expected {expectation}.",
                hint=PASS_EXTRA[name] if expected else f"Pass no {name}.",
            )
    needed = {source.content_hash for source in recipe.sources}
    files: dict[str, list[Checkpoint]] = {}
    for path in inputs:
        checkpoint = _open(context, path)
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
    sources = _collect_sources(recipe, files)
    rules = get_recorded_rules(recipe, sources)
    return _plan_and_check(context.converter, recipe, sources, extras, rules, recorded=True)


def _open(context: JobContext, item: Input) -> Checkpoint:
    if isinstance(item, Checkpoint):
        return item
    reject_adapter(item)
    return context.open(item)


def _open_extras(
    context: JobContext, base: Input | None, mask: Input | None, recipes: Sequence[MergeRecipe]
) -> dict[str, Checkpoint | None]:
    """Open the base and the mask. Raise `CheckpointError` if a recipe needs one that the user did not pass."""
    extras = {}
    for name, item in (("base", base), ("mask", mask)):
        needed = next(filter(None, (getattr(recipe, name) for recipe in recipes)), None)
        if item is None and needed is not None:
            raise CheckpointError(
                f"the earlier merge used a {name} (content hash {needed[:SHOWN_HASH_DIGITS]}), which is needed again.",
                hint=PASS_EXTRA[name],
            )
        extras[name] = None if item is None else _open(context, item)
    return extras


def _deduplicate(
    context: JobContext, opened: Sequence[Checkpoint], weights: Sequence[Fraction] | None
) -> list[SourceCheckpoint]:
    """Combine identical inputs into one source.

    If the user gave weights, the weights of identical inputs add up. Otherwise identical inputs count once. To save
    time, a checkpoint is hashed in full only if a sample of its bytes matches the sample of another input.
    """
    samples = [hash_sample(checkpoint) for checkpoint in opened]
    repeated = {sample for sample, count in Counter(samples).items() if count > 1}
    sources: list[SourceCheckpoint] = []
    for position, (checkpoint, sample) in enumerate(zip(opened, samples, strict=True)):
        weight = Fraction(1) if weights is None else weights[position]
        content_hash = context.compute_hash(checkpoint) if sample in repeated else None
        matches = (i for i, other in enumerate(sources) if content_hash and other.content_hash == content_hash)
        if (index := next(matches, None)) is None:
            source = SourceCheckpoint(checkpoint=checkpoint, weight=weight, content_hash=content_hash)
            sources.append(replace(source, positions=frozenset({position})))
            continue
        existing = sources[index]
        sources[index] = replace(
            existing,
            weight=existing.weight + (weight if weights is not None else 0),
            copies=(*existing.copies, checkpoint),
            positions=existing.positions | {position},
        )
    return sources


def _expand_merged_inputs(
    context: JobContext,
    opened: Sequence[Checkpoint],
    recipes: Sequence[MergeRecipe | None],
    originals: Sequence[Checkpoint],
    weights: Sequence[Fraction] | None,
    new_recipe: MergeRecipe,
    options: MergeOptions,
) -> list[SourceCheckpoint]:
    """Replace each merged input with its sources, and return the sources of all inputs.

    Args:
        recipes: The recipe of each input, or None for a plain checkpoint.
        originals: The files in `sources`. Unlike inputs, they have no weight of their own.
    """
    # Step 1: join the recipes of all inputs. A plain input counts as a recipe with a single source.
    joined = new_recipe
    explicit = get_explicit_overrides(new_recipe, options)
    files: dict[str, list[Checkpoint]] = {}
    positions: dict[str, set[int]] = {}
    total_weights: dict[str, Fraction] = {}
    for position, (checkpoint, recipe) in enumerate(zip(opened, recipes, strict=True)):
        if recipe is None:
            content_hash = context.compute_hash(checkpoint)
            files.setdefault(content_hash, []).append(checkpoint)
            recipe = replace(new_recipe, sources=frozenset({Source(content_hash)}))
        else:
            _require_unchanged(context, checkpoint, recipe)
            require_known_sources(recipe, [source.content_hash for source in recipe.sources])
        recipe = replace(recipe, **explicit)
        weighted = apply_weight(recipe, None if weights is None else weights[position], options.weight_per_source)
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
    sources = []
    for found in _collect_sources(joined, files):
        holders = sorted(positions[str(found.content_hash)])
        merges = tuple(opened[position] for position in holders if recipes[position] is not None)
        sources.append(replace(found, merges=merges, positions=frozenset(holders)))
    return sources


def _require_unchanged(context: JobContext, checkpoint: Checkpoint, recipe: MergeRecipe) -> None:
    """Reject a merged input that was modified after merging, because its recipe no longer describes it."""
    if context.compute_hash(checkpoint, CHECKSUM) != checkpoint.metadata.get(CHECKSUM_KEY):
        raise CheckpointError(
            f"{checkpoint.path} was modified after it was merged from {len(recipe.sources)} files, so those files "
            "cannot replace it in this merge.",
            hint="Treat it as a plain checkpoint (--no-expand).",
        )


def _describe_missing(content_hashes: Collection[str], merged_name: str) -> str:
    """Name the missing sources by their hashes, because a recipe has no file names."""
    hashes = ", ".join(content_hash[:SHOWN_HASH_DIGITS] for content_hash in sorted(content_hashes)[:MAX_LISTED])
    if len(content_hashes) > MAX_LISTED:
        hashes += f" and {len(content_hashes) - MAX_LISTED} more"
    return (
        f"these original checkpoints of {merged_name} are needed again, but were not passed: content hash {hashes}. "
        "`spikemesh inspect PATH` prints the content hash of a checkpoint."
    )


def _collect_sources(recipe: MergeRecipe, files: Mapping[str, Sequence[Checkpoint]]) -> list[SourceCheckpoint]:
    """Pair each source of a recipe with its open files, which `files` lists by content hash."""
    sources: dict[str, SourceCheckpoint] = {}
    for source in sorted(recipe.sources):
        first, *copies = files[source.content_hash]
        found = SourceCheckpoint(
            checkpoint=first, weight=source.weight, content_hash=source.content_hash, copies=tuple(copies)
        )
        require_same_weight(sources.setdefault(source.content_hash, found), found)
    return list(sources.values())


def _fit_source_weights(sources: Sequence[SourceCheckpoint], method: str) -> tuple[list[SourceCheckpoint], bool]:
    """Return the sources with weights that fit the merge kernel, and whether the weights had to be rounded."""
    exact = [source.weight for source in sources]
    if METHODS[method] in UNWEIGHTED_METHODS and len(set(exact)) > 1:
        raise ValueError(f"{method} selects one value instead of averaging, so it does not accept weights")
    weights, rounded = fit_weights(exact, absolute=method == "sum")
    return [replace(source, weight=weight) for source, weight in zip(sources, weights, strict=True)], rounded


def _convert_and_plan(
    converter: Converter,
    inputs: Sequence[Checkpoint],
    options: ResolvedOptions,
    *,
    base: Checkpoint | None,
    mask: Checkpoint | None,
) -> tuple[Plan, Conversion]:
    """Convert the files and plan their merge."""
    conversion = converter([*inputs] if base is None else [*inputs, base], mask)
    converted = conversion.checkpoints
    base = None if base is None else converted[len(inputs)]
    mask = None if mask is None else converted[-1]
    plan = plan_merge(converted[: len(inputs)], options, base=base, mask=mask)
    if conversion.make_index and (index := conversion.make_index([tensor.result for tensor in plan.tensors])):
        plan = plan.add_copy(index)
    return plan, conversion


def _plan_and_check(
    converter: Converter,
    recipe: MergeRecipe,
    sources: Sequence[SourceCheckpoint],
    extras: Mapping[str, Checkpoint | None],
    rules: TakeRules,
    *,
    rounded: bool = False,
    recorded: bool = False,
) -> PreparedMerge:
    """Build the plan, and check that the merge is meaningful."""
    resolved = build_resolved_options(recipe, [source.weight for source in sources], rules, sources)
    inputs = [source.checkpoint for source in sources]
    plan, conversion = _convert_and_plan(converter, inputs, resolved, **extras)
    check_plan(plan, resolved, recorded=recorded)
    engine_inputs = EngineInputs(
        inputs=inputs, tensors=plan.tensors, allow_non_finite=resolved.allow_non_finite, **extras
    )
    return PreparedMerge(
        engine_inputs=engine_inputs,
        sources=sources,
        plan=plan,
        options=resolved,
        conversion=conversion,
        weights_rounded=rounded,
    )

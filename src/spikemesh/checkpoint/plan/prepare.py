"""Open the files of a merge, find its sources and their weights, plan its output, and check the plan.

Every error that can be detected without merging the tensor data is raised here. The result is a `PreparedMerge`, which
the engine runs.

The inputs that the user has passed are first resolved to their sources, which drops duplicates, and replaces the output
of an earlier merge by the sources in its recipe.

A merge can also read a base model, and a mask file, which marks where zeros count as values. A rule of `--take` says
that some tensors come from only one input.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from pathlib import Path

from spikemesh.checkpoint.context import MergeContext, PathLike
from spikemesh.checkpoint.conversion import Conversion
from spikemesh.checkpoint.hf.adapters import reject_adapter
from spikemesh.checkpoint.io.source import Checkpoint, TensorInfo
from spikemesh.checkpoint.io.state_dict import StateDict, open_state_dict
from spikemesh.checkpoint.plan.checks import check_plan
from spikemesh.checkpoint.plan.options import MergeOptions, resolve_settings
from spikemesh.checkpoint.plan.sources import (
    BASE_INDEX,
    MASK_INDEX,
    SHOWN_HASH_DIGITS,
    SourceCheckpoint,
    deduplicate,
    expand_merged_inputs,
    find_recorded_sources,
)
from spikemesh.checkpoint.plan.take import (
    TakeOption,
    TakeRules,
    parse_take,
    require_reproducible_take,
    resolve_take_rules,
)
from spikemesh.checkpoint.plan.tensors import Plan, plan_merge
from spikemesh.checkpoint.plan.weights import Weight, fit_weights, to_fraction
from spikemesh.checkpoint.recipe import (
    BASE,
    CHECKSUM_KEY,
    METADATA_KEY,
    TASK_ARITHMETIC,
    MergeRecipe,
    Source,
    Take,
    read_recipe,
)
from spikemesh.errors import CheckpointError, check_is_list
from spikemesh.kernels.merge.methods import METHODS, UNWEIGHTED_METHODS
from spikemesh.utils.files.hub import resolve_model_path

Input = PathLike | StateDict
PASS_EXTRA = {
    "base": "Pass the base of that merge (--base).",
    "mask": "Pass the mask of that merge (--mask-from).",
}
"""How to pass the *extras*, the optional files that a merge reads besides its inputs."""


@dataclass(frozen=True, kw_only=True)
class PreparedMerge:
    """A merge whose files are open and whose plan is checked."""

    settings: MergeRecipe
    """The method and the options. `build_recipe` completes them once all content hashes are known."""
    sources: Sequence[SourceCheckpoint]
    base: Checkpoint | None
    mask: Checkpoint | None
    take: TakeRules
    plan: Plan
    conversion: Conversion
    weights_rounded: bool = False
    """Whether the merge weights had too many digits. `sources` has the rounded weights."""

    @property
    def files(self) -> dict[int, Checkpoint]:
        """Everything that the merge reads: the sources by index, and the files at `BASE_INDEX` and `MASK_INDEX`."""
        files = {index: source.checkpoint for index, source in enumerate(self.sources)}
        extras = {BASE_INDEX: self.base, MASK_INDEX: self.mask}
        return files | {index: extra for index, extra in extras.items() if extra is not None}

    @property
    def outputs(self) -> list[TensorInfo]:
        """The output tensors, widest dtype first, so that each file offset is a multiple of the element size."""
        return sorted((t.result for t in self.plan.tensors), key=lambda t: (-t.dtype.size_bytes, t.name))

    @property
    def output_bytes(self) -> int:
        return sum(tensor.result.size_bytes for tensor in self.plan.tensors)

    @property
    def input_bytes(self) -> int:
        return sum(file.size_bytes for file in self.files.values())

    def build_recipe(self, content_hashes: Mapping[int, str]) -> MergeRecipe:
        """Return the recipe of the output, given the content hash of each of the `files`."""
        return replace(
            self.settings,
            sources=frozenset(Source(content_hashes[i], source.weight) for i, source in enumerate(self.sources)),
            base=content_hashes.get(BASE_INDEX),
            mask=content_hashes.get(MASK_INDEX),
            take=tuple(
                Take(pattern, (BASE,) if BASE_INDEX in indices else tuple(sorted(content_hashes[i] for i in indices)))
                for pattern, indices in self.take
            ),
        )

    def build_metadata(self, recipe: MergeRecipe, checksum: str) -> dict[str, str]:
        """Return the metadata of the output: the entries on which all sources agree, the recipe and the checksum."""
        first, *others = [_combine_metadata(source.holders) for source in self.sources]
        common = {key: text for key, text in first.items() if all(other.get(key) == text for other in others)}
        metadata = {"format": "pt", **common, **self.conversion.metadata}  # Model loaders require `format`.
        metadata |= {METADATA_KEY: recipe.to_metadata(), CHECKSUM_KEY: checksum}
        return {key: text for key, text in metadata.items() if text is not None}


def _combine_metadata(holders: Sequence[Checkpoint]) -> dict[str, str]:
    """Combine the metadata of the files that hold one source. An entry on which they disagree is dropped."""
    texts: dict[str, set[str]] = {}
    for checkpoint in holders:
        for key, text in checkpoint.metadata.items():
            texts.setdefault(key, set()).add(text)
    return {key: text for key, (text, *more) in texts.items() if not more}


def prepare_merge(
    context: MergeContext,
    inputs: Sequence[Input],
    sources: Sequence[Input],
    base: Input | None,
    mask: Input | None,
    given_weights: Sequence[Weight] | None,
    options: MergeOptions,
) -> PreparedMerge:
    """Open the files of a new merge, and plan it. See `spikemesh.merge` for the arguments and errors."""
    check_is_list(inputs, "inputs")
    check_is_list(sources, "sources")
    weights = _parse_weights(given_weights, len(inputs), options.get("method"))

    # Step 1: open the files. The recipes of merged inputs supply the settings that the user has left out.
    opened = [_open(context, item, f"state dict {number}") for number, item in enumerate(inputs, 1)]
    originals = [_open(context, item, f"source {number}") for number, item in enumerate(sources, 1)]
    recipes = [None if options.get("no_expand") else read_recipe(c.metadata, path=c.path) for c in opened]
    input_recipes = [recipe for recipe in recipes if recipe is not None]
    if originals and not input_recipes:
        raise CheckpointError(
            f"{originals[0].path} was passed as a source, but no input is replaced by its sources.",
            hint="Pass it as an input instead.",
        )
    extras = _open_extras(context, base, mask, input_recipes)
    has_base = extras["base"] is not None
    if options.get("method") == TASK_ARITHMETIC and not has_base:
        raise ValueError(
            "task-arithmetic needs a base model. Pass one (--base), or add up the inputs (--method sum).",
        )
    settings = resolve_settings(options, input_recipes)
    if weights is not None and settings.method != "sum" and any(weight < 0 for weight in weights):
        raise ValueError(
            "negative weights require a sum, but this method computes an average. Add up the inputs (--method sum).",
        )
    take = [parse_take(text, [c.path for c in opened], has_base=has_base) for text in options.get("take", ())]

    # Step 2: find the sources. That can mean hashing whole files, so a merge without merged inputs is first
    # planned provisionally, only to raise its errors early.
    if input_recipes:
        hashes = {name: context.compute_hash(extra) for name, extra in extras.items() if extra is not None}
        settings = replace(settings, base=hashes.get("base"), mask=hashes.get("mask"))
        found = expand_merged_inputs(context, opened, recipes, originals, weights, settings, options)
    else:
        provisional = [SourceCheckpoint(c, Fraction(1), positions=[position]) for position, c in enumerate(opened)]
        _plan_and_check(context, settings, take, provisional, extras)
        found = deduplicate(context, opened, weights)
    remaining, rounded = _settle_weights(found, settings.method, has_take_rules=bool(settings.take or take))
    if settings.integers == "first":  # This policy selects a source by its hash, before the merge has read it.
        for source in remaining:
            source.content_hash = source.content_hash or context.compute_hash(source.checkpoint)

    # Step 3: plan the output, and check that it does what the user asked for.
    prepared = _plan_and_check(context, settings, take, remaining, extras)
    for rule in take:
        require_reproducible_take(rule, recipes, weights, remaining, [output.name for output in prepared.outputs])
    _require_inputs_used(prepared, opened, canceled=[source for source in found if not source.weight])
    return replace(prepared, weights_rounded=rounded)


def prepare_recorded(
    context: MergeContext, recipe: MergeRecipe, inputs: Sequence[PathLike], base: PathLike | None, mask: PathLike | None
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
    sources = find_recorded_sources(context, recipe, (_open(context, path, "input") for path in inputs))
    return _plan_and_check(context, recipe, (), sources, extras, recorded=True)


def _parse_weights(weights: Sequence[Weight] | None, num_inputs: int, method: str | None) -> list[Fraction] | None:
    """Check that there are inputs and that each has a weight, if any has. Return the weights as exact fractions."""
    if not num_inputs:
        raise ValueError("expected at least one checkpoint, got none")
    if weights is None:
        return None
    # Only "sum" allows negative weights. A method of None can still become "sum", if an input's recipe uses "sum".
    fractions = [to_fraction(weight, signed=method in ("sum", TASK_ARITHMETIC, None)) for weight in weights]
    if len(fractions) != num_inputs:
        raise ValueError(f"expected one weight per checkpoint, got {len(fractions)} for {num_inputs} checkpoints")
    return fractions


def _open(context: MergeContext, item: Input, label: str) -> Checkpoint:
    """Open a path or a state dict. Messages call a state dict by its `label`, because it has no path."""
    if isinstance(item, Mapping):
        return open_state_dict(item, label)
    path = resolve_model_path(Path(item))
    reject_adapter(path)
    return context.open(path)


def _open_extras(
    context: MergeContext, base: Input | None, mask: Input | None, recipes: Sequence[MergeRecipe]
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
        extras[name] = None if item is None else _open(context, item, name)
    return extras


def _settle_weights(
    sources: Sequence[SourceCheckpoint], method: str, *, has_take_rules: bool
) -> tuple[list[SourceCheckpoint], bool]:
    """Return the sources that count, with weights that fit the merge kernel, and whether these had to be rounded."""
    # A weight is 0 if a sum adds a checkpoint and subtracts it again. A take rule might still need such a source.
    remaining = [source for source in sources if source.weight]
    if not remaining or (has_take_rules and len(remaining) < len(sources)):
        path = next(source.checkpoint.path for source in sources if not source.weight)
        raise CheckpointError(f"the weights of {path} add up to 0. Merge the remaining source files without it.")
    exact = [source.weight for source in remaining]
    if METHODS[method] in UNWEIGHTED_METHODS and len(set(exact)) > 1:
        raise ValueError(f"{method} selects one value instead of averaging, so it does not accept weights")
    weights, rounded = fit_weights(exact, absolute=method == "sum")
    return [replace(source, weight=weight) for source, weight in zip(remaining, weights, strict=True)], rounded


def _plan_and_check(
    context: MergeContext,
    settings: MergeRecipe,
    take: Sequence[TakeOption],
    sources: Sequence[SourceCheckpoint],
    extras: Mapping[str, Checkpoint | None],
    *,
    recorded: bool = False,
) -> PreparedMerge:
    """Convert the files, plan their merge, and check that it is meaningful. See `check_plan` for `recorded`."""
    base = extras["base"]
    mask = extras["mask"]
    rules = resolve_take_rules(settings, take, sources)
    models = [source.checkpoint for source in sources]
    conversion = context.converter(models if base is None else [*models, base], mask)
    converted = conversion.checkpoints  # These are the sources, then the base, and then the mask.
    plan = plan_merge(
        [replace(source, checkpoint=converted[index]) for index, source in enumerate(sources)],
        settings,
        rules,
        base=None if base is None else converted[len(sources)],
        mask=None if mask is None else converted[-1],
    )
    if conversion.make_index and (index := conversion.make_index([tensor.result for tensor in plan.tensors])):
        plan = plan.add_copy(index)
    check_plan(plan, settings, recorded=recorded)
    return PreparedMerge(
        settings=settings, sources=sources, base=base, mask=mask, take=rules, plan=plan, conversion=conversion
    )


def _require_inputs_used(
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

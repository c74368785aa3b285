"""Remove LoRA adapters from a merged model, bit for bit.

Subtracting an adapter would not be exact, because the merge rounded its result. Instead, the adapters that are not
being removed are merged into the base model again. The merged model's *recipe*, stored in its metadata, identifies the
base and the adapters by hash.

The base is either read from its original file or restored with the *residual file*. The residual file is written by
`merge_adapters(keep_residual=True)`, and holds the adapters and the rounding errors of the merge.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from spikemesh.checkpoint.io.destination import check_destination, require_inputs_kept
from spikemesh.checkpoint.io.source import Checkpoint, TensorInfo
from spikemesh.checkpoint.job import JobContext, OutputSpec, PathLike
from spikemesh.checkpoint.lora.adapter import WEIGHT_NAMES
from spikemesh.checkpoint.lora.engine import CheckpointBase
from spikemesh.checkpoint.lora.inputs import AdapterSet, find_adapters, find_base, load_adapter
from spikemesh.checkpoint.lora.merge import AdapterReport, OutputPlan, build_report, choose_aux_files
from spikemesh.checkpoint.lora.plan import plan_adapters
from spikemesh.checkpoint.lora.recipe import AdapterRecipe, build_metadata, read_adapter_recipe
from spikemesh.checkpoint.lora.residual import (
    Residual,
    RestoredBase,
    find_residual,
    open_residual,
    require_base_recoverable,
)
from spikemesh.checkpoint.recipe import CHECKSUM_KEY
from spikemesh.errors import CheckpointError, InvalidData, check_is_list
from spikemesh.kernels import ALL_DTYPES
from spikemesh.progress import SILENT, Progress


def unmerge(
    merged: PathLike,
    removed: Sequence[PathLike],
    *,
    out: PathLike,
    base: PathLike | None = None,
    residual: PathLike | None = None,
    shard_bytes: int | None = None,
    force: bool = False,
    progress: Progress = SILENT,
    num_threads: int | None = None,
) -> AdapterReport:
    """Remove adapters from a merged model.

    The output is bit-identical to a merge of the remaining adapters, or to the base if none remain. The remaining
    adapters keep the merge weights that they had. For example, after removing one of two adapters that were merged with
    the method "mean", the other still has weight 1/2. If unmerging fails, `out` is left unchanged.

    With a residual file (see `keep_residual` in `merge_adapters`), the files of the base and of the remaining adapters
    are not needed. Without a residual file, they are read from the paths where spikemesh last saw them on this machine.

    Args:
        merged: The output of `merge_adapters`.
        removed: Folders of the adapters to remove.
        base: The path of the base model, if it has moved.
        residual: The residual file of the merge. If neither `residual` nor `base` is given, the residual file next to
            `merged` is used, if there is one.

    Raises:
        CheckpointError: If `merged` does not contain these adapters, or if a required file cannot be found.
        InvalidData: If a file has changed since the merge.
    """
    check_is_list(removed, "adapters")
    spec = OutputSpec(out=Path(out), shard_bytes=shard_bytes, force=force)
    check_destination(spec.out, force=force, shard_bytes=shard_bytes)
    with JobContext(progress, num_threads) as context:
        checkpoint = context.open(Path(merged))
        recipe = read_adapter_recipe(checkpoint.metadata, path=checkpoint.path)
        if recipe is None:
            raise CheckpointError(
                f"{merged} has no record of merged adapters. Only a model that spikemesh has merged adapters into can "
                "be unmerged."
            )
        remaining = recipe.without(_find_keys(context, checkpoint.path, recipe, [Path(path) for path in removed]))
        if remaining.sources:
            require_base_recoverable(checkpoint, spec.out, context.file_index)
        if residual is not None:
            residual_file: Residual | None = open_residual(Path(residual), context)
        else:
            residual_file = find_residual(checkpoint, context) if base is None else None
        if residual_file is not None:
            output_plan = _plan_from_residual(checkpoint, recipe, remaining, residual_file, spec)
        else:
            output_plan = _plan_from_sources(context, remaining, None if base is None else Path(base), spec)
        residual_path = None if residual_file is None else residual_file.checkpoint.path
        new_recipe = remaining if remaining.sources else None
        writer, engine = output_plan.run(context, new_recipe, None)
        try:
            output_plan.adapter_set.require_unchanged()
            if engine.base_hash.hexdigest() != recipe.base:
                raise InvalidData(
                    f"cannot restore the base of {merged} (content hash {recipe.base}): {merged} or "
                    f"{residual_path or output_plan.base.path} has changed since the merge. Restore the originals."
                )
            config, changes = output_plan.update_config(engine)
            writer.finish(build_metadata(output_plan.base_metadata, new_recipe, engine.checksum.hexdigest()), config)
        finally:
            writer.discard()
        report = build_report(context, output_plan, engine, new_recipe)
        paths = {digest: _find_folder(context, digest) or path for digest, path in report.adapters.items()}
        return replace(report, adapters=paths, config_changes=changes, residual=residual_path)


def _find_folder(context: JobContext, content_hash: str) -> Path | None:
    """Return the last known folder of an adapter."""
    path = context.file_index.find(content_hash)
    return path.parent if path is not None and path.name in WEIGHT_NAMES else path


def _find_keys(context: JobContext, merged: Path, recipe: AdapterRecipe, paths: Sequence[Path]) -> set[tuple[str, str]]:
    """Return the hashes of the adapters at `paths`. Raise `CheckpointError` if an adapter is not in the recipe."""
    keys = set()
    for path in paths:
        _, source = load_adapter(context, path)
        if source.key not in {other.key for other in recipe.sources}:
            if any(source.content_hash == other.content_hash for other in recipe.sources):
                raise CheckpointError(f"{path} was merged with a different adapter_config.json. Restore the original.")
            raise CheckpointError(
                f"{path} is not among the {len(recipe.sources)} adapters merged into {merged}. List them with "
                f"`spikemesh inspect {merged}`."
            )
        keys.add(source.key)
    if not keys:
        raise ValueError("expected at least one adapter to remove, got none")
    return keys


def _plan_from_sources(
    context: JobContext, remaining: AdapterRecipe, base_path: Path | None, spec: OutputSpec
) -> OutputPlan:
    """Plan a merge of the remaining adapters from their original files."""
    base = find_base(context, remaining, base_path)
    require_inputs_kept(spec.out, [base])
    adapter_set = find_adapters(context, remaining.sources)
    dtype = remaining.dtype if remaining.sources else "keep"
    return OutputPlan(
        base=CheckpointBase(base),
        base_metadata=base.metadata,
        name_template=base,
        aux_files=choose_aux_files(base, (), spec.out),
        adapter_set=adapter_set,
        tensors=plan_adapters(list(base.tensors.values()), adapter_set.adapters, dtype),
        spec=spec,
    )


def _plan_from_residual(
    merged: Checkpoint, recipe: AdapterRecipe, remaining: AdapterRecipe, residual: Residual, spec: OutputSpec
) -> OutputPlan:
    """Plan a merge of the remaining adapters without their original files.

    The adapters are read from the residual file. The base is restored from `merged` and the residual file.
    """
    if residual.header.checksum != merged.metadata.get(CHECKSUM_KEY):
        raise CheckpointError(
            f"{residual.checkpoint.path} belongs to a different merge than {merged.path}. Pass the residual file that "
            "was written with that model, or omit --residual to use the base and the remaining adapters instead."
        )
    sources = sorted(recipe.sources)
    if [adapter.config_hash for adapter in residual.adapters] != [source.config_hash for source in sources]:
        raise InvalidData(f"the adapters in {residual.checkpoint.path} do not match the merge recipe.")
    base_tensors = [
        TensorInfo(name=name, shape=t.shape, dtype=ALL_DTYPES.get(residual.header.types.get(name, ""), t.dtype))
        for name, t in merged.tensors.items()
        if name not in residual.header.new
    ]
    all_adapters = AdapterSet(sources=sources, adapters=residual.adapters)
    original_plan = plan_adapters(base_tensors, residual.adapters, recipe.dtype)
    indices = [index for index, source in enumerate(sources) if source in remaining.sources]
    adapter_set = AdapterSet(sources=[sources[i] for i in indices], adapters=[residual.adapters[i] for i in indices])
    tensors = plan_adapters(base_tensors, adapter_set.adapters, remaining.dtype if remaining.sources else "keep")
    return OutputPlan(
        base=RestoredBase(merged, residual, all_adapters.weighted, original_plan),
        base_metadata=residual.header.base,
        name_template=merged,
        aux_files=choose_aux_files(merged, (), spec.out),
        adapter_set=adapter_set,
        tensors=tensors,
        spec=spec,
        removed=[name for name in residual.header.new if name not in {tensor.name for tensor in tensors}],
    )

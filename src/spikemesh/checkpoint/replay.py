"""Repeat a merge from its recipe.

A *recipe* is the description of a merge that is stored in the output's metadata. It identifies each file by the hash of
its tensors (its *content hash*). The *file index* is a local cache that maps content hashes to the paths where this
machine last read the files.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from spikemesh.checkpoint.file_index import FileIndex, FileKey, locate_files
from spikemesh.checkpoint.full.conversion import Converter, refuse_compact_files
from spikemesh.checkpoint.full.inputs import InputResolver
from spikemesh.checkpoint.full.merge import FullMergeJob
from spikemesh.checkpoint.full.report import MergeReport
from spikemesh.checkpoint.io.destination import check_destination
from spikemesh.checkpoint.io.loader import open_checkpoint
from spikemesh.checkpoint.job import Job, JobContext, OutputSpec, PathLike
from spikemesh.checkpoint.lora.adapter import WEIGHT_NAMES, is_adapter, open_adapter
from spikemesh.checkpoint.lora.inputs import find_adapters, find_base
from spikemesh.checkpoint.lora.merge import AdapterMergeJob, AdapterReport
from spikemesh.checkpoint.lora.recipe import StackRecipe
from spikemesh.checkpoint.lora.stack import StackJob, StackReport
from spikemesh.checkpoint.recipe import MergeRecipe
from spikemesh.checkpoint.recipe_file import AnyRecipe, read_any_recipe
from spikemesh.errors import CheckpointError, check_is_list
from spikemesh.files.hub import shorten_cache_paths
from spikemesh.progress import SILENT, Progress

AnyReport = MergeReport | AdapterReport | StackReport


def replay(
    recipe: AnyRecipe,
    inputs: Sequence[PathLike] = (),
    *,
    out: PathLike,
    search_dirs: Sequence[PathLike] = (),
    aux_from: PathLike | None = None,
    shard_bytes: int | None = None,
    force: bool = False,
    progress: Progress = SILENT,
    num_threads: int | None = None,
    converter: Converter = refuse_compact_files,
) -> AnyReport:
    """Repeat the merge that a recipe describes.

    Each file in the recipe is looked up by content hash: first among `inputs`, then in `search_dirs`, and finally in
    the file index. A LoRA adapter must also have the same `adapter_config.json` settings as in the original merge. The
    arguments that are not listed below are those of `spikemesh.merge`.

    Args:
        recipe: A recipe from `load_recipe` or `read_recipe_file`.
        inputs: Paths of files that the recipe uses, in any order.
        search_dirs: Folders to search recursively.
        aux_from: The folder to copy the config and tokenizer from. Ignored for LoRA merges.
        shard_bytes: Maximum size of each output shard. Ignored if the output is a LoRA adapter.

    Returns:
        The same kind of report as the original merge returned.

    Raises:
        CheckpointError: If a file cannot be found, or if one of `inputs` is not part of the recipe.
    """
    check_is_list(search_dirs, "search folders")
    spec = OutputSpec(out=Path(out), aux_from=aux_from, shard_bytes=shard_bytes, force=force)
    check_destination(spec.out, force=force, shard_bytes=shard_bytes)
    with JobContext(progress, num_threads, converter=converter) as context:
        source_keys = sorted(source.key for source in recipe.sources)
        keys = {*source_keys, *((digest,) for digest in (recipe.base, recipe.mask) if digest)}
        compute_key = partial(_compute_key, context)
        paths = locate_files([*map(Path, inputs)], [*map(Path, search_dirs)], keys, compute_key, context.file_index)
        base, mask = (paths.get((digest,)) if digest else None for digest in (recipe.base, recipe.mask))
        sources = [paths[key] for key in source_keys if key in paths]
        return open_recorded_job(context, recipe, sources, base, mask).write(spec)


def open_recorded_job(
    context: JobContext, recipe: AnyRecipe, inputs: Sequence[Path], base: Path | None, mask: Path | None
) -> Job[AnyReport]:
    """Open and check the files of a recipe. Files that are not passed in are looked up in the file index."""
    if isinstance(recipe, MergeRecipe):
        prepared = InputResolver(context).resolve_recorded(recipe, inputs, base=base, mask=mask)
        return FullMergeJob(context, prepared, recipe)
    if isinstance(recipe, StackRecipe):
        return StackJob(context, find_adapters(context, recipe.sources, inputs))
    base_model = find_base(context, recipe, base)
    adapter_set = find_adapters(context, recipe.sources, inputs)
    return AdapterMergeJob(context, base_model, adapter_set, recipe.dtype, base_hash=recipe.base)


def _compute_key(context: JobContext, path: Path) -> FileKey:
    """Hash the checkpoint or adapter at `path` without leaving it open."""
    with ExitStack() as stack:
        if is_adapter(path):
            adapter = open_adapter(path, stack)
            return context.compute_hash(adapter.checkpoint), adapter.config_hash
        return (context.compute_hash(stack.enter_context(closing(open_checkpoint(path)))),)


def load_recipe(merged: PathLike) -> AnyRecipe:
    """Read the recipe that is stored in a merged checkpoint. Raise `CheckpointError` if it has none."""
    with closing(open_checkpoint(Path(merged))) as checkpoint:
        recipe = read_any_recipe(checkpoint.metadata, path=checkpoint.path)
    if recipe is None:
        raise CheckpointError(f"{merged} has no merge recipe in its metadata. Pass a file that spikemesh has merged.")
    return recipe


def find_source_names(recipe: AnyRecipe) -> dict[str, str]:
    """Map each content hash in a recipe to a readable name, if the file index has a path for it."""
    file_index = FileIndex()
    hashes = [*(source.content_hash for source in recipe.sources), recipe.base, recipe.mask]
    return {digest: _get_display_name(path) for digest in hashes if digest and (path := file_index.find(digest))}


def _get_display_name(path: Path) -> str:
    """Return a readable name for a checkpoint.

    An adapter is named after its folder, because all adapters use the same file name. A model in the Hugging Face cache
    is named after its repository, because the name of its folder is only a commit hash.
    """
    path = path.parent if path.name in WEIGHT_NAMES else path
    short_name = shorten_cache_paths(str(path))
    return path.name if short_name == str(path) else short_name

"""Repeat a merge from its recipe.

The recipe names each file by its content hash, and `file_index` finds its path on this machine.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from functools import partial
from pathlib import Path

from spikemesh.checkpoint.context import JobContext, PathLike
from spikemesh.checkpoint.conversion import Converter, refuse_compact_files
from spikemesh.checkpoint.file_index import locate_files
from spikemesh.checkpoint.io.destination import check_destination
from spikemesh.checkpoint.io.loader import open_checkpoint
from spikemesh.checkpoint.job import MergeJob, OutputSpec
from spikemesh.checkpoint.plan.inputs import InputResolver
from spikemesh.checkpoint.recipe import MergeRecipe, read_recipe
from spikemesh.checkpoint.report import MergeReport
from spikemesh.errors import CheckpointError, check_is_list
from spikemesh.utils.progress import SILENT, Progress


def replay(
    recipe: MergeRecipe,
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
) -> MergeReport:
    """Repeat the merge that a recipe describes.

    Each file in the recipe is looked up by content hash: first among `inputs`, then in `search_dirs`, and finally in
    the file index. The arguments that are not listed below are those of `spikemesh.merge`.

    Args:
        recipe: A recipe from `load_recipe`.
        inputs: Paths of files that the recipe uses, in any order.
        search_dirs: Folders to search recursively.

    Raises:
        CheckpointError: If a file cannot be found, or if one of `inputs` is not part of the recipe.
    """
    check_is_list(search_dirs, "search folders")
    spec = OutputSpec(out=Path(out), aux_from=aux_from, shard_bytes=shard_bytes, force=force)
    check_destination(spec.out, force=force, shard_bytes=shard_bytes)
    with JobContext(progress, num_threads, converter=converter) as context:
        source_hashes = sorted(source.content_hash for source in recipe.sources)
        needed = {digest for digest in (*source_hashes, recipe.base, recipe.mask) if digest is not None}
        hash_file = partial(_hash_file, context)
        paths = locate_files([*map(Path, inputs)], [*map(Path, search_dirs)], needed, hash_file, context.file_index)
        sources = [paths[digest] for digest in source_hashes if digest in paths]
        base = None if recipe.base is None else paths.get(recipe.base)
        mask = None if recipe.mask is None else paths.get(recipe.mask)
        prepared = InputResolver(context).resolve_recorded(recipe, sources, base=base, mask=mask)
        return MergeJob(context, prepared, recipe).write(spec)


def _hash_file(context: JobContext, path: Path) -> str:
    """Hash the checkpoint at `path` without leaving it open."""
    with closing(open_checkpoint(path)) as checkpoint:
        return context.compute_hash(checkpoint)


def load_recipe(merged: PathLike) -> MergeRecipe:
    """Read the recipe that is stored in a merged checkpoint. Raise `CheckpointError` if it has none."""
    with closing(open_checkpoint(Path(merged))) as checkpoint:
        recipe = read_recipe(checkpoint.metadata, path=checkpoint.path)
    if recipe is None:
        raise CheckpointError(f"{merged} has no merge recipe in its metadata. Pass a file that spikemesh has merged.")
    return recipe

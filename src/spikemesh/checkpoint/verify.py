"""Is a merged file what its inputs give? Everything is computed again, and every bit compared."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from spikemesh.checkpoint.comparison import Comparison, VerifyReport, metadata_differences, table_differences
from spikemesh.checkpoint.file_index import KnownFiles
from spikemesh.checkpoint.full.engine import Engine
from spikemesh.checkpoint.full.inputs import Gathering
from spikemesh.checkpoint.full.merge import carried_metadata, result_metadata
from spikemesh.checkpoint.full.sources import check_contents, require_content
from spikemesh.checkpoint.lora.adapter import is_adapter
from spikemesh.checkpoint.lora.verify import verify_adapters, verify_stack
from spikemesh.checkpoint.recipe import ADAPTERS_KEY, read_recipe
from spikemesh.errors import CheckpointError, check_is_list
from spikemesh.progress import SILENT, Progress


def verify(
    merged: str | Path,
    inputs: Sequence[str | Path],
    *,
    base: str | Path | None = None,
    mask_from: str | Path | None = None,
    progress: Progress = SILENT,
    num_threads: int | None = None,
) -> VerifyReport:
    """Merge `inputs` again, as `merged` says that it was made, and compare. Inputs that are left out are looked for
    where this machine saw them last.

    `CheckpointError` if `merged` records no merge, or other files than these.

    >>> import spikemesh
    >>> spikemesh.verify("merged.safetensors", ["ours.safetensors", "theirs.safetensors"]).differences
    ()
    """
    check_is_list(inputs, "inputs")
    with ExitStack() as stack:
        known = KnownFiles()
        gathering = Gathering(stack, known, progress)
        if is_adapter(Path(merged)):
            if base is not None or mask_from is not None:
                raise CheckpointError(f"{merged} is an adapter, which has neither base nor mask. Leave them out.")
            return verify_stack(Path(merged), inputs, progress=progress)
        opened = gathering.open(Path(merged))
        recipe = read_recipe(opened.metadata, path=opened.path)
        if ADAPTERS_KEY in opened.metadata:
            return verify_adapters(opened, inputs, base=base, progress=progress, num_threads=num_threads)
        if recipe is None:
            raise CheckpointError(
                f"{merged} does not say that it was merged from anything, so there is nothing to compare."
            )
        gathered = gathering.from_recipe(
            recipe,
            [Path(path) for path in inputs],
            base=None if base is None else Path(base),
            mask=None if mask_from is None else Path(mask_from),
        )
        differences = table_differences(opened, [tensor.result for tensor in gathered.ingredients.tensors])
        comparison = Comparison(opened)
        if not differences:
            engine = Engine(gathered.ingredients, comparison, progress)
            progress.begin("verifying", gathered.ingredients.input_bytes)
            engine.run(num_threads)
            check_contents(gathered, [collected.hexdigest() for collected in engine.input_hashes], known)
            for extra, collected, content in (
                (gathered.ingredients.base, engine.base_hash, recipe.base),
                (gathered.ingredients.mask, engine.mask_hash, recipe.mask),
            ):
                if extra is not None and collected is not None:
                    require_content(extra, content, collected.hexdigest(), known)
            checksum = engine.checksum.hexdigest()
            expected = result_metadata(carried_metadata(gathered.leaves), recipe, checksum)
            differences = [*comparison.first.values(), *metadata_differences(opened, expected)]
        return VerifyReport(
            recipe=recipe,
            num_tensors=len(opened.tensors),
            num_bytes=opened.size_bytes,
            differences=tuple(sorted(differences, key=lambda difference: difference.tensor)),
        )

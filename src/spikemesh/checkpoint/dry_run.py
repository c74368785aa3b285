"""Dry runs: report what a merge would do, in about the time that it takes to read the headers of its inputs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Unpack

from spikemesh.checkpoint.full.conversion import Converter, refuse_compact_files
from spikemesh.checkpoint.full.merge import Input, open_full_job
from spikemesh.checkpoint.full.options import MergeKwargs, MergeOptions
from spikemesh.checkpoint.full.weights import Weight
from spikemesh.checkpoint.job import JobContext, OutputSpec, PathLike, Preview
from spikemesh.checkpoint.lora.adapter import is_adapter
from spikemesh.checkpoint.lora.merge import open_adapter_job
from spikemesh.checkpoint.lora.stack import open_stack_job
from spikemesh.errors import check_is_list


def preview(
    inputs: Sequence[Input],
    *,
    out: PathLike = "merged",
    base: Input | None = None,
    mask_from: Input | None = None,
    weights: Sequence[Weight] | None = None,
    aux_from: PathLike | None = None,
    converter: Converter = refuse_compact_files,
    **options: Unpack[MergeKwargs],
) -> Preview:
    """Describe what a merge with the same arguments would do. Nothing is written.

    The arguments are those of `spikemesh.merge`. `out` is used only to tell whether the output would be a single file
    or a folder.

    If all inputs are LoRA adapters, this function previews a LoRA merge instead. With `base`, it previews
    `merge_adapters`, which adds the adapters to the base model. Without `base`, it previews `stack_adapters`, which
    combines the adapters into one adapter.

    A dry run raises the same errors as the merge, except those that depend on tensor values. For example, it cannot
    detect NaN.
    """
    check_is_list(inputs, "inputs")
    spec = OutputSpec(out=Path(out), aux_from=aux_from)
    paths = [Path(item) for item in inputs if not isinstance(item, Mapping)]
    with JobContext(dry_run=True, converter=converter) as context:
        if not paths or len(paths) < len(inputs) or not all(map(is_adapter, paths)):
            job = open_full_job(context, inputs, base, mask_from, weights, MergeOptions(**options), aux_from)
            return job.preview(spec)
        method, dtype = options.pop("method", None) or "sum", options.pop("dtype", None) or "keep"
        if isinstance(base, Mapping) or mask_from or aux_from or any(options.values()):
            raise ValueError("LoRA adapters support only `base` (as a path), `weights`, `method` and `dtype`")
        if base is None:
            return open_stack_job(context, paths, weights, method).preview(spec)
        return open_adapter_job(context, paths, Path(base), weights, method, dtype).preview(spec)

"""Merge checkpoints, or preview a merge.

Every output stores its recipe in its metadata. When an output is an input to another merge, the new merge uses that
output's sources in its place. Order, repetition and grouping therefore do not matter. For example, merge(merge(a, b),
c) and merge(c, b, a, a) give the same bytes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Unpack

from spikemesh.checkpoint.context import JobContext, PathLike
from spikemesh.checkpoint.conversion import Converter, refuse_compact_files
from spikemesh.checkpoint.io.destination import check_destination
from spikemesh.checkpoint.io.source import Checkpoint
from spikemesh.checkpoint.io.state_dict import StateDict, is_torch_tensor, open_state_dict
from spikemesh.checkpoint.job import MergeJob
from spikemesh.checkpoint.plan.config_checks import check_settings
from spikemesh.checkpoint.plan.inputs import prepare_merge
from spikemesh.checkpoint.plan.options import MergeKwargs, MergeOptions
from spikemesh.checkpoint.plan.weights import Weight, to_fraction
from spikemesh.checkpoint.recipe import TASK_ARITHMETIC
from spikemesh.checkpoint.report import MergeReport, Preview
from spikemesh.errors import check_is_list
from spikemesh.utils.progress import SILENT, Progress

Input = PathLike | StateDict


def merge(
    inputs: Sequence[Input],
    *,
    out: PathLike | None,
    sources: Sequence[Input] = (),
    base: Input | None = None,
    mask_from: Input | None = None,
    weights: Sequence[Weight] | None = None,
    aux_from: PathLike | None = None,
    shard_bytes: int | None = None,
    force: bool = False,
    progress: Progress = SILENT,
    num_threads: int | None = None,
    converter: Converter = refuse_compact_files,
    **options: Unpack[MergeKwargs],
) -> MergeReport:
    """Merge checkpoints exactly, rounding each value only once, to the output dtype.

    The default method, "active-mean", averages each element over the inputs in which it is active. Without a base, an
    element is active if it is nonzero. With a base, an element is active if it differs from the base.

    An input that was itself produced by `merge` is replaced by its sources, which are the original checkpoints that it
    was merged from. Its weight is split among them. Each source must be passed too, in `sources` or in `inputs`. If
    the merge fails, `out` is left unchanged.

    Args:
        inputs: Checkpoint paths, or state dicts of NumPy arrays or torch tensors.
        out: The output path. It is a file if it ends in .safetensors, and a folder otherwise. If None, nothing is
            written and the report holds the tensors: torch tensors if any input has them, or else NumPy arrays.
        sources: The original checkpoints that the merged inputs were made from, in any order. They take no `weights`.
        base: The model that the inputs were fine-tuned from. If given, the inputs' differences from the base are
            merged and added to the base.
        mask_from: A checkpoint with a mask for each tensor. Where a mask is nonzero, the element counts as active in
            every input.
        weights: One merge weight per input. Only their ratio matters, except with the method "sum", which uses them as
            given and allows negative weights. If `weights` is given, the weights of duplicate inputs add up. If it is
            None, duplicate inputs count once.
        aux_from: The folder to copy the config, tokenizer and other auxiliary files from. By default, they come from
            one input that has all tensors of the output. Required if there is no such input, or if the configs disagree
            on a setting such as `rope_theta`.
        shard_bytes: Maximum size of each output shard.
        force: Overwrite `out` if it exists. A source, the base or the mask is never overwritten.
        converter: Converts compact spikemesh model files. `spikemesh.merge` sets it, so leave it out.
        **options: The fields of `MergeOptions`, such as `method="mean"` or `strip_prefix=["module."]`.

    Raises:
        CheckpointError: If the inputs differ in their tensor names, shapes, vocabularies or labels, if one is an
            adapter, or if a source of a merged input is missing.
        InvalidData: If a file is corrupt or malicious, or has a NaN or infinity that the other inputs do not share.
        StoreFull: If there is not enough disk space.
        ValueError: If an argument is invalid.

    Example:
        >>> import numpy, spikemesh
        >>> from safetensors.numpy import save_file
        >>> save_file({"w": numpy.array([1, 0, 2], "f4")}, "ours.safetensors")
        >>> save_file({"w": numpy.array([3, 5, 0], "f4")}, "theirs.safetensors")
        >>> spikemesh.merge(["ours.safetensors", "theirs.safetensors"], out=None).tensors["w"].tolist()
        [2.0, 5.0, 2.0]
        >>> spikemesh.merge(["ours.safetensors", "theirs.safetensors"], out="merged.safetensors").num_tensors
        1
    """
    merge_options = MergeOptions(**options)
    if out is not None:
        check_destination(Path(out), force=force, shard_bytes=shard_bytes)
    with JobContext(progress, num_threads, converter=converter) as context:
        job = _open_job(context, inputs, sources, base, mask_from, weights, merge_options, aux_from)
        if out is None:
            return job.write_to_memory(as_torch=any(map(_has_torch_tensors, [*inputs, *sources, base, mask_from])))
        return job.write(Path(out), aux_from=aux_from, shard_bytes=shard_bytes, force=force)


def preview(
    inputs: Sequence[Input],
    *,
    out: PathLike = "merged",
    sources: Sequence[Input] = (),
    base: Input | None = None,
    mask_from: Input | None = None,
    weights: Sequence[Weight] | None = None,
    aux_from: PathLike | None = None,
    progress: Progress = SILENT,
    converter: Converter = refuse_compact_files,
    **options: Unpack[MergeKwargs],
) -> Preview:
    """Describe what a merge with the same arguments would do, without merging or writing anything.

    The arguments are those of `spikemesh.merge`. `out` is used only to tell whether the output would be a single file
    or a folder.

    A dry run raises the same errors as the merge, except those that depend on tensor values. For example, it cannot
    detect NaN. It reads whole files only to identify them, if an input is a merged file or resembles another input.
    """
    with JobContext(progress, converter=converter) as context:
        job = _open_job(context, inputs, sources, base, mask_from, weights, MergeOptions(**options), aux_from)
        return job.preview(Path(out), aux_from=aux_from)


def _open_job(
    context: JobContext,
    inputs: Sequence[Input],
    sources: Sequence[Input],
    base: Input | None,
    mask_from: Input | None,
    weights: Sequence[Weight] | None,
    options: MergeOptions,
    aux_from: PathLike | None,
) -> MergeJob:
    """Open and check the inputs of a new merge."""
    check_is_list(inputs, "inputs")
    check_is_list(sources, "sources")
    # Only "sum" allows negative weights. A method of None can still become "sum", if an input's recipe uses "sum".
    signed = options.method in ("sum", TASK_ARITHMETIC, None)
    prepared = prepare_merge(
        context,
        [_to_input(item, f"state dict {number}") for number, item in enumerate(inputs, 1)],
        sources=[_to_input(item, f"source {number}") for number, item in enumerate(sources, 1)],
        base=None if base is None else _to_input(base, "base"),
        mask=None if mask_from is None else _to_input(mask_from, "mask"),
        weights=None if weights is None else [to_fraction(weight, signed=signed) for weight in weights],
        options=options,
    )
    if aux_from is None:
        check_settings(prepared.plan)
    return MergeJob(context, prepared)


def _to_input(value: Input, name: str) -> Path | Checkpoint:
    return open_state_dict(value, name) if isinstance(value, Mapping) else Path(value)


def _has_torch_tensors(value: Input | None) -> bool:
    return isinstance(value, Mapping) and any(map(is_torch_tensor, value.values()))

"""Merge checkpoints, or preview a merge.

A merge has two phases. `prepare_merge` opens the files, decides how to produce each output tensor, and refuses a
meaningless merge. `Engine` then streams the data into a file or into memory. `preview` stops after the first phase.

Every output stores a recipe in its metadata. When an output is an input to another merge, the new merge uses that
output's sources in its place. Order, repetition and grouping therefore do not matter. For example, merge(merge(a, b),
c) and merge(c, b, a, a) give the same bytes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Unpack

import numpy as np

from spikemesh.checkpoint.context import MergeContext, PathLike
from spikemesh.checkpoint.conversion import Converter, refuse_compact_files
from spikemesh.checkpoint.engine import Engine
from spikemesh.checkpoint.hf import chat, model_config
from spikemesh.checkpoint.io.destination import check_destination, require_inputs_kept
from spikemesh.checkpoint.io.filenames import choose_output_stem
from spikemesh.checkpoint.io.loader import find_checkpoint
from spikemesh.checkpoint.io.state_dict import is_torch_tensor, make_array, require_numpy_dtypes
from spikemesh.checkpoint.io.tiles import Bytes
from spikemesh.checkpoint.io.writer import CheckpointWriter
from spikemesh.checkpoint.plan.auxiliary import choose_aux_folder, describe_omitted_config, list_related_folders
from spikemesh.checkpoint.plan.config_checks import check_settings
from spikemesh.checkpoint.plan.options import MergeOptions, check_options
from spikemesh.checkpoint.plan.prepare import Input, PreparedMerge, prepare_merge
from spikemesh.checkpoint.plan.weights import Weight
from spikemesh.checkpoint.report import MergeReport, Preview, build_preview, build_report
from spikemesh.errors import check_is_list
from spikemesh.utils.files.capacity import check_space, require_memory
from spikemesh.utils.files.hub_models import is_hub_model
from spikemesh.utils.progress import SILENT, Progress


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
    **options: Unpack[MergeOptions],
) -> MergeReport:
    """Merge checkpoints exactly, rounding each value only once, to the output dtype.

    The default method, "active-mean", averages each element over the inputs in which it is active. Without a base, an
    element is active if it is nonzero. With a base, an element is active if it differs from the base.

    An input that was itself produced by `merge` is replaced by its sources, which are the original checkpoints that it
    was merged from. Its weight is split among them. Each source must be passed too, in `sources` or in `inputs`. If
    the merge fails, `out` is left unchanged.

    Args:
        inputs: Checkpoint paths, `hf:OWNER/NAME`, or state dicts of NumPy arrays or torch tensors.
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
            one input that has all tensors of the output. Required if there is no such input, or if the chat templates
            differ, or if the configs differ in a setting that is not known to be harmless.
        shard_bytes: Maximum size of each output shard.
        force: Overwrite `out` if it exists. A source, the base or the mask is never overwritten.
        converter: Converts compact spikemesh model files. `spikemesh.merge` sets it, so leave it out.
        **options: The `MergeOptions`, such as `method="mean"` or `strip_prefix=["module."]`.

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
    check_options(options)
    check_is_list(inputs, "inputs")
    for item in (*inputs, base, mask_from):  # A missing input is reported before any problem of the output.
        if item is not None and not isinstance(item, Mapping) and not is_hub_model(item):
            find_checkpoint(Path(item))
    if out is not None:
        check_destination(Path(out), force=force, shard_bytes=shard_bytes)
    with MergeContext(progress, num_threads, converter) as context:
        prepared = prepare_merge(context, inputs, sources, base, mask_from, weights, options)
        if aux_from is None:
            check_settings(prepared.plan)
        if out is not None:
            return _merge_to_disk(context, prepared, Path(out), aux_from, shard_bytes, force)
        state_dicts = [item for item in (*inputs, *sources, base, mask_from) if isinstance(item, Mapping)]
        as_torch = any(is_torch_tensor(value) for state_dict in state_dicts for value in state_dict.values())
        return _merge_in_memory(context, prepared, as_torch)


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
    **options: Unpack[MergeOptions],
) -> Preview:
    """Describe what a merge with the same arguments would do, without merging or writing anything.

    The arguments are those of `spikemesh.merge`. `out` is used only to tell whether the output would be a single file
    or a folder.

    A dry run raises the same errors as the merge, except those that depend on tensor values. For example, it cannot
    detect NaN. It reads whole files only to identify them, if an input is a merged file or resembles another input.
    """
    check_options(options)
    with MergeContext(progress, None, converter) as context:
        prepared = prepare_merge(context, inputs, sources, base, mask_from, weights, options)
        if aux_from is None:
            check_settings(prepared.plan)
        aux_folder = choose_aux_folder(prepared, Path(out), aux_from)
        plan = build_preview(prepared, aux_folder)
        return replace(plan, warnings=(*plan.warnings, *describe_omitted_config(prepared, Path(out), aux_folder)))


def _merge_in_memory(context: MergeContext, prepared: PreparedMerge, as_torch: bool) -> MergeReport:
    """Run the merge, and return the output tensors in the report."""
    if not as_torch:
        require_numpy_dtypes(prepared.outputs)
    require_memory(prepared.output_bytes, "the merged state dict")
    buffers = {output.name: np.empty(output.size_bytes, np.uint8) for output in prepared.outputs}

    def store(name: str, start: int, data: Bytes) -> None:
        buffers[name][start : start + len(data)] = data

    engine = Engine(prepared, store, context.progress)
    engine.run("merging", context.num_threads)
    report = build_report(prepared, engine, None, context.start_time)
    tensors = {t.name: make_array(t.result, buffers[t.name], as_torch=as_torch) for t in prepared.plan.tensors}
    return replace(report, tensors=tensors)


def _merge_to_disk(
    context: MergeContext,
    prepared: PreparedMerge,
    out: Path,
    aux_from: PathLike | None,
    shard_bytes: int | None,
    force: bool,
) -> MergeReport:
    """Run the merge, and write the output atomically."""
    require_inputs_kept(out, prepared.files.values())
    aux_folder = choose_aux_folder(prepared, out, aux_from)
    aux_files = {} if aux_folder is None else aux_folder.files
    check_space(out.parent, prepared.output_bytes + sum(file.size_bytes for file in aux_files.values()))
    sources = [source.checkpoint for source in prepared.sources]
    # The stem is the start of the weight files' names, such as `model`.
    stem = choose_output_stem((c.files[0].path.name, c.path.is_dir()) for c in sources if c.files)

    # The header precedes the tensors, but its hashes are known only at the end. Distinct dummies reserve their space.
    # A content hash has 64 hex digits, and the checksum has 32.
    dummy_hashes = {index: f"{number:064x}" for number, index in enumerate(prepared.files)}
    placeholder = prepared.build_metadata(prepared.build_recipe(dummy_hashes), "0" * 32)
    writer = CheckpointWriter(
        out, prepared.outputs, placeholder, shard_bytes=shard_bytes, stem=stem, aux_files=aux_files, force=force
    )
    try:
        engine = Engine(prepared, writer.write, context.progress, writer.get_page_offset)
        engine.run("merging", context.num_threads)
        config, changes = _update_config(model_config.read_config(aux_files), prepared, engine)
        aux_updates = {model_config.NAME: config} if changes else {}
        if aux_folder is not None and aux_files:
            related = list_related_folders(prepared, aux_folder, with_base=True)
            generation_config, stop_changes = chat.add_stop_tokens(aux_folder, related)
            aux_updates |= {chat.GENERATION_CONFIG: generation_config} if stop_changes else {}
            changes += stop_changes
        metadata = prepared.build_metadata(prepared.build_recipe(engine.content_hashes), engine.checksum.hexdigest())
        context.close()  # The old output may be an input, and Windows cannot rename a folder in which a file is open.
        writer.finish(metadata, aux_updates)
    finally:
        writer.discard()
    report = build_report(prepared, engine, out, context.start_time)
    warnings = (*report.warnings, *describe_omitted_config(prepared, out, aux_folder))
    return replace(report, aux_files=aux_folder, config_changes=changes, warnings=warnings)


def _update_config(
    text: bytes | None, prepared: PreparedMerge, engine: Engine
) -> tuple[bytes, tuple[model_config.ConfigChange, ...]]:
    """Return the contents of config.json, corrected to match the output tensors, and the changes that were made."""
    if text is None:
        return b"", ()
    plan = prepared.plan
    tied = [model_config.load_config(table.checkpoint).get("tie_word_embeddings") for table in plan.source_tables]
    inputs_are_tied = True in tied and False not in tied
    return model_config.update_config(
        text, prepared.outputs, engine.checksum.is_same, inputs_are_tied=inputs_are_tied, excluded=plan.excluded
    )

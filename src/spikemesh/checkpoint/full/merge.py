"""Merge full checkpoints, as opposed to LoRA adapters.

Every output stores a *recipe* in its metadata. The recipe lists the options and the *sources*, which are the original
checkpoints, each identified by the hash of its tensors (its *content hash*). When an output is an input to another
merge, the new merge uses that output's sources in its place. Order, repetition and grouping therefore do not
matter. For example, merge(merge(a, b), c) and merge(c, b, a, a) give the same bytes.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Unpack

from spikemesh.checkpoint.full.auxiliary import choose_aux_files
from spikemesh.checkpoint.full.config_checks import check_settings
from spikemesh.checkpoint.full.conversion import Converter, refuse_compact_files
from spikemesh.checkpoint.full.engine import Engine
from spikemesh.checkpoint.full.inputs import InputResolver
from spikemesh.checkpoint.full.options import MergeKwargs, MergeOptions
from spikemesh.checkpoint.full.plan import BASE_INDEX, MergedTensor, Plan
from spikemesh.checkpoint.full.report import MergeReport
from spikemesh.checkpoint.full.sources import PreparedMerge
from spikemesh.checkpoint.full.weights import Weight, to_fraction
from spikemesh.checkpoint.hf import model_config
from spikemesh.checkpoint.hf.auxiliary_files import AuxSelection
from spikemesh.checkpoint.hf.vocab_alignment import VocabAlignment
from spikemesh.checkpoint.io.destination import check_destination, is_single_file, require_inputs_kept
from spikemesh.checkpoint.io.filenames import choose_output_stem
from spikemesh.checkpoint.io.hashing import PLACEHOLDER_HASH
from spikemesh.checkpoint.io.source import Checkpoint, TensorInfo
from spikemesh.checkpoint.io.state_dict import (
    MemorySink,
    StateDict,
    is_torch_tensor,
    open_state_dict,
    require_numpy_dtypes,
)
from spikemesh.checkpoint.io.writer import CheckpointWriter
from spikemesh.checkpoint.job import JobContext, OutputSpec, PathLike, PlannedTensor, Preview, Sink
from spikemesh.checkpoint.recipe import (
    ADAPTERS_KEY,
    CHECKSUM_KEY,
    METADATA_KEY,
    STACK_KEY,
    TASK_ARITHMETIC,
    MergeRecipe,
)
from spikemesh.errors import CheckpointError, InvalidData, check_is_list
from spikemesh.files.capacity import check_space, require_memory
from spikemesh.progress import SILENT, Progress

Input = PathLike | StateDict


def merge(
    inputs: Sequence[Input],
    *,
    out: PathLike | None,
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
    was merged from. Its weight is split among them. Each source must be among `inputs`, or still be at the path where
    spikemesh last saw it on this machine. If the merge fails, `out` is left unchanged.

    Args:
        inputs: Checkpoint paths, or state dicts of NumPy arrays or torch tensors.
        out: The output path. It is a file if it ends in .safetensors, and a folder otherwise. If None, nothing is
            written and the report holds the tensors: torch tensors if any input has them, or else NumPy arrays.
        base: The model that the inputs were fine-tuned from. If given, the inputs' differences from the base are
            merged and added to the base.
        mask_from: A checkpoint with a mask for each tensor. Where a mask is nonzero, the element counts as active in
            every input.
        weights: One merge weight per input. Only their ratio matters, except with the method "sum", which uses them as
            given and allows negative weights. If `weights` is given, the weights of duplicate inputs add up. If it is
            None, duplicate inputs count once.
        aux_from: The folder to copy the config, tokenizer and other auxiliary files from. By default, they come from
            the base. If there is no base, or if an input has layers that the base lacks, the files come from an input.
            Required if the configs disagree on a setting such as `rope_theta`.
        shard_bytes: Maximum size of each output shard.
        force: Overwrite `out` if it exists. A source, the base or the mask is never overwritten.
        converter: Converts compact spikemesh model files. `spikemesh.merge` sets it, so leave it out.
        **options: The fields of `MergeOptions`, such as `method="mean"` or `dtype="bf16"`.

    Raises:
        CheckpointError: If the inputs are incompatible.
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
        job = open_full_job(context, inputs, base, mask_from, weights, merge_options, aux_from)
        if out is None:
            return job.write_to_memory(as_torch=any(map(_has_torch_tensors, [*inputs, base, mask_from])))
        return job.write(OutputSpec(out=Path(out), aux_from=aux_from, shard_bytes=shard_bytes, force=force))


def open_full_job(
    context: JobContext,
    inputs: Sequence[Input],
    base: Input | None,
    mask_from: Input | None,
    weights: Sequence[Weight] | None,
    options: MergeOptions,
    aux_from: PathLike | None,
) -> FullMergeJob:
    """Open and check the inputs of a new merge."""
    check_is_list(inputs, "inputs")
    # Only "sum" allows negative weights. A method of None can still become "sum", if an input's recipe uses "sum".
    signed = options.method in ("sum", TASK_ARITHMETIC, None)
    prepared = InputResolver(context).resolve(
        [_to_input(item, f"state dict {number}") for number, item in enumerate(inputs, 1)],
        base=None if base is None else _to_input(base, "base"),
        mask=None if mask_from is None else _to_input(mask_from, "mask"),
        weights=None if weights is None else [to_fraction(weight, signed=signed) for weight in weights],
        options=options,
    )
    if aux_from is None:
        check_settings(prepared.plan)
    return FullMergeJob(context, prepared)


def _to_input(value: Input, name: str) -> Path | Checkpoint:
    return open_state_dict(value, name) if isinstance(value, Mapping) else Path(value)


def _has_torch_tensors(value: Input | None) -> bool:
    return isinstance(value, Mapping) and any(map(is_torch_tensor, value.values()))


@dataclass(frozen=True)
class FullMergeJob:
    """A merge of full checkpoints whose inputs are open and checked. It implements the `Job` protocol."""

    context: JobContext
    prepared: PreparedMerge
    recorded: MergeRecipe | None = None
    """The recipe that is being replayed or verified. None for a new merge."""

    @property
    def outputs(self) -> list[TensorInfo]:
        """The output tensors, widest dtype first, so that each file offset is a multiple of the element size."""
        return sorted((t.result for t in self.prepared.plan.tensors), key=lambda t: (-t.dtype.size_bytes, t.name))

    def preview(self, spec: OutputSpec) -> Preview:
        prepared, plan = self.prepared, self.prepared.plan
        return Preview(
            kind="full",
            method=prepared.options.method,
            dtype=prepared.options.dtype,
            base=None if plan.base is None else plan.base.checkpoint.path,
            weights={str(source.checkpoint.path): source.weight for source in prepared.sources},
            copies=prepared.copies,
            aux_files=choose_aux_files(prepared, spec),
            tensors=[_preview_tensor(tensor, plan) for tensor in plan.tensors],
            result_bytes=sum(result.size_bytes for result in self.outputs),
            renamed=plan.renamed,
            warnings=prepared.warnings,
            excluded=plan.excluded,
            ignored=prepared.ignored,
            alignment=plan.alignment,
            token_conflicts=prepared.token_conflicts,
        )

    def recompute(self, sink: Sink) -> Mapping[str, str]:
        engine, recipe = self._run(sink, "verifying")
        common = find_common_metadata(self.prepared)
        return build_metadata(common, self.recorded or recipe, engine.checksum.hexdigest())

    def write_to_memory(self, *, as_torch: bool) -> MergeReport:
        """Run the merge and return the output tensors in the report."""
        if not as_torch:
            require_numpy_dtypes(self.outputs)
        require_memory(sum(result.size_bytes for result in self.outputs), "the merged state dict")
        sink = MemorySink(self.outputs)
        engine, recipe = self._run(sink, "merging")
        return replace(self._build_report(engine, recipe, None), tensors=sink.state_dict(as_torch=as_torch))

    def write(self, spec: OutputSpec) -> MergeReport:
        prepared, outputs = self.prepared, self.outputs
        require_inputs_kept(spec.out, [*prepared.engine_inputs.inputs, *prepared.engine_inputs.extras])
        aux_files = choose_aux_files(prepared, spec)
        tokenizer = _build_tokenizer_files(prepared.options.alignment, aux_files, spec.out)
        common = find_common_metadata(prepared)
        check_space(spec.out.parent, sum(result.size_bytes for result in outputs) + aux_files.size_bytes)
        inputs = prepared.engine_inputs.inputs
        stem = choose_output_stem((c.files[0].path.name, c.path.is_dir()) for c in inputs if c.files)
        header, files = build_metadata(common, _make_placeholder_recipe(prepared), "0" * 32), aux_files.files
        writer = CheckpointWriter(
            spec.out, outputs, header, shard_bytes=spec.shard_bytes, stem=stem, aux_files=files, force=spec.force
        )
        try:
            engine, recipe = self._run(writer, "merging")
            config, config_changes = _update_config(aux_files, outputs, engine, prepared.plan)
            writer.finish(build_metadata(common, recipe, engine.checksum.hexdigest()), {**config, **tokenizer})
        finally:
            writer.discard()
        # Remember the path of each input by hash, so that `verify` or a later merge of the output can find it.
        for checkpoint, hasher in engine.iter_hashes():
            self.context.file_index.record(checkpoint, hasher.hexdigest())
        report = self._build_report(engine, recipe, spec.out)
        self.context.record_output(spec.out, report.checksum)
        return replace(report, aux_files=aux_files, config_changes=config_changes)

    def _run(self, sink: Sink, label: str) -> tuple[Engine, MergeRecipe]:
        """Run the engine, check that the files it read have the expected hashes, and build the recipe."""
        context, inputs = self.context, self.prepared.engine_inputs
        engine = Engine(inputs, sink, context.progress)
        context.progress.begin(label, inputs.progress_bytes)
        engine.run(context.num_threads)
        content_hashes = [hasher.hexdigest() for hasher in engine.input_hashes]
        for source, actual in zip(self.prepared.sources, content_hashes, strict=True):
            context.require_hash(source.checkpoint, source.content_hash, actual)
        if len(set(content_hashes)) < len(content_hashes):
            raise InvalidData("two inputs changed and became identical while they were being read. Try again.")
        base, mask = (None if hasher is None else hasher.hexdigest() for hasher in (engine.base_hash, engine.mask_hash))
        if self.recorded and inputs.base and base:
            context.require_hash(inputs.base, self.recorded.base, base)
        if self.recorded and inputs.mask and mask:
            context.require_hash(inputs.mask, self.recorded.mask, mask)
        return engine, self.prepared.build_recipe(content_hashes, base, mask)

    def _build_report(self, engine: Engine, recipe: MergeRecipe, out: Path | None) -> MergeReport:
        prepared, stats = self.prepared, engine.stats
        inputs = prepared.engine_inputs.inputs
        content_hashes = [hasher.hexdigest() for hasher in engine.input_hashes]
        return MergeReport(
            out=out,
            recipe=recipe,
            checksum=engine.checksum.hexdigest(),
            sources=dict(zip(content_hashes, (checkpoint.path for checkpoint in inputs), strict=True)),
            num_tensors=len(prepared.plan.tensors),
            num_floats=stats.num_floats,
            num_nonzero=stats.nonzero,
            copies=prepared.copies,
            renamed=prepared.plan.renamed,
            partial_tensors=prepared.plan.partial_tensors,
            from_base=prepared.plan.from_base,
            missing_from_base=prepared.plan.missing_from_base,
            pruned=prepared.plan.pruned,
            statistics=prepared.plan.statistics,
            warnings=prepared.warnings,
            excluded=prepared.plan.excluded,
            ignored=prepared.ignored,
            underflows=dict(sorted(stats.underflows.items())),
            non_finite=dict(sorted(stats.non_finite.items())),
            integer_conflicts=dict(sorted(stats.integer_conflicts.items())),
            alignment=prepared.plan.alignment,
            token_conflicts=prepared.token_conflicts,
            weights_rounded=prepared.weights_rounded,
            bytes_read=prepared.engine_inputs.input_bytes,
            bytes_written=sum(result.size_bytes for result in self.outputs),
            seconds=time.monotonic() - self.context.start_time,
        )


def _preview_tensor(tensor: MergedTensor, plan: Plan) -> PlannedTensor:
    is_base = tensor.sources[0][0] == BASE_INDEX
    tables = [plan.base if index == BASE_INDEX else plan.inputs[index] for index, _ in tensor.sources]
    action = "averaged as running statistics" if tensor.is_statistic else "merged"
    return PlannedTensor(
        name=tensor.name,
        dtype=tensor.result.dtype.name,
        shape=tensor.result.shape,
        action="kept from the base" if is_base else "copied" if tensor.copied else action,
        sources=tuple(str(table.checkpoint.path) for table in tables if table is not None),
    )


def _make_placeholder_recipe(prepared: PreparedMerge) -> MergeRecipe:
    """Build a recipe with dummy hashes, to reserve header space before the real hashes are known."""
    inputs = prepared.engine_inputs
    extras = [None if extra is None else PLACEHOLDER_HASH for extra in (inputs.base, inputs.mask)]
    return prepared.build_recipe([f"{number:064x}" for number in range(len(prepared.sources))], *extras)


def build_metadata(common: Mapping[str, str], recipe: MergeRecipe, checksum: str) -> dict[str, str]:
    """Add the recipe and the checksum to the metadata that the sources have in common."""
    return {**common, METADATA_KEY: recipe.to_metadata(), CHECKSUM_KEY: checksum}


def find_common_metadata(prepared: PreparedMerge) -> dict[str, str]:
    """Return the metadata on which all sources agree, plus the `format` entry that model loaders require."""
    per_source = [_combine_metadata([source.checkpoint, *source.aliases]) for source in prepared.sources]
    common = {key: text for key, text in per_source[0].items() if all(other.get(key) == text for other in per_source)}
    changes = prepared.conversion.metadata
    return {key: text for key, text in {"format": "pt", **common, **changes}.items() if text is not None}


def _combine_metadata(copies: Sequence[Checkpoint]) -> dict[str, str]:
    """Combine the metadata of several inputs that duplicate or include the same source.

    A key is dropped if the inputs have different values for it, or if it describes an earlier merge.
    """
    texts: dict[str, set[str]] = {}
    for key, text in (item for copy in copies for item in copy.metadata.items()):
        if key not in (METADATA_KEY, CHECKSUM_KEY, ADAPTERS_KEY, STACK_KEY):
            texts.setdefault(key, set()).add(text)
    return {key: text for key, (text, *more) in texts.items() if not more}


def _build_tokenizer_files(alignment: VocabAlignment | None, aux_files: AuxSelection, out: Path) -> Mapping[str, bytes]:
    """Build the files of an extended tokenizer if `--vocab union` has added tokens, or else return no files."""
    if alignment is None or not alignment.has_new_tokens:
        return {}
    if is_single_file(out):
        raise CheckpointError(
            f"--vocab union creates a new tokenizer, which the single file {out} cannot store. Write to a folder."
        )
    return alignment.build_tokenizer_files(aux_files.files)


def _update_config(
    aux_files: AuxSelection, outputs: Sequence[TensorInfo], engine: Engine, plan: Plan
) -> tuple[dict[str, bytes], tuple[model_config.ConfigChange, ...]]:
    """Update config.json to match the output tensors.

    Returns:
        The new contents by file name (empty if nothing changed), and the list of changes.
    """
    text = model_config.read_config(aux_files.files)
    if text is None:
        return {}, ()
    others = [model_config.read_config(folder.files) for folder in aux_files.inputs]
    num_rows = None if plan.alignment is None else plan.alignment.num_rows
    text, changes = model_config.update_config(text, outputs, engine.checksum.is_same, others, num_rows, plan.excluded)
    return ({model_config.NAME: text} if changes else {}), changes

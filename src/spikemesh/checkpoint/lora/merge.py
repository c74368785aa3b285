"""Merge LoRA adapters into a base model.

The base plus all adapters is computed exactly and rounded once, so the order of the adapters does not matter. The
output stores a *recipe* in its metadata, which names the base and the adapters by the hashes of their tensors (their
*content hashes*). A merge can also write a *residual file*, which holds the adapters and the rounding errors. With that
file, `unmerge` can remove adapters from the output even if the base model is no longer available.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path

from spikemesh.checkpoint.full.conversion import refuse_compact_files
from spikemesh.checkpoint.full.weights import Weight
from spikemesh.checkpoint.hf import model_config
from spikemesh.checkpoint.hf.auxiliary_files import AuxSelection, build_selection, find_aux_files
from spikemesh.checkpoint.io.destination import check_destination, is_single_file, require_inputs_kept
from spikemesh.checkpoint.io.filenames import choose_output_stem
from spikemesh.checkpoint.io.hashing import PLACEHOLDER_HASH
from spikemesh.checkpoint.io.loader import describe_single_shards
from spikemesh.checkpoint.io.source import Checkpoint, TensorInfo
from spikemesh.checkpoint.io.writer import CheckpointWriter
from spikemesh.checkpoint.job import JobContext, OutputSpec, PathLike, PlannedTensor, Preview, Sink
from spikemesh.checkpoint.lora.adapter import Adapter
from spikemesh.checkpoint.lora.checks import check_adapters
from spikemesh.checkpoint.lora.config import CONFIG_NAME
from spikemesh.checkpoint.lora.engine import AdapterEngine, BaseReader, CheckpointBase, require_unit_weight_for_new
from spikemesh.checkpoint.lora.inputs import AdapterSet, load_adapters
from spikemesh.checkpoint.lora.plan import OutputTensor, plan_adapters
from spikemesh.checkpoint.lora.recipe import AdapterRecipe, build_metadata, validate_options
from spikemesh.checkpoint.lora.residual import (
    ResidualWriter,
    build_residual_header,
    check_residual_destination,
    get_residual_path,
    require_base_recoverable,
)
from spikemesh.checkpoint.recipe import TASK_ARITHMETIC
from spikemesh.files.capacity import check_space
from spikemesh.progress import SILENT, Progress


@dataclass(frozen=True, kw_only=True)
class AdapterReport:
    """The result of `merge_adapters` or `unmerge`."""

    out: Path
    recipe: AdapterRecipe | None
    """The recipe of the output. None if `unmerge` removed all adapters, so that the output is the base."""
    checksum: str
    adapters: Mapping[str, Path] = field(default_factory=dict)
    """The paths of the adapters that are in the output, by content hash.

    If `unmerge` read an adapter from the residual file and its folder is unknown, this is the residual file.
    """
    copies: Mapping[str, str] = field(default_factory=dict)
    """Maps the path of each duplicate adapter to the path of the one that was used."""
    aux_files: AuxSelection
    """Which auxiliary files (config, tokenizer and so on) were copied from the base, and which were skipped."""
    config_changes: tuple[model_config.ConfigChange, ...] = ()
    """The entries of config.json that were updated to match the output tensors."""
    residual: Path | None = None
    """The residual file that was written or read, if any."""
    residual_bytes: int = 0
    warnings: tuple[str, ...] = ()
    """Reasons why the output may not be the model that you expect, such as a base that is a single shard."""
    num_tensors: int
    num_changed: int
    """Number of tensors that at least one adapter changes."""
    num_elements: int
    """Number of elements in the tensors that adapters change with LoRA factors."""
    num_exact_fallbacks: int
    """Number of elements that were recomputed with slower, exact integer arithmetic.

    This happens when the fast floating-point result is too imprecise to tell which way the exact sum rounds.
    """
    bytes_read: int
    bytes_written: int
    seconds: float


def merge_adapters(
    inputs: Sequence[PathLike],
    *,
    base: PathLike,
    out: PathLike,
    weights: Sequence[Weight] | None = None,
    method: str = "sum",
    dtype: str = "keep",
    keep_residual: bool = False,
    shard_bytes: int | None = None,
    force: bool = False,
    progress: Progress = SILENT,
    num_threads: int | None = None,
) -> AdapterReport:
    """Compute `base + sum(weight * scale * B @ A)` over LoRA adapters exactly, and round it once to `dtype`.

    A and B are an adapter's LoRA factors, and `scale` comes from its config. An adapter can also hold a complete,
    fully trained tensor (PEFT's `modules_to_save`), which contributes `weight * (tensor - base)`. If the merge fails,
    `out` is left unchanged. The arguments that are not listed below are those of `spikemesh.merge`.

    Args:
        inputs: Adapter folders as saved by PEFT.
        weights: One weight per adapter, 1 by default. Weights may be negative.
        method: "sum" (or its alias "task-arithmetic"), or "mean" to divide the weights by their sum.
        keep_residual: Also write a residual file next to `out`, so that `unmerge` works without the base model.

    Raises:
        CheckpointError: If an adapter does not fit the base or cannot be merged exactly.
        InvalidData: If a file is corrupt or malicious, or contains NaN or infinity.
        StoreFull: If there is not enough disk space.
    """
    spec = OutputSpec(out=Path(out), shard_bytes=shard_bytes, force=force)
    check_destination(spec.out, force=force, shard_bytes=shard_bytes)
    if keep_residual:
        check_residual_destination(spec.out, force=force)
    with JobContext(progress, num_threads) as context:
        job = open_adapter_job(context, inputs, Path(base), weights, method, dtype)
        require_base_recoverable(job.base, spec.out, context.file_index)
        return job.write(spec, keep_residual=keep_residual)


def open_adapter_job(
    context: JobContext,
    inputs: Sequence[PathLike],
    base_path: Path,
    weights: Sequence[Weight] | None,
    method: str,
    dtype: str,
) -> AdapterMergeJob:
    """Open and check the base and the adapters of a new merge."""
    validate_options("sum" if method == TASK_ARITHMETIC else method, dtype)
    base, adapter_set = context.open(base_path), load_adapters(context, inputs, weights, method)
    refuse_compact_files([base])
    check_adapters(adapter_set, base, has_weights=weights is not None)
    return AdapterMergeJob(context, base, adapter_set, dtype)


@dataclass(frozen=True)
class AdapterMergeJob:
    """A merge of LoRA adapters into a base model, with open and checked inputs. It implements `Job`."""

    context: JobContext
    base: Checkpoint
    adapter_set: AdapterSet
    dtype: str
    base_hash: str | None = None
    """The content hash that the base must have when an earlier merge is repeated or verified. None for a new merge."""

    @cached_property
    def _tensors(self) -> list[OutputTensor]:
        return plan_adapters(list(self.base.tensors.values()), self.adapter_set.adapters, self.dtype)

    @property
    def outputs(self) -> list[TensorInfo]:
        return [tensor.result for tensor in self._tensors]

    def preview(self, spec: OutputSpec) -> Preview:
        require_unit_weight_for_new(self._tensors, self.adapter_set.weighted)
        return Preview(
            kind="lora",
            method=AdapterRecipe.method,
            dtype=self.dtype,
            base=self.base.path,
            weights=dict(sorted(self.adapter_set.weights.items())),
            copies=self.adapter_set.copies,
            aux_files=choose_aux_files(self.base, self.adapter_set.adapters, spec.out),
            tensors=[self._preview_tensor(tensor) for tensor in self._tensors],
            result_bytes=sum(result.size_bytes for result in self.outputs),
            warnings=describe_single_shards([self.base]),
        )

    def recompute(self, sink: Sink) -> Mapping[str, str]:
        progress = self.context.progress
        engine = AdapterEngine(CheckpointBase(self.base), self.adapter_set.weighted, self._tensors, sink, progress)
        progress.begin("verifying", self.base.size_bytes)
        engine.run(self.context.num_threads)
        return build_metadata(self.base.metadata, self._check_hashes(engine), engine.checksum.hexdigest())

    def write(self, spec: OutputSpec, *, keep_residual: bool = False) -> AdapterReport:
        if not keep_residual:  # With a residual, `unmerge` can restore the base.
            require_inputs_kept(spec.out, [self.base])
        output_plan = OutputPlan(
            base=CheckpointBase(self.base),
            base_metadata=self.base.metadata,
            name_template=self.base,
            aux_files=choose_aux_files(self.base, self.adapter_set.adapters, spec.out),
            adapter_set=self.adapter_set,
            tensors=self._tensors,
            spec=spec,
        )
        residual, residual_path, residual_bytes = None, None, 0
        if keep_residual:
            residual = self.context.enter_context(closing(ResidualWriter(spec.out.parent)))
        writer, engine = output_plan.run(self.context, self._build_recipe(PLACEHOLDER_HASH), residual)
        try:
            recipe, checksum = self._check_hashes(engine), engine.checksum.hexdigest()
            if residual is not None:
                residual_path = get_residual_path(spec.out)
                adapters = self.adapter_set.adapters
                header = build_residual_header(self.base, adapters, recipe, checksum, output_plan.new_names)
                residual_bytes = residual.finish(residual_path, adapters, header, force=spec.force)
            config, changes = output_plan.update_config(engine)
            writer.finish(build_metadata(self.base.metadata, recipe, checksum), config)
        finally:
            writer.discard()
        self.context.file_index.record(self.base, recipe.base)
        report = build_report(self.context, output_plan, engine, recipe)
        report = replace(report, warnings=describe_single_shards([self.base]))
        return replace(report, config_changes=changes, residual=residual_path, residual_bytes=residual_bytes)

    def _build_recipe(self, base_hash: str) -> AdapterRecipe:
        return AdapterRecipe(base=base_hash, sources=frozenset(self.adapter_set.sources), dtype=self.dtype)

    def _check_hashes(self, engine: AdapterEngine) -> AdapterRecipe:
        """Check that the engine has read the expected base and adapters, and return the recipe."""
        self.adapter_set.require_unchanged()
        base_hash = engine.base_hash.hexdigest()
        self.context.require_hash(self.base, self.base_hash, base_hash)
        return self._build_recipe(base_hash)

    def _preview_tensor(self, tensor: OutputTensor) -> PlannedTensor:
        indices = {
            *(product.adapter_index for product in tensor.products),
            *(index for index, _ in tensor.fully_trained),
        }
        paths = sorted(str(self.adapter_set.adapters[index].path) for index in indices)
        action = "kept from the base" if tensor.is_copy else "summed" if paths else "cast to the output dtype"
        return PlannedTensor(
            name=tensor.name,
            dtype=tensor.result.dtype.name,
            shape=tensor.result.shape,
            action="new" if tensor.is_new else action,
            sources=tuple(paths) if tensor.is_new else (str(self.base.path), *paths),
        )


def choose_aux_files(model: Checkpoint, adapters: Sequence[Adapter], out: Path) -> AuxSelection:
    """Select the auxiliary files (config, tokenizer and so on) of `model` for copying to the output.

    The adapters' own auxiliary files are not copied. They are only reported as skipped.
    """
    model_files = find_aux_files(model)
    source = model_files if model_files is not None and model_files.files and not is_single_file(out) else None
    others = [adapter.aux_files.without(CONFIG_NAME) for adapter in adapters if adapter.path.is_dir()]
    folders = others if model_files is None else [model_files, *others]
    return build_selection(source, folders, single_file=is_single_file(out))


@dataclass(frozen=True, kw_only=True)
class OutputPlan:
    """Everything that is needed to write a base plus adapters. Both merging and unmerging use it."""

    base: BaseReader
    base_metadata: Mapping[str, str]
    name_template: Checkpoint
    """The checkpoint that determines the names of the output's weight files, such as `model.safetensors`."""
    aux_files: AuxSelection
    adapter_set: AdapterSet
    tensors: Sequence[OutputTensor]
    spec: OutputSpec
    removed: Sequence[str] = ()
    """Tensors that unmerging removes, such as an adapter's classifier. config.json is updated to match."""

    @property
    def new_names(self) -> list[str]:
        """Names of the output tensors that the base does not have."""
        return [tensor.name for tensor in self.tensors if tensor.is_new]

    @property
    def num_bytes(self) -> int:
        return sum(tensor.result.size_bytes for tensor in self.tensors)

    def run(
        self, context: JobContext, recipe: AdapterRecipe | None, residual: ResidualWriter | None
    ) -> tuple[CheckpointWriter, AdapterEngine]:
        """Write the tensor data. The caller must then call `finish` or `discard` on the returned writer."""
        spec, template = self.spec, self.name_template
        results = sorted((t.result for t in self.tensors), key=lambda t: (-t.dtype.size_bytes, t.name))
        check_space(spec.out.parent, self.num_bytes)
        header, files = build_metadata(self.base_metadata, recipe, "0" * 32), self.aux_files.files
        stem = choose_output_stem([(template.files[0].path.name, template.path.is_dir())])
        writer = CheckpointWriter(
            spec.out, results, header, shard_bytes=spec.shard_bytes, stem=stem, aux_files=files, force=spec.force
        )
        try:
            weighted = self.adapter_set.weighted
            engine = AdapterEngine(self.base, weighted, self.tensors, writer, context.progress, residual)
            context.progress.begin("merging adapters", sum(tensor.base.size_bytes for tensor in self.tensors))
            engine.run(context.num_threads)
        except BaseException:
            writer.discard()
            raise
        return writer, engine

    def update_config(self, engine: AdapterEngine) -> tuple[dict[str, bytes], tuple[model_config.ConfigChange, ...]]:
        """Update config.json to match the output tensors.

        Returns:
            The new contents by file name (empty if nothing changed), and the list of changes.
        """
        text = model_config.read_config(self.aux_files.files)
        if text is None:
            return {}, ()
        results = [tensor.result for tensor in self.tensors]
        text, changes = model_config.update_config(
            text, results, engine.checksum.is_same, added_or_removed=[*self.new_names, *self.removed]
        )
        return ({model_config.NAME: text} if changes else {}), changes


def build_report(
    context: JobContext, output_plan: OutputPlan, engine: AdapterEngine, recipe: AdapterRecipe | None
) -> AdapterReport:
    """Build the report of a finished output, and cache its checksum so that later merges need not recompute it."""
    checksum, adapter_set = engine.checksum.hexdigest(), output_plan.adapter_set
    context.record_output(output_plan.spec.out, checksum)
    adapter_bytes = sum(adapter.checkpoint.size_bytes for adapter in adapter_set.adapters)
    return AdapterReport(
        out=output_plan.spec.out,
        recipe=recipe,
        checksum=checksum,
        adapters={
            source.content_hash: a.path for source, a in zip(adapter_set.sources, adapter_set.adapters, strict=True)
        },
        copies=adapter_set.copies,
        aux_files=output_plan.aux_files,
        num_tensors=len(output_plan.tensors),
        num_changed=sum(1 for tensor in output_plan.tensors if tensor.products or tensor.fully_trained),
        num_elements=engine.stats.num_elements,
        num_exact_fallbacks=engine.stats.exact_fallbacks,
        bytes_read=adapter_bytes + sum(tensor.base.size_bytes for tensor in output_plan.tensors),
        bytes_written=output_plan.num_bytes,
        seconds=time.monotonic() - context.start_time,
    )

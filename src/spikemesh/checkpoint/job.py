"""Run a planned merge into a file, into memory, or into a sink that compares it with an earlier output."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from spikemesh.checkpoint.context import JobContext, PathLike
from spikemesh.checkpoint.engine import Engine, Sink
from spikemesh.checkpoint.hf import model_config
from spikemesh.checkpoint.hf.auxiliary_files import AuxFile
from spikemesh.checkpoint.io.destination import require_inputs_kept
from spikemesh.checkpoint.io.filenames import choose_output_stem
from spikemesh.checkpoint.io.hashing import PLACEHOLDER_HASH
from spikemesh.checkpoint.io.source import Checkpoint, TensorInfo
from spikemesh.checkpoint.io.state_dict import MemorySink, require_numpy_dtypes
from spikemesh.checkpoint.io.writer import CheckpointWriter
from spikemesh.checkpoint.plan.auxiliary import choose_aux_folder
from spikemesh.checkpoint.plan.sources import PreparedMerge
from spikemesh.checkpoint.plan.tensors import BASE_INDEX, MergedTensor, Plan
from spikemesh.checkpoint.recipe import CHECKSUM_KEY, METADATA_KEY, MergeRecipe
from spikemesh.checkpoint.report import MergeReport, PlannedTensor, Preview
from spikemesh.errors import InvalidData
from spikemesh.utils.files.capacity import check_space, require_memory


@dataclass(frozen=True)
class MergeJob:
    """A merge whose inputs are open and checked."""

    context: JobContext
    prepared: PreparedMerge
    recorded: MergeRecipe | None = None
    """The recipe that is being verified. None for a new merge."""

    @property
    def outputs(self) -> list[TensorInfo]:
        """The output tensors, widest dtype first, so that each file offset is a multiple of the element size."""
        return sorted((t.result for t in self.prepared.plan.tensors), key=lambda t: (-t.dtype.size_bytes, t.name))

    def preview(self, out: Path, *, aux_from: PathLike | None) -> Preview:
        """Describe what `write` would do, without computing or writing the output."""
        prepared = self.prepared
        plan = prepared.plan
        return Preview(
            method=prepared.options.method,
            dtype=prepared.options.dtype,
            base=None if plan.base is None else plan.base.checkpoint.path,
            weights={str(source.checkpoint.path): source.weight for source in prepared.sources},
            copies=prepared.copies,
            aux_files=choose_aux_folder(prepared, out, aux_from),
            tensors=tuple(_preview_tensor(tensor, plan) for tensor in plan.tensors),
            result_bytes=sum(result.size_bytes for result in self.outputs),
            strip_prefix=tuple(prepared.options.strip_prefix),
            warnings=prepared.warnings,
            excluded=plan.excluded,
            ignored=prepared.ignored,
        )

    def recompute(self, sink: Sink) -> Mapping[str, str]:
        """Send the output tensors to `sink`, and return the metadata that `write` would store."""
        engine, recipe = self._run(sink, "verifying")
        common = _find_common_metadata(self.prepared)
        return _build_metadata(common, self.recorded or recipe, engine.checksum.hexdigest())

    def write_to_memory(self, *, as_torch: bool) -> MergeReport:
        """Run the merge and return the output tensors in the report."""
        if not as_torch:
            require_numpy_dtypes(self.outputs)
        require_memory(sum(result.size_bytes for result in self.outputs), "the merged state dict")
        sink = MemorySink(self.outputs)
        engine, recipe = self._run(sink, "merging")
        return replace(self._build_report(engine, recipe, None), tensors=sink.state_dict(as_torch=as_torch))

    def write(self, out: Path, *, aux_from: PathLike | None, shard_bytes: int | None, force: bool) -> MergeReport:
        """Run the merge and write the output atomically. The arguments are those of `spikemesh.merge`."""
        prepared = self.prepared
        outputs = self.outputs
        require_inputs_kept(out, [*prepared.engine_inputs.inputs, *prepared.engine_inputs.extras])
        aux_folder = choose_aux_folder(prepared, out, aux_from)
        aux_files = {} if aux_folder is None else aux_folder.files
        common = _find_common_metadata(prepared)
        aux_bytes = sum(file.size_bytes for file in aux_files.values())
        check_space(out.parent, sum(result.size_bytes for result in outputs) + aux_bytes)
        inputs = prepared.engine_inputs.inputs
        stem = choose_output_stem((c.files[0].path.name, c.path.is_dir()) for c in inputs if c.files)
        writer = CheckpointWriter(
            out,
            outputs,
            _build_metadata(common, _make_placeholder_recipe(prepared), "0" * 32),
            shard_bytes=shard_bytes,
            stem=stem,
            aux_files=aux_files,
            force=force,
        )
        try:
            engine, recipe = self._run(writer, "merging")
            config, config_changes = _update_config(aux_files, outputs, engine, prepared.plan)
            writer.finish(_build_metadata(common, recipe, engine.checksum.hexdigest()), config)
        finally:
            writer.discard()
        report = self._build_report(engine, recipe, out)
        return replace(report, aux_files=aux_folder, config_changes=config_changes)

    def _run(self, sink: Sink, label: str) -> tuple[Engine, MergeRecipe]:
        """Run the engine, check that the files it read have the expected hashes, and build the recipe."""
        context = self.context
        inputs = self.prepared.engine_inputs
        engine = Engine(inputs, sink, context.progress)
        context.progress.begin(label, inputs.progress_bytes)
        engine.run(context.num_threads)
        content_hashes = [hasher.hexdigest() for hasher in engine.input_hashes]
        for source, actual in zip(self.prepared.sources, content_hashes, strict=True):
            _require_hash(source.checkpoint, source.content_hash, actual)
        if len(set(content_hashes)) < len(content_hashes):
            raise InvalidData("two inputs changed and became identical while they were being read. Try again.")
        base, mask = (None if hasher is None else hasher.hexdigest() for hasher in (engine.base_hash, engine.mask_hash))
        if self.recorded and inputs.base and base:
            _require_hash(inputs.base, self.recorded.base, base)
        if self.recorded and inputs.mask and mask:
            _require_hash(inputs.mask, self.recorded.mask, mask)
        return engine, self.prepared.build_recipe(content_hashes, base, mask)

    def _build_report(self, engine: Engine, recipe: MergeRecipe, out: Path | None) -> MergeReport:
        prepared = self.prepared
        stats = engine.stats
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
            weights_rounded=prepared.weights_rounded,
            bytes_read=prepared.engine_inputs.input_bytes,
            bytes_written=sum(result.size_bytes for result in self.outputs),
            seconds=time.monotonic() - self.context.start_time,
        )


def _require_hash(checkpoint: Checkpoint, expected: str | None, actual: str) -> None:
    """Raise `InvalidData` if a file changed between being hashed and being merged. None accepts any hash."""
    if expected not in (None, actual):
        raise InvalidData(
            f"{checkpoint.path} has changed: expected content hash {expected}, but read {actual}. Try again."
        )


def _preview_tensor(tensor: MergedTensor, plan: Plan) -> PlannedTensor:
    is_base = tensor.sources[0][0] == BASE_INDEX
    tables = plan.tables
    action = "averaged as running statistics" if tensor.is_statistic else "merged"
    return PlannedTensor(
        name=tensor.name,
        dtype=tensor.result.dtype.name,
        shape=tensor.result.shape,
        action="kept from the base" if is_base else "copied" if tensor.copied else action,
        sources=tuple(str(tables[index].checkpoint.path) for index, _ in tensor.sources),
    )


def _make_placeholder_recipe(prepared: PreparedMerge) -> MergeRecipe:
    """Build a recipe with dummy hashes, to reserve header space before the real hashes are known."""
    inputs = prepared.engine_inputs
    extras = [None if extra is None else PLACEHOLDER_HASH for extra in (inputs.base, inputs.mask)]
    return prepared.build_recipe([f"{number:064x}" for number in range(len(prepared.sources))], *extras)


def _build_metadata(common: Mapping[str, str], recipe: MergeRecipe, checksum: str) -> dict[str, str]:
    """Add the recipe and the checksum to the metadata that the sources have in common."""
    return {**common, METADATA_KEY: recipe.to_metadata(), CHECKSUM_KEY: checksum}


def _find_common_metadata(prepared: PreparedMerge) -> dict[str, str]:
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
        if key not in (METADATA_KEY, CHECKSUM_KEY):
            texts.setdefault(key, set()).add(text)
    return {key: text for key, (text, *more) in texts.items() if not more}


def _update_config(
    aux_files: Mapping[str, AuxFile], outputs: Sequence[TensorInfo], engine: Engine, plan: Plan
) -> tuple[dict[str, bytes], tuple[model_config.ConfigChange, ...]]:
    """Update config.json to match the output tensors.

    Returns:
        The new contents by file name (empty if nothing changed), and the list of changes.
    """
    text = model_config.read_config(aux_files)
    if text is None:
        return {}, ()
    settings = [model_config.load_config(table.checkpoint).get("tie_word_embeddings") for table in plan.inputs]
    inputs_are_tied = True in settings and False not in settings
    text, changes = model_config.update_config(
        text, outputs, engine.checksum.is_same, inputs_are_tied=inputs_are_tied, excluded=plan.excluded
    )
    return ({model_config.NAME: text} if changes else {}), changes

"""Merging whole checkpoints: any order, repetition and grouping of the same files gives the same bytes."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Unpack

from spikemesh.checkpoint.file_index import KnownFiles
from spikemesh.checkpoint.full.auxiliary import companions_of
from spikemesh.checkpoint.full.engine import Engine, Ingredients, Sink
from spikemesh.checkpoint.full.inputs import Gathering
from spikemesh.checkpoint.full.options import Choices, Options, OutputSpec
from spikemesh.checkpoint.full.plan import Plan
from spikemesh.checkpoint.full.sources import Gathered, OpenLeaf, check_contents
from spikemesh.checkpoint.full.weights import Weight, given_weight
from spikemesh.checkpoint.hf import model_config
from spikemesh.checkpoint.hf.auxiliary_files import Carried
from spikemesh.checkpoint.hf.tensor_names import Respelling
from spikemesh.checkpoint.hf.vocab_alignment import MatchedRows, Matching
from spikemesh.checkpoint.hf.vocabulary import MixedRows
from spikemesh.checkpoint.io.destination import check_free, check_space, is_file_name
from spikemesh.checkpoint.io.filenames import common_stem
from spikemesh.checkpoint.io.hashing import CHECKSUM, UNKNOWN
from spikemesh.checkpoint.io.loader import open_checkpoint
from spikemesh.checkpoint.io.source import Checkpoint, TensorInfo
from spikemesh.checkpoint.io.state_dict import MemorySink, StateDict, is_torch, open_state_dict, require_numpy_has
from spikemesh.checkpoint.io.writer import Output
from spikemesh.checkpoint.recipe import ADAPTERS_KEY, CHECKSUM_KEY, METADATA_KEY, STACK_KEY, MergeRecipe
from spikemesh.errors import CheckpointError, check_is_list
from spikemesh.progress import SILENT, Progress

PathLike = str | Path
Input = PathLike | StateDict


@dataclass(frozen=True, kw_only=True)
class MergeReport:
    """What was merged, and what its user should know about it."""

    out: Path | None
    """None if the result was asked for in memory: then it is `tensors`."""
    tensors: Mapping[str, Any] | None = None
    recipe: MergeRecipe
    checksum: str
    """Of the result's tensors; it is in the file too. Equal merges have equal ones."""
    leaves: Mapping[str, Path]
    """The checkpoints that went in, by content: repeated ones once, merged ones as what they were merged from."""
    num_tensors: int
    num_coordinates: int
    """Of float tensors."""
    num_nonzero: int
    copies: Mapping[str, str] = field(default_factory=dict)
    """By path: the input that has the same tensors. Without weights the two count once, given weights add up."""
    respelled: Mapping[str, Respelling] = field(default_factory=dict)
    """By path: what was taken off the names of its tensors, or put before them, so that they meet."""
    partly_held: Mapping[str, tuple[str, ...]]
    """Tensors that not all inputs have, and the paths of those that have them."""
    from_base: tuple[str, ...] = ()
    """Tensors that are as in the base, because no input has them or that was asked for."""
    without_base: tuple[str, ...] = ()
    """Tensors that the base does not have: their values were merged, not their changes."""
    pruned: tuple[str, ...] = ()
    """Weights that came as values and a mask, of which only what the mask keeps was merged."""
    skipped: tuple[str, ...] = ()
    """Tensors that were left out because that was asked for."""
    left_out: Mapping[str, tuple[str, ...]]
    """By path: names of what is in it and is not a tensor."""
    vanished: Mapping[str, int]
    """By tensor: values that were too small for the result's type and became zero."""
    non_finite: Mapping[str, int] = field(default_factory=dict)
    """By tensor: NaN and infinities in the result, which all inputs have alike or that were let spread."""
    chosen_integers: Mapping[str, int] = field(default_factory=dict)
    """By tensor that is no float: elements that differ between the inputs, where `recipe.integers` has chosen one."""
    matched: MatchedRows | None = None
    """Rows of embeddings and heads that were matched by their tokens, if that was asked for."""
    mixed: MixedRows | None = None
    """Rows of embeddings and heads for different tokens that were merged as one."""
    weights_rounded: bool = False
    """The weights had more digits than fit together; those in `recipe` are what was merged by."""
    companions: Carried | None = None
    """Configuration, tokenizer and the like: from which one input, and what was left behind. None in memory."""
    config_changes: tuple[model_config.Change, ...] = ()
    """What the configuration said of the tensors and no longer was so."""
    bytes_read: int
    bytes_written: int
    seconds: float

    @property
    def density(self) -> float:
        """Share of the float coordinates that are not zero."""
        return self.num_nonzero / self.num_coordinates if self.num_coordinates else 0.0


def merge(
    inputs: Sequence[Input],
    *,
    out: PathLike | None,
    base: Input | None = None,
    mask_from: Input | None = None,
    weights: Sequence[Weight] | None = None,
    companions_from: PathLike | None = None,
    shard_bytes: int | None = None,
    force: bool = False,
    progress: Progress = SILENT,
    num_threads: int | None = None,
    **choices: Unpack[Choices],
) -> MergeReport:
    """Merge checkpoints into `out`: a file if that ends in .safetensors, else a folder; None is memory.

    Inputs are paths, or state dicts of NumPy arrays or torch tensors. A result in memory has torch tensors if an input
    has, else NumPy arrays. `weights`, one per input, count relative to each other (for `sum`: as they are, below zero
    too). Zeros are not held, unless `mask_from` holds a mask with ones there; with a `base`, what is as in the base is
    not held. The other arguments are the fields of `Options`, such as `rule="mean"`.

    A merged input stands for the files it was merged from, found beside it in `inputs` or where this machine saw them
    last; its weight is divided over them. Without weights, what is given twice counts once; given weights add up.

    A folder takes configuration, tokenizer and the like along from one folder: `companions_from`, else the base or the
    input that has all layers of the result (see `carried`).

    The result is exact and rounded once to `dtype` ("keep", "f32", "f16", "bf16"). Raises `CheckpointError` if the
    inputs do not fit together, `InvalidData` for damaged or hostile files, NaN and infinity, `StoreFull`; `out` is then
    as it was. `ValueError` for unusable arguments.

    >>> import numpy, spikemesh
    >>> from safetensors.numpy import save_file
    >>> save_file({"w": numpy.array([1, 0, 2], "f4")}, "ours.safetensors")
    >>> save_file({"w": numpy.array([3, 5, 0], "f4")}, "theirs.safetensors")
    >>> spikemesh.merge(["ours.safetensors", "theirs.safetensors"], out=None).tensors["w"].tolist()
    [2.0, 5.0, 2.0]
    >>> spikemesh.merge(["ours.safetensors", "theirs.safetensors"], out="merged.safetensors").num_tensors
    1
    """
    began = time.monotonic()
    options = Options(**choices)
    source = None if companions_from is None else Path(companions_from)
    place = None
    if out is not None:
        place = OutputSpec(out=Path(out), companions_from=source, shard_bytes=shard_bytes, force=force)
        check_free(place.out, force=force, shard_bytes=shard_bytes)
    with ExitStack() as stack:
        known = KnownFiles()
        gathered = gather(Gathering(stack, known, progress), inputs, base, mask_from, weights, options)
        wants_torch = any(map(_is_torch, [*inputs, base, mask_from]))
        merging = Merging(gathered=gathered, known=known, progress=progress, num_threads=num_threads, began=began)
        return merging.into_memory(as_torch=wants_torch) if place is None else merging.into(place)


def gather(
    gathering: Gathering,
    inputs: Sequence[Input],
    base: Input | None,
    mask_from: Input | None,
    weights: Sequence[Weight] | None,
    options: Options,
) -> Gathered:
    """What `merge` merges, opened and checked."""
    check_is_list(inputs, "inputs")
    signed = options.rule in ("sum", None)  # None: what merged inputs were made by
    return gathering.gather(
        [_input(one, f"state dict {number}") for number, one in enumerate(inputs, 1)],
        base=None if base is None else _input(base, "base"),
        mask=None if mask_from is None else _input(mask_from, "mask"),
        weights=None if weights is None else [given_weight(weight, signed=signed) for weight in weights],
        options=options,
    )


def _input(given: Input, name: str) -> Path | Checkpoint:
    return open_state_dict(given, name) if isinstance(given, Mapping) else Path(given)


def _is_torch(given: Input | None) -> bool:
    return isinstance(given, Mapping) and any(map(is_torch, given.values()))


@dataclass(frozen=True, kw_only=True)
class Merging:
    """One merge of what was gathered."""

    gathered: Gathered
    known: KnownFiles
    progress: Progress = SILENT
    num_threads: int | None = None
    began: float

    def into_memory(self, *, as_torch: bool) -> MergeReport:
        results = self._results
        if not as_torch:
            require_numpy_has(results)
        sink = MemorySink(results)
        engine = self._engine(sink)
        recipe = self._merged(engine)
        return replace(self._report(engine, recipe, None), tensors=sink.state_dict(as_torch=as_torch))

    def into(self, place: OutputSpec) -> MergeReport:
        """Whole, or not at all; what this machine learns of files is remembered."""
        gathered, results = self.gathered, self._results
        companions = companions_of(gathered, place.out, place.companions_from)
        tokenizer = _tokenizer(gathered.settings.matching, companions, place.out)
        carried = carried_metadata(gathered.leaves)
        check_space(place.out.parent, sum(result.size_bytes for result in results) + companions.size_bytes)
        output = Output(
            place.out,
            results,
            result_metadata(carried, _unknown(gathered), "0" * 32),
            shard_bytes=place.shard_bytes,
            stem=common_stem((c.files[0].path.name, c.path.is_dir()) for c in gathered.ingredients.inputs if c.files),
            companions=companions.files,
            force=place.force,
        )
        try:
            engine = self._engine(output)
            recipe = self._merged(engine)
            config, config_changes = _config(companions, results, engine, gathered.plan)
            texts = {**config, **tokenizer}
            output.finish(result_metadata(carried, recipe, engine.checksum.hexdigest()), texts)
        finally:
            output.discard()
        report = self._report(engine, recipe, place.out)
        report = replace(report, companions=companions, config_changes=config_changes)
        _remember(self.known, gathered.ingredients, report)
        with closing(open_checkpoint(place.out)) as merged:
            self.known.remember(merged, report.checksum, CHECKSUM)
        return report

    @property
    def _results(self) -> list[TensorInfo]:
        """Aligned: wide elements come first."""
        return sorted((t.result for t in self.gathered.plan.tensors), key=lambda t: (-t.element.size_bytes, t.name))

    def _engine(self, sink: Sink) -> Engine:
        return Engine(self.gathered.ingredients, sink, self.progress)

    def _merged(self, engine: Engine) -> MergeRecipe:
        """Do the long work; what was merged, by its contents."""
        _ = self.gathered.mixed  # read now: the result may take the place of what is beside an input
        self.progress.begin("merging", self.gathered.ingredients.input_bytes)
        engine.run(self.num_threads)
        contents = [collected.hexdigest() for collected in engine.input_hashes]
        check_contents(self.gathered, contents, self.known)
        base = None if engine.base_hash is None else engine.base_hash.hexdigest()
        mask = None if engine.mask_hash is None else engine.mask_hash.hexdigest()
        return self.gathered.recipe(contents, base, mask)

    def _report(self, engine: Engine, recipe: MergeRecipe, out: Path | None) -> MergeReport:
        gathered, tally = self.gathered, engine.tally
        inputs = gathered.ingredients.inputs
        contents = [collected.hexdigest() for collected in engine.input_hashes]
        return MergeReport(
            out=out,
            recipe=recipe,
            checksum=engine.checksum.hexdigest(),
            leaves={content: checkpoint.path for content, checkpoint in zip(contents, inputs, strict=True)},
            num_tensors=len(gathered.plan.tensors),
            num_coordinates=tally.num_floats,
            num_nonzero=tally.nonzero,
            copies={str(copy.path): str(leaf.checkpoint.path) for leaf in gathered.leaves for copy in leaf.copies},
            respelled=gathered.plan.respelled,
            partly_held=gathered.plan.partly_held,
            from_base=gathered.plan.from_base,
            without_base=gathered.plan.without_base,
            pruned=gathered.plan.pruned,
            skipped=gathered.plan.skipped,
            left_out={str(checkpoint.path): checkpoint.left_out for checkpoint in inputs if checkpoint.left_out},
            vanished=dict(sorted(tally.vanished.items())),
            non_finite=dict(sorted(tally.non_finite.items())),
            chosen_integers=dict(sorted(tally.chosen_integers.items())),
            matched=gathered.plan.matched,
            mixed=gathered.mixed,
            weights_rounded=gathered.weights_rounded,
            bytes_read=gathered.ingredients.input_bytes,
            bytes_written=sum(result.size_bytes for result in self._results),
            seconds=time.monotonic() - self.began,
        )


def _remember(known: KnownFiles, ingredients: Ingredients, report: MergeReport) -> None:
    """So that a later merge of the result, or `verify`, finds what it needs."""
    for content, checkpoint in zip(report.leaves, ingredients.inputs, strict=True):
        known.remember(checkpoint, content)
    for extra, content_of_extra in ((ingredients.base, report.recipe.base), (ingredients.mask, report.recipe.mask)):
        if extra is not None and content_of_extra is not None:
            known.remember(extra, content_of_extra)


def _unknown(gathered: Gathered) -> MergeRecipe:
    """The recipe with made-up hashes: as long as the real one."""
    extras = [None if extra is None else UNKNOWN for extra in (gathered.ingredients.base, gathered.ingredients.mask)]
    return gathered.recipe([f"{number:064x}" for number in range(len(gathered.leaves))], *extras)


def result_metadata(carried: Mapping[str, str], recipe: MergeRecipe, checksum: str) -> dict[str, str]:
    return {**carried, METADATA_KEY: recipe.to_metadata(), CHECKSUM_KEY: checksum}


def carried_metadata(leaves: Sequence[OpenLeaf]) -> dict[str, str]:
    """What all inputs say alike; a copy that says nothing does not unsay it.

    `format` is what loaders of published models ask for.
    """
    said = [_said([leaf.checkpoint, *leaf.others]) for leaf in leaves]
    alike = {key: text for key, text in said[0].items() if all(other.get(key) == text for other in said)}
    return {"format": "pt", **alike}


def _said(copies: Sequence[Checkpoint]) -> dict[str, str]:
    """What the files that stand for one leaf say, where they do not contradict each other."""
    texts: dict[str, set[str]] = {}
    for key, text in (item for copy in copies for item in copy.metadata.items()):
        if key not in (METADATA_KEY, CHECKSUM_KEY, ADAPTERS_KEY, STACK_KEY):
            texts.setdefault(key, set()).add(text)
    return {key: text for key, (text, *more) in texts.items() if not more}


def _tokenizer(matching: Matching | None, companions: Carried, out: Path) -> Mapping[str, bytes]:
    """Texts of a tokenizer that is none of the inputs'."""
    if matching is None or not matching.has_new:
        return {}
    if is_file_name(out):
        raise CheckpointError(f"a union has a tokenizer of its own, and {out} is one file. Name a folder.")
    return matching.tokenizer(companions.files)


def _config(
    companions: Carried, results: Sequence[TensorInfo], engine: Engine, plan: Plan
) -> tuple[dict[str, bytes], tuple[model_config.Change, ...]]:
    """The configuration in the result, if it has to say something else than it did, and what."""
    text = model_config.read_config(companions.files)
    if text is None:
        return {}, ()
    others = [model_config.read_config(one.files) for one in companions.inputs]
    num_rows = None if plan.matched is None else plan.matched.num_rows
    text, changes = model_config.agree(text, results, engine.checksum.is_same, others, num_rows, plan.skipped)
    return ({model_config.NAME: text} if changes else {}), changes

"""Print the report of a merge, or the plan of a dry run. A *weight* here is a source's merge coefficient.

`spikemesh merge` calls this. Paths and tensor names are untrusted, so they are escaped before they reach the terminal.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import fields
from typing import TYPE_CHECKING

from spikemesh.ui.cli.render.text import describe_ignored, escape_name, format_names, print_json, select_fields
from spikemesh.utils.units import format_bytes, format_count

if TYPE_CHECKING:
    from spikemesh.checkpoint import MergeReport, Preview
    from spikemesh.checkpoint.hf.auxiliary_files import AuxFolder
    from spikemesh.checkpoint.hf.model_config import ConfigChange


def print_merge_report(report: MergeReport, *, as_json: bool) -> None:
    """Print what a merge has done."""
    if as_json:
        print_json(_build_json(report))
        return
    rate = (report.bytes_read + report.bytes_written) / max(report.seconds, 1e-9)
    print(
        f"{escape_name(str(report.out))}: {format_count(report.num_tensors, 'tensor')}, "
        f"{format_bytes(report.bytes_written)}, {report.density:.1%} nonzero; {report.recipe.method} of "
        f"{format_count(len(report.sources), 'checkpoint')} in {report.seconds:.1f} s ({format_bytes(rate)}/s)."
    )
    for source in sorted(report.recipe.sources):
        path = escape_name(report.sources[source.content_hash])
        print(f"  weight {source.weight}  hash {source.content_hash[:16]}  {path}")
    for line in _iter_notes(report):
        print(line)
    _print_aux_files(report.aux_files, report.config_changes)
    for warning in report.warnings:
        print(f"Warning: {escape_name(warning)}")


def _build_json(report: MergeReport) -> dict[str, object]:
    return {
        **select_fields(report, "out", "checksum"),
        **select_fields(report.recipe, "method", "base", "mask", "dtype"),
        "sources": [
            {"content_hash": source.content_hash, "weight": source.weight, "path": report.sources[source.content_hash]}
            for source in sorted(report.recipe.sources)
        ],
        **report.recipe.get_options(),
        **select_fields(report, "weights_rounded", "copies"),
        **select_fields(report, "num_tensors", "density", "partial_tensors", "from_base", "missing_from_base"),
        **select_fields(report, "pruned", "excluded", "integer_conflicts", "non_finite", "ignored", "underflows"),
        **select_fields(report, "statistics", "warnings"),
        "aux_files": _build_aux_json(report.aux_files, report.config_changes),
        **select_fields(report, "bytes_read", "bytes_written", "seconds"),
    }


def _iter_notes(report: MergeReport) -> Iterator[str]:
    """Yield one line for each thing that the merge did other than combining matching tensors."""
    from spikemesh.checkpoint.recipe import BASE

    recipe = report.recipe
    for path, original in report.copies.items():
        yield f"{escape_name(path)} is a copy of {escape_name(original)} and counts once (any --weight values add up)."
    if recipe.base is not None and recipe.base in report.sources:
        yield f"{escape_name(report.sources[recipe.base])} is identical to the base, so it contributes no change."
    if recipe.strip_prefix:
        yield f"Removed from the start of tensor names: {', '.join(map(repr, recipe.strip_prefix))}."
    if report.weights_rounded:
        yield "The merge weights had too many digits for exact arithmetic and were rounded to the values above."
    partial = report.partial_tensors
    if partial:
        total = format_count(report.num_tensors, "tensor")
        yield f"Kept {len(partial)} of {total} although some inputs lack them: {format_names(partial)}."
    if report.from_base:
        yield f"Copied {format_count(len(report.from_base), 'tensor')} from the base: {format_names(report.from_base)}."
    if report.missing_from_base:
        yield f"Merged directly, because the base lacks these tensors: {format_names(report.missing_from_base)}."
    if report.pruned:
        yield f"Pruned entries were treated as zero in {format_names(report.pruned)}."
    if recipe.max_density is not None:
        yield f"Pruned each merged weight matrix to its largest {100 * recipe.max_density:g}% of values."
    if report.statistics:
        yield f"Running statistics are averaged under every method: {format_names(report.statistics)}."
    paths = {BASE: "the base", **{content_hash: str(path) for content_hash, path in report.sources.items()}}
    for take in recipe.take:
        origins = format_names([paths[content_hash] for content_hash in take.content_hashes])
        yield f"Taken unchanged from {origins}: {escape_name(take.pattern)}."
    if report.excluded:
        yield f"Excluded {format_count(len(report.excluded), 'tensor')}: {format_names(report.excluded)}."
    if report.integer_conflicts:
        choice = "the input with the smallest content hash" if recipe.integers == "first" else "the maximum"
        yield f"Used {choice} for integer tensors that differ: {format_names(report.integer_conflicts)}."
    for path, reasons in report.ignored.items():
        yield from describe_ignored(path, reasons)
    if report.non_finite:
        yield f"{sum(report.non_finite.values())} values are NaN or infinite, in {format_names(report.non_finite)}."
    if report.underflows:
        count = sum(report.underflows.values())
        yield f"{count} values were too small for {recipe.dtype} and became zero, in {format_names(report.underflows)}."


def print_dry_run(plan: Preview, *, as_json: bool) -> None:
    """Print what a merge would do."""
    if as_json:
        result = {field.name: getattr(plan, field.name) for field in fields(plan)}
        print_json(result | {"aux_files": _build_aux_json(plan.aux_files)})
        return
    print(
        f"Would write {format_count(len(plan.tensors), 'tensor')}, {format_bytes(plan.result_bytes)}; "
        f"{plan.method} of {format_count(len(plan.weights), 'checkpoint')}. Nothing was written."
    )
    for path, weight in plan.weights.items():
        print(f"  weight {weight}  {escape_name(path)}")
    for path, original in plan.copies.items():
        print(f"{escape_name(path)} is a copy of {escape_name(original)}.")
    if plan.strip_prefix:
        print(f"Would remove from the start of tensor names: {', '.join(map(repr, plan.strip_prefix))}.")

    # Tensors that are produced in the same way from the same files share a line.
    groups = defaultdict(list)
    for tensor in plan.tensors:
        groups[tensor.action, tensor.sources].append(tensor.name)
    for (action, sources), names in groups.items():
        origins = ", ".join(map(escape_name, sources))
        print(f"{len(names)} {action}, from {origins}: {format_names(names)}.")

    if plan.excluded:
        print(f"Would exclude {format_count(len(plan.excluded), 'tensor')}: {format_names(plan.excluded)}.")
    for path, reasons in plan.ignored.items():
        for line in describe_ignored(path, reasons):
            print(line)
    _print_aux_files(plan.aux_files)
    for warning in plan.warnings:
        print(f"Warning: {escape_name(warning)}")


def _build_aux_json(aux: AuxFolder | None, changes: Sequence[ConfigChange] = ()) -> dict[str, object] | None:
    """Return the value of `aux_files` in a JSON report."""
    if aux is None:
        return None
    return {
        **select_fields(aux, "folder", "skipped", "submodels"),
        "files": sorted(aux.files),
        "config_changes": changes,
    }


def _print_aux_files(aux: AuxFolder | None, changes: Sequence[ConfigChange] = ()) -> None:
    """Print where the auxiliary files come from, what was updated in `config.json`, and what was skipped."""
    from spikemesh.checkpoint.hf.chat import GENERATION_CONFIG, STOP_KEY

    if aux is None:
        return
    folder = escape_name(aux.folder)
    if aux.files:
        print(f"Config and tokenizer files come from {folder}: {format_names(sorted(aux.files))}.")
    for change in changes:
        if change.key == STOP_KEY:
            print(f"The stop tokens in {GENERATION_CONFIG} are those of all inputs: {change.after}.")
        else:
            print(f"Changed {change.key} in config.json from {change.before} to {change.after} to match the tensors.")
    if aux.skipped:
        print(f"Not copied from {folder}: {format_names(aux.skipped)}.")
    if aux.submodels:
        submodels = format_names(aux.submodels)
        print(f"These subfolders of {folder} have their own weights, and must be merged separately: {submodels}.")

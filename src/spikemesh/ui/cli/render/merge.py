"""Print the report of a merge. A *weight* here is a source's merge coefficient."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from spikemesh.ui.cli.render.auxiliary_files import build_aux_json, print_aux_files
from spikemesh.ui.cli.render.text import (
    describe_copy,
    describe_ignored,
    escape_name,
    format_names,
    print_json,
    print_warnings,
    select_fields,
)
from spikemesh.utils.units import format_bytes, format_count

if TYPE_CHECKING:
    from spikemesh.checkpoint import MergeReport


def print_merge_report(report: MergeReport, *, as_json: bool) -> None:
    """Print a merge report as text or JSON."""
    if as_json:
        print_json(_build_json(report))
    else:
        _print_summary(report)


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
        "aux_files": build_aux_json(report.aux_files, report.config_changes),
        **select_fields(report, "bytes_read", "bytes_written", "seconds"),
    }


def _print_summary(report: MergeReport) -> None:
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
    print_aux_files(report.aux_files, report.config_changes)
    print_warnings(report.warnings)


def _iter_notes(report: MergeReport) -> Iterator[str]:
    """Yield one line for each thing that the merge did other than combining matching tensors."""
    from spikemesh.checkpoint.recipe import BASE

    recipe = report.recipe
    for path, original in report.copies.items():
        yield describe_copy(path, original)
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

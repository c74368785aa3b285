"""What `merge` of whole checkpoints says of its result."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from typing import TYPE_CHECKING

import msgspec
from rich.filesize import decimal

from spikemesh.cli.render.auxiliary_files import carried_facts, print_carried
from spikemesh.cli.render.text import counted, encoded, respelled, shown, some
from spikemesh.cli.render.vocabulary import mixed_said, rows_said

if TYPE_CHECKING:
    from spikemesh.checkpoint import MergeReport
    from spikemesh.train import CalibrationReport


def say_merged(report: MergeReport, calibration: CalibrationReport | None = None, *, as_json: bool) -> None:
    """For programs, or for people."""
    if as_json:
        print(msgspec.json.encode(_facts(report, calibration), enc_hook=encoded).decode())
    else:
        _print(report, calibration)


def _facts(report: MergeReport, calibration: CalibrationReport | None) -> dict[str, object]:
    return {
        "out": report.out,
        "checksum": report.checksum,
        "rule": report.recipe.rule,
        "base": report.recipe.base,
        "mask": report.recipe.mask,
        "dtype": report.recipe.dtype,
        "leaves": [
            {"content": leaf.content, "weight": leaf.weight, "path": report.leaves[leaf.content]}
            for leaf in sorted(report.recipe.leaves)
        ],
        **report.recipe.options(),
        "matched": report.matched,
        "mixed": report.mixed,
        "weights_rounded": report.weights_rounded,
        "copies": report.copies,
        "respelled": report.respelled,
        "num_tensors": report.num_tensors,
        "density": report.density,
        "partly_held": report.partly_held,
        "from_base": report.from_base,
        "without_base": report.without_base,
        "pruned": report.pruned,
        "skipped": report.skipped,
        "chosen_integers": report.chosen_integers,
        "non_finite": report.non_finite,
        "left_out": report.left_out,
        "vanished": report.vanished,
        **carried_facts(report.companions, report.config_changes),
        "bytes_read": report.bytes_read,
        "bytes_written": report.bytes_written,
        "seconds": report.seconds,
        "calibration": None if calibration is None else [asdict(refit) for refit in calibration.refits],
    }


def _print(report: MergeReport, calibration: CalibrationReport | None) -> None:
    rate = (report.bytes_read + report.bytes_written) / 1e9 / max(report.seconds, 1e-9)
    print(
        f"{shown(str(report.out))}: {counted(report.num_tensors, 'tensor')}, {decimal(report.bytes_written)}, "
        f"{report.density:.1%} not zero; {report.recipe.rule} of {counted(len(report.leaves), 'checkpoint')} in "
        f"{report.seconds:.1f} s ({rate:.1f} GB/s)."
    )
    for leaf in sorted(report.recipe.leaves):
        print(f"  weight {leaf.weight}  content {leaf.content[:16]}  {shown(report.leaves[leaf.content])}")
    for line in _remarks(report):
        print(line)
    print_carried(report.companions, report.config_changes)
    if calibration is not None:
        print(
            f"Calibrated: firing rates were up to {calibration.shift_before:.1%} from the inputs' mean, now "
            f"{calibration.shift_after:.1%}."
        )
        if calibration.unreached:
            print(f"No threshold reaches the mean rate in {some(calibration.unreached)}.")


def _remarks(report: MergeReport) -> Iterator[str]:
    """What else its user should know, a line each."""
    from spikemesh.checkpoint.recipe import BASE

    recipe = report.recipe
    for path, original in report.copies.items():
        yield f"{shown(path)} is a copy of {shown(original)} and counts once (given weights add up)."
    if recipe.base is not None and recipe.base in report.leaves:
        yield f"{shown(report.leaves[recipe.base])} is the base itself, so no change comes from it."
    for path, respelling in report.respelled.items():
        yield f"Names in {shown(path)}: {respelled(respelling)}."
    if report.matched is not None:
        yield from rows_said(report.matched)
    if report.mixed is not None:
        yield mixed_said(report.mixed)
    if report.weights_rounded:
        yield "The weights have more digits than fit together, and were rounded to those above."
    if report.partly_held:
        num, of = len(report.partly_held), report.num_tensors
        yield f"Not in all inputs, and kept ({num} of {counted(of, 'tensor')}): {some(report.partly_held)}."
    if report.from_base:
        yield f"As in the base ({counted(len(report.from_base), 'tensor')}): {some(report.from_base)}."
    if report.without_base:
        yield f"Not in the base, so their values were merged and not their changes: {some(report.without_base)}."
    if report.pruned:
        yield f"What was pruned away counts as zero in {some(report.pruned)}."
    paths = {BASE: "the base", **{content: str(path) for content, path in report.leaves.items()}}
    for take in recipe.take:
        yield f"Taken as they are from {some([paths[content] for content in take.contents])}: {shown(take.pattern)}."
    for weight in recipe.weight_of:
        yield f"In {shown(weight.pattern)} the weight of {shown(paths[weight.content])} is {weight.weight}."
    if report.skipped:
        yield f"Left out, as was asked for ({counted(len(report.skipped), 'tensor')}): {some(report.skipped)}."
    if report.chosen_integers:
        chosen = {"first": "those of the input with the smallest content hash"}.get(recipe.integers, "the larger")
        yield f"Integers that differ, of which {chosen} were taken: {some(report.chosen_integers)}."
    for path, names in report.left_out.items():
        yield f"Left out of {shown(path)}, as no tensor of the checkpoint: {some(names)}."
    if report.non_finite:
        total = sum(report.non_finite.values())
        yield f"{total} values are NaN or infinite, in {some(report.non_finite)}."
    if report.vanished:
        total = sum(report.vanished.values())
        yield f"{total} values were too small for {recipe.dtype} and became zero, in {some(report.vanished)}."
    if recipe.rule == "slerp":
        yield "slerp is a rule for two: what was merged by it cannot be regrouped, only repeated."

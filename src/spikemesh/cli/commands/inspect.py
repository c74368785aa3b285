"""`spikemesh inspect`: what is in a checkpoint."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer
from rich.filesize import decimal

from spikemesh.cli.render.text import counted, encoded, shown
from spikemesh.report.formatting import bytes_text, percent_text
from spikemesh.report.progress import shown_progress
from spikemesh.run.config.presets import PRESET_NAMES, find_preset

if TYPE_CHECKING:
    from spikemesh.checkpoint import InspectReport, TensorReport
    from spikemesh.run.size import Size

HEADINGS = ("tensor", "type", "shape", "not zero", "smallest", "largest", "NaN", "infinite")
LEFT = 3
"""So many columns are aligned to the left."""


def inspect(
    path: Annotated[
        Path | None, typer.Argument(help="A checkpoint: .safetensors, .pt, .bin, an index, or a folder.")
    ] = None,
    recipe: Annotated[
        bool, typer.Option("--recipe", help="Print what it was merged from as TOML, for `merge --recipe`.")
    ] = False,
    preset: Annotated[
        str | None,
        typer.Option(help=f"Say how large a model would be instead: {', '.join(PRESET_NAMES)}, or a TOML file."),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="For programs.")] = False,
) -> None:
    """Say what is in a checkpoint, or what a preset comes to.

    Tensors, types, densities, value ranges, what is not finite, and what it was merged from.
    """
    if (path is None) == (preset is None) or (recipe and path is None):
        raise typer.BadParameter("expected a checkpoint or --preset, and --recipe with a checkpoint alone")
    if path is None:
        _inspect_preset(str(preset), as_json=as_json)
        return
    from spikemesh.checkpoint import inspect as run

    if recipe:
        _print_recipe(path)
        return
    with shown_progress(hidden=as_json) as progress:
        report = run(path, progress=progress)
    if as_json:
        print(msgspec.json.encode(_facts(report), enc_hook=encoded).decode())
    else:
        _print(report)


def _inspect_preset(preset: str, *, as_json: bool) -> None:
    from spikemesh.cli.options import checked  # needs more than merging does, as does a model
    from spikemesh.run.size import size_of

    size = size_of(*checked(find_preset, preset))
    if as_json:
        print(msgspec.json.encode({"preset": preset, **msgspec.to_builtins(size)}).decode())
        return
    print(f"{shown(preset)}: {size.family}, {counted(size.num_blocks, 'block')}, {size.num_neurons:,} neurons")
    for name, text in _size_rows(size):
        print(f"  {name:<17}{text}")


def _size_rows(size: Size) -> Iterator[tuple[str, str]]:
    yield "places", f"{size.num_places:,}"
    yield "synapses", f"{size.num_synapses:,}, {percent_text(size.num_synapses / size.num_places)} of the places"
    yield "other numbers", f"{size.num_others:,}: tables, thresholds, leaks"
    yield "trained", f"{size.num_trained:,} numbers"
    yield "memory to train", f"{bytes_text(size.train_bytes)}, of a volunteer on a CPU"
    yield "memory to run", f"{bytes_text(size.run_bytes)}; the model file has {bytes_text(size.file_bytes)}"
    yield "a byte of text", f"{size.operations:,} operations, {size.synaptic_events:,} of them synaptic events"
    yield "a contribution", bytes_text(size.contribution_bytes)


def _print_recipe(path: Path) -> None:
    from spikemesh.checkpoint import recipe_of, seen_names, to_toml

    recipe = recipe_of(path)
    print(to_toml(recipe, seen_names(recipe)), end="")


def _facts(report: InspectReport) -> dict[str, object]:
    from spikemesh.checkpoint import MergeRecipe

    recipe = report.recipe
    return {
        "path": report.path,
        "content": report.content,
        "checksum": report.checksum,
        "size_bytes": report.size_bytes,
        "num_elements": report.num_elements,
        "density": report.density,
        "non_finite": report.num_non_finite,
        "tensors": [
            {
                "name": tensor.name,
                "type": tensor.element,
                "shape": tensor.shape,
                "density": tensor.density,
                "non_finite": tensor.num_non_finite,
                "nan": tensor.num_nan,
                "infinite": tensor.num_infinite,
                "smallest": tensor.smallest,
                "largest": tensor.largest,
            }
            for tensor in report.tensors
        ],
        "left_out": report.left_out,
        "merged": None
        if recipe is None
        else {
            "rule": recipe.rule,
            "dtype": recipe.dtype,
            "base": recipe.base,
            "mask": recipe.mask,
            **(recipe.options() if isinstance(recipe, MergeRecipe) else {}),
            "unchanged": report.unchanged,
            "leaves": [
                {"content": leaf.content, "weight": leaf.weight, "path": report.found[leaf.content]}
                for leaf in report.leaves
            ],
        },
    }


def _table(report: InspectReport) -> Iterator[str]:
    """As wide as it is: a terminal folds it, and 20,000 rows are no more work than their facts."""
    rows = [HEADINGS, *map(_row, report.tensors)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        padded = zip(row, widths, strict=True)
        cells = [cell.ljust(width) if i < LEFT else cell.rjust(width) for i, (cell, width) in enumerate(padded)]
        yield "  ".join(cells).rstrip()


def _row(tensor: TensorReport) -> tuple[str, ...]:
    return (
        shown(tensor.name),
        tensor.element,
        "x".join(map(str, tensor.shape)) or "one",
        f"{tensor.density:.2%}",
        f"{tensor.smallest:.4g}",
        f"{tensor.largest:.4g}",
        str(tensor.num_nan or ""),
        str(tensor.num_infinite or ""),
    )


def _print(report: InspectReport) -> None:
    from spikemesh.checkpoint import MergeRecipe

    for line in _table(report):
        print(line)
    print(
        f"{shown(report.path)}: {counted(len(report.tensors), 'tensor')}, {counted(report.num_elements, 'element')}, "
        f"{decimal(report.size_bytes)}, {report.density:.2%} not zero, "
        f"{report.num_non_finite} not finite; content {report.content}."
    )
    if report.left_out:
        print(f"Beside them {len(report.left_out)} values that are no tensors of the checkpoint.")
    recipe = report.recipe
    if recipe is None:
        return
    print(
        f"Merged by {recipe.rule} from {counted(len(recipe.leaves), 'checkpoint')}"
        + (f" against the base {recipe.base[:16]}" if recipe.base else "")
        + (", rows matched by tokens" if isinstance(recipe, MergeRecipe) and recipe.vocab else "")
        + (":" if report.unchanged else ", and changed since then:")
    )
    for leaf in report.leaves:
        where = shown(report.found[leaf.content] or "not seen on this machine")
        print(f"  weight {leaf.weight}  content {leaf.content[:16]}  {where}")

"""`spikemesh inspect`: describe a checkpoint."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from spikemesh.errors import InvalidData
from spikemesh.models.spiking.pretrained import find_model
from spikemesh.ui.cli.render.text import (
    describe_ignored,
    escape_name,
    print_json,
    print_table,
    select_fields,
)
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.units import format_bytes, format_count, format_model_size

if TYPE_CHECKING:
    from spikemesh.checkpoint import InspectReport, TensorReport

NUMBERS = ("nonzero", "min", "max", "NaN", "infinite")


def inspect(
    path: Annotated[
        Path,
        typer.Argument(
            metavar="PATH",
            help="A checkpoint: a .safetensors, .pt, .bin or .index.json file, a folder, hf:OWNER/NAME, or "
            "`storybook` for the shipped model.",
        ),
    ],
    as_json: Annotated[bool, typer.Option("--json", help="Print the report as JSON.")] = False,
) -> None:
    """Describe a checkpoint.

    This lists each tensor's dtype, shape, fraction of nonzero values, range, and number of NaN and infinite values. For
    the output of `spikemesh merge`, it also lists the content hashes of the checkpoints that were merged.
    """
    from spikemesh.checkpoint import inspect as run

    with show_progress(hidden=as_json) as progress:
        report = run(find_model(path), progress=progress)
    model = _describe_model(report.path)
    if as_json:
        print_json({**_build_json(report), "model": model})
        return
    _print_report(report)
    if model is not None:
        size = format_model_size(model["num_parameters"], model["num_weights"])
        tokenizer = f"a tokenizer of {model['tokenizer_size']:,} tokens"
        print(f"A spikemesh model with {size} and {tokenizer}. Weight format: {model['weight_format']}.")


def _describe_model(path: Path) -> dict[str, Any] | None:
    """Return the sizes and weight format of a spikemesh model, or None if `path` holds no usable one."""
    from spikemesh.checkpoint import open_checkpoint
    from spikemesh.models.spiking.merging import is_export
    from spikemesh.models.spiking.model import MODEL_KEY, read_model_file

    with closing(open_checkpoint(path)) as checkpoint:
        if MODEL_KEY not in checkpoint.metadata and not is_export(checkpoint):
            return None
    try:
        weights = read_model_file(checkpoint.files[0].path)
    except InvalidData:  # `inspect` is how users examine damaged files.
        return None
    return {
        "num_weights": weights.config.layout.num_weights,
        "num_parameters": weights.config.layout.num_parameters,
        "vocab_size": weights.config.vocab_size,
        "tokenizer_size": len(weights.config.tokenizer),
        "weight_format": weights.weight_format,
    }


def _build_json(report: InspectReport) -> dict[str, object]:
    return {
        **select_fields(report, "path", "content_hash", "checksum", "size_bytes", "num_elements", "density"),
        "non_finite": report.num_non_finite,
        "tensors": [
            {
                **select_fields(tensor, "name", "dtype", "shape", "density"),
                "non_finite": tensor.num_non_finite,
                "nan": tensor.num_nan,
                "infinite": tensor.num_infinite,
                "min": tensor.smallest,
                "max": tensor.largest,
            }
            for tensor in report.tensors
        ],
        "ignored": report.ignored,
        "merged": _build_recipe_json(report),
    }


def _build_recipe_json(report: InspectReport) -> dict[str, object] | None:
    recipe = report.recipe
    if recipe is None:
        return None
    return {
        **select_fields(recipe, "method", "dtype", "base", "mask"),
        **recipe.get_options(),
        "unchanged": report.unchanged,
        "sources": report.sources,
    }


def _format_row(tensor: TensorReport) -> tuple[str, ...]:
    return (
        tensor.name,
        tensor.dtype,
        "x".join(map(str, tensor.shape)) or "scalar",
        f"{tensor.density:.2%}",
        f"{tensor.smallest:.4g}",
        f"{tensor.largest:.4g}",
        str(tensor.num_nan or ""),
        str(tensor.num_infinite or ""),
    )


def _print_report(report: InspectReport) -> None:
    print_table(("tensor", "dtype", "shape", *NUMBERS), map(_format_row, report.tensors), right=NUMBERS)
    print(
        f"{escape_name(report.path)}: {format_count(len(report.tensors), 'tensor')}, "
        f"{format_count(report.num_elements, 'element')}, {format_bytes(report.size_bytes)}, "
        f"{report.density:.2%} nonzero, {report.num_non_finite} non-finite; content hash {report.content_hash}."
    )
    for line in describe_ignored(str(report.path), report.ignored):
        print(line)
    recipe = report.recipe
    if recipe is None:
        return
    heading = f"Merged by {recipe.method} from {format_count(len(recipe.sources), 'checkpoint')}"
    if recipe.base:
        heading += f" against the base {recipe.base[:16]}"
    if not report.unchanged:  # The tensors no longer match the checksum that the merge wrote into the file.
        heading += ", and modified since"
    print(f"{heading}:")  # The merged checkpoints follow, one per line.
    for source in report.sources:
        print(f"  weight {source.weight}  hash {source.content_hash[:16]}")

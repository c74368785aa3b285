"""`spikemesh eval`: measure a model's loss on every byte of a dataset."""

from __future__ import annotations

import sys
from itertools import islice
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from spikemesh.ui.cli.arguments import usage_errors
from spikemesh.ui.cli.options import (
    COLUMN_HELP,
    DATA_FORMATS_HELP,
    JSON_OPTION,
    MODEL_ARGUMENT,
    complete_device,
    join_columns,
)
from spikemesh.ui.cli.render.text import escape_name, print_json
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.units import ID_DIGITS, format_count

MAX_LISTED = 10
"""The number of skipped files that are named. `--json` lists all of them."""


def eval(
    source: Annotated[Path, MODEL_ARGUMENT],
    data: Annotated[
        str | None,
        typer.Option(metavar="DATASET", help=f"Text to score. {DATA_FORMATS_HELP} Default: the run's validation set."),
    ] = None,
    column: Annotated[list[str] | None, typer.Option(help=f"{COLUMN_HELP} Default: text.")] = None,
    device: Annotated[
        str, typer.Option(help="auto, cpu, cuda, cuda:N, xpu or mps.", autocompletion=complete_device)
    ] = "auto",
    as_json: Annotated[bool, JSON_OPTION] = False,
) -> None:
    """Measure a model's loss on a dataset.

    Every byte is scored, so use text that the model was not trained on. A recurrent state is carried through each
    document (a row of a table, or up to 1 MiB of a text file). The loss is given per byte, so models with different
    tokenizers can be compared. For the word perplexity, words are separated by whitespace. If the dataset has splits,
    only the test split is scored.

    \b
    Examples:
      spikemesh eval my-run
      spikemesh eval my-run --data test.txt
      spikemesh eval model.safetensors --data test.parquet --column content --json
    """
    from spikemesh.models.evaluation import check_device, evaluate

    with usage_errors("--device"):
        check_device(device)
    with show_progress() as progress:
        result = evaluate(source, data, column=join_columns(column) or "text", device=device, progress=progress)
    if as_json:
        skipped = {escape_name(name): escape_name(reason) for name, reason in result.skipped.items()}
        print_json(msgspec.structs.replace(result, skipped=skipped))
        return
    for name, reason in islice(result.skipped.items(), MAX_LISTED):
        print(escape_name(f"skipped {name}: {reason}"), file=sys.stderr)
    if len(result.skipped) > MAX_LISTED:
        print(f"skipped {len(result.skipped) - MAX_LISTED} more; --json lists all of them", file=sys.stderr)
    perplexity = "undefined, because the text has too few spaces between words"
    if result.word_perplexity is not None:
        perplexity = f"{result.word_perplexity:,.6g}"
    print(f"bits per byte    {result.bits_per_byte:.4f}")
    print(f"word perplexity  {perplexity}")
    print(f"bytes            {result.num_bytes:,} in {format_count(result.num_documents, 'document')}")
    print(f"tokens           {result.num_tokens:,} ({result.num_bytes / result.num_tokens:.2f} bytes per token)")
    if result.digest is not None:
        print(f"model digest     {result.digest[:ID_DIGITS]}, scored on the run's validation set")

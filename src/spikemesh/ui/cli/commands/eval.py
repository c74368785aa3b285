"""`spikemesh eval`: measure a model's loss on every byte of a dataset."""

from __future__ import annotations

import sys
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from spikemesh.ui.cli.arguments import refuse_options, usage_errors
from spikemesh.ui.cli.options import (
    COLUMN_HELP,
    DATA_FORMATS_HELP,
    JSON_OPTION,
    MODEL_ARGUMENT,
    complete_device,
    join_columns,
)
from spikemesh.ui.cli.render.text import escape_name, print_json, print_table
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.units import ID_DIGITS, format_count

if TYPE_CHECKING:
    from spikemesh.models.tasks import TaskResults

_task_option = partial(typer.Option, rich_help_panel="Standard tasks")

MAX_LISTED = 10
"""The number of skipped files that are named. `--json` lists all of them."""


def eval(
    context: typer.Context,
    source: Annotated[Path, MODEL_ARGUMENT],
    data: Annotated[
        str | None,
        typer.Option(metavar="DATASET", help=f"Text to score. {DATA_FORMATS_HELP} Default: the run's validation set."),
    ] = None,
    column: Annotated[list[str] | None, typer.Option(help=f"{COLUMN_HELP} Default: text.")] = None,
    accept_data: Annotated[bool, typer.Option("--accept-data", help="Skip text that is not UTF-8.")] = False,
    device: Annotated[
        str, typer.Option(help="auto, cpu, cuda, cuda:N, xpu or mps.", autocompletion=complete_device)
    ] = "auto",
    tasks: Annotated[
        list[str] | None,
        _task_option(metavar="NAMES", help="Run these tasks of lm-eval instead, such as piqa,lambada_openai."),
    ] = None,
    include_path: Annotated[Path | None, _task_option(metavar="FOLDER", help="A folder with your own tasks.")] = None,
    num_fewshot: Annotated[
        int | None, _task_option(min=0, help="Solved examples in each prompt. Default: the task's.")
    ] = None,
    limit: Annotated[int | None, _task_option(min=1, help="Score only this many examples of each task.")] = None,
    as_json: Annotated[bool, JSON_OPTION] = False,
) -> None:
    """Measure a model's loss on a dataset, or its scores on standard tasks.

    Every byte is scored, so use text that the model was not trained on. A recurrent state is carried through each
    document (a row of a table, or up to 1 MiB of a text file). The loss is given per byte, so models with different
    tokenizers can be compared. For the word perplexity, words are separated by whitespace. If the dataset has splits,
    only the test split is scored.

    The scores of --tasks go into the model card of an export. A run keeps them for any export of the same weights.

    \b
    Examples:
      spikemesh eval my-run
      spikemesh eval my-run --data test.txt
      spikemesh eval model.safetensors --data test.parquet --column content --json
      spikemesh eval hf:EleutherAI/pythia-14m --tasks piqa,lambada_openai
    """
    from spikemesh.models.evaluation import check_device, evaluate

    with usage_errors("--device"):
        check_device(device)
    if tasks is not None:
        from spikemesh.models.tasks import evaluate_tasks

        refuse_options(context, ["data", "column", "accept_data"], "cannot be combined with --tasks")
        with show_progress() as progress, usage_errors():
            results = evaluate_tasks(
                source,
                ",".join(tasks),
                include_path=include_path,
                num_fewshot=num_fewshot,
                limit=limit,
                device=device,
                progress=progress,
            )
        if as_json:
            print_json(results)
        else:
            _print_scores(results)
        return
    refuse_options(context, ["include_path", "num_fewshot", "limit"], "applies only with --tasks")
    columns = join_columns(column) or "text"
    with show_progress() as progress:
        result = evaluate(source, data, column=columns, accept_data=accept_data, device=device, progress=progress)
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


def _print_scores(results: TaskResults) -> None:
    numbers = ("shots", "examples", "value", "standard error")
    rows = [(score.task, score.metric, *score.format_cells()) for score in results.scores]
    print_table(("task", "metric", *numbers), rows, right=numbers)
    if results.saved_in is not None and results.saved_in.is_dir():
        print("the run keeps these scores for the model card of any export of the same weights")
    elif results.saved_in is not None:
        print(f"the scores are now in the model card {escape_name(results.saved_in)}")

"""Options that several verbs take, checked where they are parsed: before anything is written or dialled."""

from __future__ import annotations

import os
from collections.abc import Callable
from enum import StrEnum
from pathlib import Path
from typing import Any, TypeVar

import typer

from spikemesh.errors import CheckpointError
from spikemesh.run.config import parsing
from spikemesh.run.config.presets import PRESET_NAMES

Given = TypeVar("Given")
Checked = TypeVar("Checked")


def checked(check: Callable[[Given], Checked], given: Given, option: str | None = None) -> Checked:
    """`check(given)`; its `ValueError` as one about the arguments."""
    try:
        return check(given)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint=option) from error


MAX_SEED = (1 << 64) - 1


def check_threads(number: int | None) -> int | None:
    """More threads than processors only wait for each other, and a hundred thousand of them end the machine's work."""
    most = os.cpu_count() or 1
    if number is not None and not 0 <= number <= most:
        raise typer.BadParameter(f"expected 0, which leaves it to torch, to {most}, the processors here; got {number}")
    return number


DATA_HELP = (
    "a file or a folder; text in UTF-8 or source code, also as .gz or .zst, or rows of .jsonl or .parquet. Without: "
    "Python's own standard library."
)

COLUMN_OPTION = typer.Option(help="In a .jsonl or .parquet, what holds the text.")

MODEL_ARGUMENT: Any = typer.Argument(help="The folder of a run that you take part in, or a model file.")
PROMPT_OPTION = typer.Option(help="Text to go on from.")
TEMPERATURE_HELP = "0 always takes the likeliest byte."
TEMPERATURE_OPTION = typer.Option(min=0.0, help=TEMPERATURE_HELP)
SEED_OPTION = typer.Option(min=0, max=MAX_SEED, help="The same seed gives the same text.")


class WeightFormat(StrEnum):
    """How each synapse's weight is kept while text is written."""

    FLOAT = "float"
    INT8 = "int8"
    INT4 = "int4"


WEIGHTS_OPTION = typer.Option(help="Round the weights to 8 or 4 bits, with a scale for each neuron.")

FORCE_OPTION = typer.Option("--force", help="Replace the file if it is already there.")


def require_new(out: Path, *, force: bool) -> None:
    """`CheckpointError` if `out` is in the way."""
    if out.is_dir() or (out.exists() and not force):
        raise CheckpointError(f"{out} is already there. Choose another name, or replace a file with --force.")


PRESET_HELP = f"Model and training recipe: {', '.join(PRESET_NAMES)}, or a TOML file."

BUCKET_OPTION: Any = typer.Option(
    help="A folder all can reach: a path on a shared disk, or a URL such as s3://name/folder. Repeat it for more."
)


def bucket_urls(given: list[str] | None) -> tuple[str, ...]:
    """The buckets as they are kept: paths made absolute."""
    return checked(parsing.bucket_urls, given or (), "--bucket")

"""`spikemesh watch`: what the neurons of a model do while it reads a text and goes on with it."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.cli.options import (
    FORCE_OPTION,
    MODEL_ARGUMENT,
    PROMPT_OPTION,
    SEED_OPTION,
    TEMPERATURE_OPTION,
    WEIGHTS_OPTION,
    WeightFormat,
    checked,
    require_new,
)
from spikemesh.cli.streams import can_say
from spikemesh.errors import require
from spikemesh.files import write_file_atomic
from spikemesh.inference.watch import watch as run
from spikemesh.report.formatting import printable
from spikemesh.report.progress import shown_progress
from spikemesh.report.raster import BLOCKS, legend, raster_lines
from spikemesh.run.model_file import read_model

PICTURES = (".svg", ".png")


def _picture(out: Path | None) -> Path | None:
    if out is not None and out.suffix not in PICTURES:
        raise typer.BadParameter(f"expected a name that ends in {' or '.join(PICTURES)}, got {out.name}")
    return out


def watch(
    source: Annotated[Path, MODEL_ARGUMENT],
    prompt: Annotated[str, PROMPT_OPTION] = "def ",
    length: Annotated[int, typer.Option(min=0, help="Bytes to write; with 0 it only reads.")] = 40,
    temperature: Annotated[float, TEMPERATURE_OPTION] = 0.7,
    seed: Annotated[int, SEED_OPTION] = 0,
    weights: Annotated[WeightFormat, WEIGHTS_OPTION] = WeightFormat.FLOAT,
    out: Annotated[
        Path | None, typer.Option("--out", "-o", callback=_picture, help="Draw it into this .svg or .png instead.")
    ] = None,
    force: Annotated[bool, FORCE_OPTION] = False,
) -> None:
    """See a model's neurons fire while it reads a text and goes on with it.

    A line for each byte, in it the spikes of every population, and which earlier byte the model recalled before this
    one came: its share of all that was recalled, its place in the text, and what stood around it.
    """
    if out is not None:
        require_new(out, force=force)
        require("report", what="a picture")
    config, tensors = read_model(source)
    with shown_progress() as progress:
        look = partial(
            run,
            config,
            tensors,
            num_bytes=length,
            temperature=temperature,
            seed=seed,
            weights=weights.value,
            progress=progress,
        )
        watched = checked(look, prompt.encode())
    if out is not None:
        from spikemesh.report.spike_figure import picture

        write_file_atomic(out, picture(watched, out.suffix))
        print(f"{out}: {len(watched.text)} bytes of text, {len(watched.spikes)} populations.")
        return
    plain = not can_say(BLOCKS)
    print(printable(watched.text.decode(errors="replace")), end="\n\n")
    for line in raster_lines(watched, shutil.get_terminal_size().columns, plain=plain):
        print(line)
    print(f"\n{legend(plain=plain)}")

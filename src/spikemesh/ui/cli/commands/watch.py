"""`spikemesh watch`: show a model's spikes while it reads and continues a prompt."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.errors import require_extras
from spikemesh.lm.generation import DEFAULT_TEMPERATURE
from spikemesh.lm.inference.watch import check_length
from spikemesh.lm.inference.watch import watch as run
from spikemesh.lm.loading import read_model
from spikemesh.ui.cli.arguments import usage_errors
from spikemesh.ui.cli.options import (
    FORCE_OPTION,
    MODEL_ARGUMENT,
    PROMPT_OPTION,
    QUANTIZE_OPTION,
    SEED_OPTION,
    TEMPERATURE_OPTION,
    Quantization,
    require_new_file,
)
from spikemesh.ui.cli.streams import can_print
from spikemesh.ui.display.formatting import sanitize_text
from spikemesh.ui.display.progress import show_progress
from spikemesh.ui.display.raster import BLOCKS, format_legend, render_raster
from spikemesh.utils.files import write_file_atomic

IMAGE_SUFFIXES = (".svg", ".png")


def _check_image_suffix(out: Path | None) -> Path | None:
    if out is not None and out.suffix not in IMAGE_SUFFIXES:
        raise typer.BadParameter(f"expected a file name that ends in {' or '.join(IMAGE_SUFFIXES)}, got {out.name}")
    return out


def watch(
    source: Annotated[Path, MODEL_ARGUMENT],
    prompt: Annotated[str, PROMPT_OPTION] = "def ",
    length: Annotated[int, typer.Option(min=0, help="Number of bytes to generate. 0 shows just the prompt.")] = 40,
    temperature: Annotated[float, TEMPERATURE_OPTION] = DEFAULT_TEMPERATURE,
    seed: Annotated[int, SEED_OPTION] = 0,
    quantize: Annotated[Quantization, QUANTIZE_OPTION] = Quantization.NONE,
    out: Annotated[
        Path | None,
        typer.Option("--out", "-o", callback=_check_image_suffix, help="Save an .svg or .png instead of printing."),
    ] = None,
    force: Annotated[bool, FORCE_OPTION] = False,
) -> None:
    """Show a model's spikes as it generates text.

    Each line of the output shows one byte of the text and the spikes that it caused in each layer of neurons.

    Some models have a copy head, which predicts the next byte by attending to earlier bytes and copying them. For these
    models, each line also shows the earlier byte that got the most attention, along with that byte's share of the
    attention, its position and the text around it.

    \b
    Examples:
      spikemesh watch my-run --prompt "import "
      spikemesh watch my-run -o spikes.svg
    """
    with usage_errors():
        check_length(prompt.encode(), length)
    if out is not None:
        require_new_file(out, force=force)
        require_extras("plot", what="saving an image")
    config, tensors = read_model(source, quantize.weight_format)
    text, weight_format = prompt.encode(), quantize.weight_format
    with show_progress() as progress, usage_errors():
        recording = run(
            config,
            tensors,
            text,
            num_bytes=length,
            temperature=temperature,
            seed=seed,
            weight_format=weight_format,
            progress=progress,
        )
    if out is not None:
        from spikemesh.ui.display.spike_figure import SpikeFigure

        write_file_atomic(out, SpikeFigure(recording).render(out.suffix))
        print(f"{out}: {len(recording.text)} bytes of text, {len(recording.spikes)} layers of neurons.")
        return
    plain = not can_print(BLOCKS)
    print(sanitize_text(recording.text.decode(errors="replace")), end="\n\n")
    for line in render_raster(recording, shutil.get_terminal_size().columns, plain=plain):
        print(line)
    print(f"\n{format_legend(plain=plain)}")

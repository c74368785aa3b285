"""`spikemesh generate`: sample text from a model file, or from the latest model in a node's folder."""

from __future__ import annotations

import codecs
import contextlib
import sys
from collections.abc import Iterator
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from spikemesh.lm.generation import DEFAULT_TEMPERATURE
from spikemesh.lm.loading import read_model
from spikemesh.ui.cli.options import (
    MODEL_ARGUMENT,
    PROMPT_OPTION,
    QUANTIZE_OPTION,
    SEED_OPTION,
    TEMPERATURE_OPTION,
    Quantization,
)
from spikemesh.ui.display.formatting import sanitize_text
from spikemesh.utils.files.os_errors import os_errors


def _check_stop_strings(stop: list[str] | None) -> list[str] | None:
    if "" in (stop or ()):
        raise typer.BadParameter("expected a non-empty stop string")
    return stop


def generate(
    source: Annotated[Path, MODEL_ARGUMENT],
    prompt: Annotated[str, PROMPT_OPTION] = "def ",
    prompts: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            exists=True,
            dir_okay=False,
            allow_dash=True,
            help="Read one prompt per line from this file instead of --prompt. Use - for standard input.",
        ),
    ] = None,
    length: Annotated[int, typer.Option(min=1, help="Maximum number of bytes to generate.")] = 200,
    stop: Annotated[
        list[str] | None,
        typer.Option(callback=_check_stop_strings, help="Stop just before this string is generated. Can be repeated."),
    ] = None,
    temperature: Annotated[float, TEMPERATURE_OPTION] = DEFAULT_TEMPERATURE,
    top_k: Annotated[int, typer.Option(min=0, help="Sample only from the k most likely bytes. 0 allows all.")] = 0,
    top_p: Annotated[
        float,
        typer.Option(min=1e-9, max=1.0, help="Sample only from the most likely bytes, up to this total probability."),
    ] = 1.0,
    seed: Annotated[int, SEED_OPTION] = 0,
    quantize: Annotated[Quantization, QUANTIZE_OPTION] = Quantization.NONE,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object per prompt.")] = False,
) -> None:
    """Generate text with a trained model.

    The model generates one byte at a time. It is recurrent, so memory use does not grow with the length of the text.

    \b
    Examples:
      spikemesh generate my-run --prompt "import " --length 400
      spikemesh generate model.safetensors --quantize int4
    """
    from spikemesh.lm.inference import EventEngine, sample

    config, tensors = read_model(source, quantize.weight_format)
    engine = EventEngine(config, tensors, weight_format=quantize.weight_format)
    stops = [text.encode() for text in stop or ()]
    sampler = partial(sample, temperature=temperature, top_k=top_k, top_p=top_p, seed=seed)
    complete = partial(sampler, engine, num_bytes=length, stop=stops)
    all_prompts = _read_lines(prompts) if prompts is not None else iter([prompt.encode()])
    if as_json:
        for prompt_bytes in all_prompts:
            completion = bytes(complete(prompt_bytes)).decode(errors="replace")
            result = {"prompt": prompt_bytes.decode(errors="replace"), "text": completion}
            print(msgspec.json.encode(result).decode(), flush=True)
        return
    for prompt_bytes in all_prompts:
        _stream_text(prompt_bytes, complete(prompt_bytes))


def _read_lines(path: Path) -> Iterator[bytes]:
    """Yield lines as they arrive, so that a caller can wait for one completion before sending the next prompt."""
    with os_errors("reading", path), contextlib.ExitStack() as stack:
        file = sys.stdin.buffer if path == Path("-") else stack.enter_context(path.open("rb"))
        for line in file:
            yield line.removesuffix(b"\n").removesuffix(b"\r")


def _stream_text(prompt: bytes, completion: Iterator[int]) -> None:
    """Print the text as it is generated, in whole UTF-8 characters. On a terminal, control codes are sanitized."""
    decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
    sanitize = sanitize_text if sys.stdout.isatty() else str
    for part in chain([prompt], (bytes([byte]) for byte in completion)):
        if characters := decoder.decode(part):
            print(sanitize(characters), end="", flush=True)
    print(sanitize(decoder.decode(b"", final=True)))

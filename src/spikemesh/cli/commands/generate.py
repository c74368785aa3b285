"""`spikemesh generate`: sample text from a model file, or from the latest model in a node's folder."""

from __future__ import annotations

import codecs
import contextlib
import sys
from collections.abc import Iterator
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from spikemesh.cli.options import (
    COLUMN_HELP,
    MODEL_ARGUMENT,
    PROMPT_OPTION,
    QUANTIZE_OPTION,
    SEED_OPTION,
    TEMPERATURE_HELP,
    Quantization,
)
from spikemesh.cli.render.text import escape_name
from spikemesh.display.formatting import sanitize_text
from spikemesh.display.progress import show_progress
from spikemesh.files.os_errors import os_errors
from spikemesh.run.model_file import build_datastore, get_default_temperature, make_inference_model, read_model

if TYPE_CHECKING:
    from spikemesh.inference import Datastore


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
    temperature: Annotated[
        float | None, typer.Option(min=0.0, help=f"{TEMPERATURE_HELP} Default: 0.7, or 0.2 with --datastore.")
    ] = None,
    top_k: Annotated[int, typer.Option(min=0, help="Sample only from the k most likely bytes. 0 allows all.")] = 0,
    top_p: Annotated[
        float,
        typer.Option(min=1e-9, max=1.0, help="Sample only from the most likely bytes, up to this total probability."),
    ] = 1.0,
    seed: Annotated[int, SEED_OPTION] = 0,
    datastore_path: Annotated[
        Path | None,
        typer.Option(
            "--datastore",
            help="Steer the output toward the wording of this text file or folder. For example, if the output so far "
            "ends in `import nu` and this text contains `import numpy`, then `m` becomes more likely as the next "
            "byte.",
        ),
    ] = None,
    column: Annotated[str, typer.Option(help=f"{COLUMN_HELP} Applies to --datastore.")] = "text",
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
    config, tensors = read_model(source, quantize.weight_format)
    model = make_inference_model(config, tensors, quantize.weight_format)
    datastore = None if datastore_path is None else _load_datastore(datastore_path, column, hidden=as_json)
    from spikemesh.inference import sample

    if temperature is None:
        temperature = get_default_temperature(has_datastore=datastore is not None)
    stops = [text.encode() for text in stop or ()]
    sampler = partial(sample, temperature=temperature, top_k=top_k, top_p=top_p, seed=seed)
    complete = partial(sampler, model, num_bytes=length, stop=stops, datastore=datastore)
    all_prompts = _read_lines(prompts) if prompts is not None else iter([prompt.encode()])
    if as_json:
        for prompt_bytes in all_prompts:
            completion = bytes(complete(prompt_bytes)).decode(errors="replace")
            result = {"prompt": prompt_bytes.decode(errors="replace"), "text": completion}
            print(msgspec.json.encode(result).decode(), flush=True)
        return
    for prompt_bytes in all_prompts:
        _stream_text(prompt_bytes, complete(prompt_bytes))


def _load_datastore(path: Path, column: str, *, hidden: bool) -> Datastore:
    """Index all text under `path`, so that sampling can favor continuations that occur in that text.

    Skipped files are reported on stderr. `hidden` hides the progress bar.
    """
    from spikemesh.run.monitor.events import DatasetLoaded
    from spikemesh.train import Corpus

    with show_progress(hidden=hidden) as progress:
        corpus = Corpus.load(path, column=column, progress=progress)
        for reason, names in DatasetLoaded.from_corpus(corpus).skipped.items():
            print(escape_name(f"left out of the datastore: {', '.join(names)}: {reason}"), file=sys.stderr)
        return build_datastore(corpus, progress)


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

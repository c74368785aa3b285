"""`spikemesh generate`: sample text from the merged model of a run's folder, or from a model file."""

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
    MODEL_ARGUMENT,
    PROMPT_OPTION,
    SEED_OPTION,
    TEMPERATURE_HELP,
    WEIGHTS_OPTION,
    WeightFormat,
)
from spikemesh.cli.render.text import shown as shown_name
from spikemesh.files.os_errors import os_errors
from spikemesh.report.formatting import printable
from spikemesh.report.progress import shown_progress
from spikemesh.run.model_file import Tensors, datastore_of, make_reader, read_model, usual_temperature

if TYPE_CHECKING:
    from spikemesh.inference import Datastore
    from spikemesh.models import ModelConfig
    from spikemesh.train import Text


class Losses(msgspec.Struct, frozen=True, kw_only=True):
    """Held-out nats per byte of the model as it is, and with its weights rounded."""

    float_weights: float
    rounded_weights: float | None


def _stops(given: list[str] | None) -> list[str] | None:
    if "" in (given or ()):
        raise typer.BadParameter("expected a text to end before, got an empty one")
    return given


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
            help="Go on from each line of this file instead, or, with -, of standard input.",
        ),
    ] = None,
    length: Annotated[int, typer.Option(min=1, help="Bytes to write at most.")] = 200,
    stop: Annotated[
        list[str] | None, typer.Option(callback=_stops, help="End before this text. Repeat it for more.")
    ] = None,
    temperature: Annotated[
        float | None, typer.Option(min=0.0, help=f"{TEMPERATURE_HELP}  [default: 0.7, or 0.2 with --recall]")
    ] = None,
    top_k: Annotated[int, typer.Option(min=0, help="Draw from so many of the likeliest bytes; 0 from all.")] = 0,
    top_p: Annotated[
        float, typer.Option(min=1e-9, max=1.0, help="Draw from the fewest bytes that are together so probable.")
    ] = 1.0,
    seed: Annotated[int, SEED_OPTION] = 0,
    recall: Annotated[
        Path | None,
        typer.Option(
            metavar="TEXT",
            help="Also go by what follows in this text, a file or folder, where it has the same words.",
        ),
    ] = None,
    weights: Annotated[WeightFormat, WEIGHTS_OPTION] = WeightFormat.FLOAT,
    loss: Annotated[
        Path | None,
        typer.Option(
            metavar="DATA",
            help="Also measure the loss of the model alone on the held-out part of this text, a file or folder.",
        ),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="For programs.")] = False,
) -> None:
    """Write text with the merged model.

    One byte at a time; what the model remembers does not grow with the text.
    """
    text = None if loss is None else _held_out(loss)
    config, tensors = read_model(source)
    model = make_reader(config, tensors, weights.value)
    datastore = None if recall is None else _datastore(recall, hidden=as_json)
    from spikemesh.inference import sample

    write = partial(
        sample,
        model,
        num_bytes=length,
        temperature=usual_temperature(recalls=recall is not None) if temperature is None else temperature,
        seed=seed,
        top_k=top_k,
        top_p=top_p,
        stop=[text.encode() for text in stop or ()],
        datastore=datastore,
    )
    starts = _lines(prompts) if prompts is not None else iter([prompt.encode()])
    if as_json:
        losses = {} if text is None else {"loss": _losses(config, tensors, weights, text, hidden=True)}
        for start in starts:
            answer = {"prompt": start.decode(errors="replace"), "text": bytes(write(start)).decode(errors="replace")}
            print(msgspec.json.encode({**answer, **losses}).decode(), flush=True)
        return
    for start in starts:
        _show(start, write(start))
    if text is not None:
        print(flush=True)
        _print_losses(_losses(config, tensors, weights, text, hidden=False), weights)


def _datastore(path: Path, *, hidden: bool) -> Datastore:
    """Of all text there; what is left out is said beside the text that is written."""
    from spikemesh.run.monitor.events import TextFound
    from spikemesh.train import Corpus

    with shown_progress(hidden=hidden) as progress:
        corpus = Corpus.load(path, progress=progress)
        for why, names in TextFound.of(corpus).left_out.items():
            print(shown_name(f"not recalled from: {', '.join(names)}: {why}"), file=sys.stderr)
        return datastore_of(corpus, progress)


def _lines(path: Path) -> Iterator[bytes]:
    """As they come, so that a program or a person may wait for the answer to one before the next."""
    with os_errors("reading", path), contextlib.ExitStack() as opened:
        file = sys.stdin.buffer if path == Path("-") else opened.enter_context(path.open("rb"))
        for line in file:
            yield line.removesuffix(b"\n").removesuffix(b"\r")


def _show(start: bytes, written: Iterator[int]) -> None:
    """Character by character, never a part of one. A terminal obeys what it is sent, so it is sent plain text alone."""
    decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
    plain = printable if sys.stdout.isatty() else str
    for part in chain([start], (bytes([byte]) for byte in written)):
        if characters := decoder.decode(part):
            print(plain(characters), end="", flush=True)
    print(plain(decoder.decode(b"", final=True)))


def _held_out(data: Path) -> Text:
    from spikemesh.train import Corpus

    return Corpus.load(data).held_out_text


def _losses(config: ModelConfig, tensors: Tensors, weights: WeightFormat, text: Text, *, hidden: bool) -> Losses:
    from spikemesh.inference import EventEngine, engine_loss
    from spikemesh.train import HELD_OUT_BYTES, WINDOW_TOKENS, held_out_windows

    windows = held_out_windows(text, num_bytes=HELD_OUT_BYTES, num_tokens=WINDOW_TOKENS)
    formats = dict.fromkeys([WeightFormat.FLOAT, weights])
    with shown_progress(hidden=hidden) as progress:
        measured = {
            kind: engine_loss(EventEngine(config, tensors, weights=kind.value), windows, progress) for kind in formats
        }
    rounded = None if weights is WeightFormat.FLOAT else measured[weights]
    return Losses(float_weights=measured[WeightFormat.FLOAT], rounded_weights=rounded)


def _print_losses(losses: Losses, weights: WeightFormat) -> None:
    print(f"held-out loss, nats per byte: {losses.float_weights:.4f}", end="")
    if losses.rounded_weights is not None:
        difference = losses.rounded_weights - losses.float_weights
        print(f" with float weights, {losses.rounded_weights:.4f} ({difference:+.4f}) with {weights.value}", end="")
    print()

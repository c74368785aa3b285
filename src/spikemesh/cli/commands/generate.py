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
from msgspec.structs import asdict

from spikemesh.cli.options import (
    MODEL_ARGUMENT,
    PROMPT_OPTION,
    QUANTIZE_OPTION,
    SEED_OPTION,
    TEMPERATURE_HELP,
    Quantization,
)
from spikemesh.cli.render.text import escape_name
from spikemesh.files.os_errors import os_errors
from spikemesh.report.formatting import sanitize_text
from spikemesh.report.progress import show_progress
from spikemesh.run.model_file import Tensors, build_datastore, get_default_temperature, make_inference_model, read_model
from spikemesh.units import nats_to_bits

if TYPE_CHECKING:
    from spikemesh.inference import Datastore
    from spikemesh.models import ModelConfig
    from spikemesh.train import Text


class Losses(msgspec.Struct, frozen=True, kw_only=True):
    """Held-out losses in bits per byte. `quantized_loss_bpb` is None without `--quantize`."""

    loss_bpb: float
    quantized_loss_bpb: float | None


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
    quantize: Annotated[Quantization, QUANTIZE_OPTION] = Quantization.NONE,
    eval_data: Annotated[
        Path | None,
        typer.Option(
            help="Also measure the model's loss on this dataset (a file or folder), in bits per byte. Only about 5% "
            "of the dataset is scored, up to 200 kB. If you trained on this dataset, that 5% was held out. The loss "
            "is measured without --datastore.",
        ),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object per prompt.")] = False,
) -> None:
    """Generate text with a trained model.

    The model generates one byte at a time. It is recurrent, so memory use does not grow with the length of the text.

    \b
    Examples:
      spikemesh generate my-run --prompt "import " --length 400
      spikemesh generate model.safetensors --quantize int4 --eval-data ./books
    """
    text = None if eval_data is None else _load_held_out(eval_data)
    config, tensors = read_model(source)
    model = make_inference_model(config, tensors, quantize.weight_format)
    datastore = None if datastore_path is None else _load_datastore(datastore_path, hidden=as_json)
    from spikemesh.inference import sample

    if temperature is None:
        temperature = get_default_temperature(has_datastore=datastore is not None)
    stops = [text.encode() for text in stop or ()]
    sampler = partial(sample, temperature=temperature, top_k=top_k, top_p=top_p, seed=seed)
    complete = partial(sampler, model, num_bytes=length, stop=stops, datastore=datastore)
    all_prompts = _read_lines(prompts) if prompts is not None else iter([prompt.encode()])
    if as_json:
        losses = {} if text is None else asdict(_measure_losses(config, tensors, quantize, text, hidden=True))
        for prompt_bytes in all_prompts:
            completion = bytes(complete(prompt_bytes)).decode(errors="replace")
            result = {"prompt": prompt_bytes.decode(errors="replace"), "text": completion}
            print(msgspec.json.encode({**result, **losses}).decode(), flush=True)
        return
    for prompt_bytes in all_prompts:
        _stream_text(prompt_bytes, complete(prompt_bytes))
    if text is not None:
        print(flush=True)
        _print_losses(_measure_losses(config, tensors, quantize, text, hidden=False), quantize)


def _load_datastore(path: Path, *, hidden: bool) -> Datastore:
    """Index all text under `path`, so that sampling can favor continuations that occur in that text.

    Skipped files are reported on stderr. `hidden` hides the progress bar.
    """
    from spikemesh.run.monitor.events import DatasetLoaded
    from spikemesh.train import Corpus

    with show_progress(hidden=hidden) as progress:
        corpus = Corpus.load(path, progress=progress)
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


def _load_held_out(data: Path) -> Text:
    from spikemesh.train import Corpus

    return Corpus.load(data).held_out_text


def _measure_losses(
    config: ModelConfig, tensors: Tensors, quantize: Quantization, text: Text, *, hidden: bool
) -> Losses:
    """Measure the loss on `text` with float weights and, if requested, with quantized weights."""
    from spikemesh.inference import EventEngine, compute_engine_loss
    from spikemesh.train import EVAL_BYTES, EVAL_SEQ_LEN, take_eval_sequences

    sequences = take_eval_sequences(text, num_bytes=EVAL_BYTES, seq_len=EVAL_SEQ_LEN)
    formats = dict.fromkeys([Quantization.NONE, quantize])
    with show_progress(hidden=hidden) as progress:
        losses_nats = {
            kind: compute_engine_loss(
                EventEngine(config, tensors, weight_format=kind.weight_format), sequences, progress
            )
            for kind in formats
        }
    quantized = None if quantize is Quantization.NONE else nats_to_bits(losses_nats[quantize])
    return Losses(loss_bpb=nats_to_bits(losses_nats[Quantization.NONE]), quantized_loss_bpb=quantized)


def _print_losses(losses: Losses, quantize: Quantization) -> None:
    print(f"held-out loss, bits per byte: {losses.loss_bpb:.4f}", end="")
    if losses.quantized_loss_bpb is not None:
        difference = losses.quantized_loss_bpb - losses.loss_bpb
        print(f" with float weights, {losses.quantized_loss_bpb:.4f} ({difference:+.4f}) with {quantize.value}", end="")
    print()

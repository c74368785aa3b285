"""`spikemesh generate`: sample text from a model file or a node's folder, and optionally show the spikes."""

from __future__ import annotations

import codecs
import shutil
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from spikemesh.errors import require_extras
from spikemesh.models.generation import DEFAULT_TEMPERATURE, TextGenerator, encode_prompt, load_generator
from spikemesh.models.loading import SavedModel, find_source_run
from spikemesh.models.spiking.pretrained import SHIPPED_FILE, SHIPPED_PROMPT
from spikemesh.run.config.parsing import MAX_SEED
from spikemesh.ui.cli.arguments import refuse_options, usage_errors
from spikemesh.ui.cli.options import MODEL_HELP, require_new_file
from spikemesh.ui.cli.render.text import print_json
from spikemesh.ui.cli.streams import can_print
from spikemesh.ui.display.formatting import format_compact, sanitize_text
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.system.terminal import has_small_font

if TYPE_CHECKING:
    from spikemesh.models.spiking.inference.watch import SpikeTrace

DEFAULT_LENGTH = 200
DEFAULT_WATCH_LENGTH = 40
IMAGE_SUFFIXES = (".svg", ".png")

_watch_option = partial(typer.Option, rich_help_panel="Watch the spikes")


def _check_stop_strings(stop: list[str] | None) -> list[str] | None:
    if "" in (stop or ()):
        raise typer.BadParameter("expected a non-empty stop string")
    return stop


def _check_image_suffix(out: Path) -> None:
    if out.suffix not in IMAGE_SUFFIXES:
        message = f"expected a file name that ends in {' or '.join(IMAGE_SUFFIXES)}, got {out.name}"
        raise typer.BadParameter(message, param_hint="--out")


def generate(
    context: typer.Context,
    source: Annotated[
        Path, typer.Argument(metavar="[MODEL]", help=f"{MODEL_HELP} Default: the shipped model.", show_default=False)
    ] = SHIPPED_FILE,
    prompt: Annotated[
        str | None,
        typer.Option(help=f'Text to continue. Default: "{SHIPPED_PROMPT}" for the shipped model, or else none.'),
    ] = None,
    length: Annotated[
        int | None,
        typer.Option(
            min=0,
            help=f"Maximum number of bytes to generate. Default: {DEFAULT_LENGTH}. With --watch, the default is "
            f"{DEFAULT_WATCH_LENGTH}, and 0 shows just the prompt.",
        ),
    ] = None,
    stop: Annotated[
        list[str] | None,
        typer.Option(callback=_check_stop_strings, help="Stop just before this string is generated. Can be repeated."),
    ] = None,
    temperature: Annotated[
        float, typer.Option(min=0.0, help="Sampling temperature. 0 always picks the most likely token.")
    ] = DEFAULT_TEMPERATURE,
    top_k: Annotated[int, typer.Option(min=0, help="Sample only from the k most likely tokens. 0 allows all.")] = 0,
    top_p: Annotated[
        float,
        typer.Option(min=1e-9, max=1.0, help="Sample only from the most likely tokens, up to this total probability."),
    ] = 1.0,
    seed: Annotated[
        int, typer.Option(min=0, max=MAX_SEED, help="Sampling seed. The same seed gives the same text.")
    ] = 0,
    as_json: Annotated[bool, typer.Option("--json", help="Print the text and its speed as JSON.")] = False,
    watch: Annotated[bool, _watch_option("--watch", help="Show the spikes that each token causes.")] = False,
    out: Annotated[
        Path | None,
        _watch_option("--out", "-o", help="Save an .svg or .png instead of printing."),
    ] = None,
    force: Annotated[bool, _watch_option("--force", help="Overwrite the image if it exists.")] = False,
) -> None:
    """Generate text with a trained model, or watch its spikes.

    The model generates one token at a time, until it ends the text or reaches --length. Unless it is recurrent or
    pretrained, it sees only the last train.seq_len tokens. The speed is shown in a terminal, and included in --json.

    With --watch, each line shows one token of the text, with a dot for each neuron that fired. A wider terminal shows
    more neurons. If the model has a copy head, the line of a repeated token also shows how much of its odds it owes to
    that head, and the position and context of the earlier occurrence that it was copied from.

    \b
    Examples:
      spikemesh generate --prompt "Once upon a time"
      spikemesh generate my-run --prompt "import " --length 400
      spikemesh generate model.safetensors --temperature 0
      spikemesh generate my-run --watch -o spikes.svg
    """
    if watch:
        refuse_options(context, ["stop", "top_k", "top_p", "as_json"], "cannot be combined with --watch")
        if out is None:
            refuse_options(context, ["force"], "applies only with --out/-o")
        else:
            find_source_run(source)
            _check_image_suffix(out)
            require_new_file(out, force=force)
            require_extras("plot", what="saving an image")
        num_bytes = DEFAULT_WATCH_LENGTH if length is None else length
        trace = _record_spikes(source, encode_prompt(prompt, source), num_bytes, temperature=temperature, seed=seed)
        if out is None:
            _print_spikes(trace)
        else:
            from spikemesh.ui.display.spike_figure import SpikeFigure  # Needs matplotlib, which is optional.

            write_file_atomic(out, SpikeFigure(trace).render(out.suffix))
            print(f"{out}: {len(trace.tokens)} tokens, from a model with {len(trace.spikes)} layers of neurons.")
        return

    refuse_options(context, ["out", "force"], "applies only with --watch")
    if length == 0:
        context.fail("--length 0 applies only with --watch.")
    generator = load_generator(SavedModel(source))
    prompt_bytes = encode_prompt(prompt, source)
    completion = generator.sample(
        prompt_bytes,
        num_bytes=length or DEFAULT_LENGTH,
        stop=[text.encode() for text in stop or ()],
        temperature=temperature,
        top_k=top_k,
        top_p=top_p,
        seed=seed,
    )
    _print_completion(generator, prompt_bytes, completion, as_json=as_json)


def _print_completion(generator: TextGenerator, prompt: bytes, completion: Iterator[int], *, as_json: bool) -> None:
    """Generate and print the text, and then its speed."""
    num_earlier_tokens = generator.count_tokens()
    start_s = time.perf_counter()
    text = bytes(completion) if as_json else b""
    num_bytes = len(text) if as_json else _stream_text(prompt, completion)
    elapsed_s = time.perf_counter() - start_s
    bytes_per_second = num_bytes / elapsed_s
    tokens_per_second = (generator.count_tokens() - num_earlier_tokens) / elapsed_s
    if as_json:
        print_json(
            {
                "prompt": prompt.decode(errors="replace"),
                "text": text.decode(errors="replace"),
                "bytes_per_second": bytes_per_second,
                "tokens_per_second": tokens_per_second,
            }
        )
    elif sys.stderr.isatty():
        speed = f"{format_compact(bytes_per_second)} bytes/s, {format_compact(tokens_per_second)} tokens/s"
        print(f"\n{speed}", file=sys.stderr)


def _record_spikes(source: Path, prompt: bytes, num_bytes: int, *, temperature: float, seed: int) -> SpikeTrace:
    from spikemesh.models.spiking.inference.watch import check_length, watch
    from spikemesh.ui.display.progress import show_progress

    with usage_errors():
        check_length(prompt, num_bytes)
    weights = SavedModel(source).read_runtime_weights("--watch")
    with show_progress() as progress, usage_errors():
        return watch(weights, prompt, num_bytes=num_bytes, temperature=temperature, seed=seed, progress=progress)


def _print_spikes(trace: SpikeTrace) -> None:
    """Print the text, then one line of spikes for each of its tokens, and a legend."""
    from spikemesh.ui.display.raster import BRAILLE, render_raster

    plain = has_small_font(sys.stdout) or not can_print(BRAILLE)
    print(sanitize_text(trace.text.decode(errors="replace")), end="\n\n")
    for line in render_raster(trace, shutil.get_terminal_size().columns, plain=plain):
        print(line)


def _stream_text(prompt: bytes, completion: Iterator[int]) -> int:
    """Print the text as it is generated, in whole UTF-8 characters. Return the number of generated bytes.

    On a terminal, control codes are sanitized.
    """
    decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
    sanitize = sanitize_text if sys.stdout.isatty() else str
    print(sanitize(decoder.decode(prompt)), end="", flush=True)
    num_bytes = 0
    for byte in completion:
        num_bytes += 1
        if characters := decoder.decode(bytes([byte])):
            print(sanitize(characters), end="", flush=True)
    print(sanitize(decoder.decode(b"", final=True)), flush=True)
    return num_bytes

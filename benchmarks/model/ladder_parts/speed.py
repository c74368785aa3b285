"""Compare the speed, memory and operations of a spiking model in the C runtime with a transformer's in llama.cpp.

"Model quality" in docs/benchmarks/index.md explains the method.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from gguf import GGMLQuantizationType as GGMLType

from benchmarks.common.cache import load_or_measure
from benchmarks.common.report import Report, Spread
from benchmarks.edge.parts.timing import Command, build_runtime_timer, split_tokens, start_timer, start_timers
from benchmarks.model.ladder_parts import llama_cpp
from benchmarks.model.ladder_parts.curves import Point, estimate_cost
from benchmarks.model.ladder_parts.gguf_file import read_gguf, write_gguf
from benchmarks.model.ladder_parts.lab import BPB, Lab, Result
from benchmarks.model.ladder_parts.recipes import Recipe
from benchmarks.model.ladder_parts.transformer import count_multiply_adds, score_in_windows
from benchmarks.model.support.baselines import Transformer
from benchmarks.model.support.transformer_family import TransformerConfig, TransformerLM
from spikemesh.lm.tokenizer import Tokens
from spikemesh.models.spiking.inference import Runtime, score_documents
from spikemesh.models.spiking.layers.connectivity import COPY_WINDOW
from spikemesh.models.spiking.model import read_model_file, write_model_file
from spikemesh.models.spiking.size import count_operations
from spikemesh.utils.units import nats_to_bits

MEMORY_TOKENS = 4096
TIMER_TOLERANCE = 0.1
NUM_TIMER_CHECKS = 5
"""One check is so short that a brief slowdown of the machine can cover all of it."""

EXACT_TOLERANCE = 1e-3
ROUNDED_TOLERANCE = 0.05
"""With quantized weights, llama.cpp also rounds each matrix's inputs to 8 bits, which torch does not."""
NUM_CHECKED_WINDOWS = 8


class Sample(NamedTuple):
    """The test text. All models have the same tokenizer."""

    documents: Sequence[bytes]
    tokens: Tokens
    bytes_per_token: float


@dataclass
class Contender:
    """A quantized model file, and what has been measured of it.

    Attributes:
        window: The tokens per turn. Only the second half is timed, where a transformer has a scored token's context.
        commands: The ways to run the file, by their descriptions. The fastest counts.
        loss: In bits per byte.
        costs: Its "memory" and "file" in bytes, and its "operations" and "time" in seconds per byte of text.
    """

    name: str
    window: int
    commands: dict[str, Command]
    loss: float
    costs: dict[str, float]


def report_against_llama_cpp(
    report: Report,
    lab: Lab,
    our_recipe: Recipe,
    their_recipes: Sequence[Recipe],
    *,
    num_turns: int,
    llama_bench: str | None,
) -> None:
    """Compare a spiking model with transformers of several sizes, all in 8 and in 4 bits."""
    our_path = lab.find_model(our_recipe)
    documents = lab.books.read("test")
    text = b"\n\n".join(documents)
    tokens = read_model_file(our_path).config.tokenizer.encode(text)
    sample = Sample(documents, tokens, len(text) / len(tokens))
    longest_window = max(recipe.train.seq_len for recipe in their_recipes)
    pieces = split_tokens(tokens, num_pieces=num_turns + COPY_WINDOW // longest_window, length=longest_window)

    our_program = build_runtime_timer(lab.folder)
    their_program = llama_cpp.build_llama_timer(lab.folder)
    system_info = llama_cpp.read_system_info(their_program)
    llama_cpp.require_vector_instructions(system_info, llama_cpp.read_cpu_flags())
    report.record("llama_cpp", llama_cpp.PACKAGE, "package", note=system_info)

    theirs = []
    for recipe in their_recipes:
        theirs += _measure_transformer(report, lab, their_program, recipe, sample, llama_bench)
    ours = _measure_spiking_model(report, our_program, our_path, longest_window, sample)
    _measure_times(report, ours + theirs, pieces, num_turns, sample.bytes_per_token)
    for contender in ours:
        report_gains(report, contender, theirs)


def report_gains(report: Report, ours: Contender, theirs: Sequence[Contender]) -> None:
    """Report each cost of a transformer that has our loss, divided by our cost."""
    for kind, our_cost in ours.costs.items():
        points = [Point(each.loss, each.costs[kind]) for each in theirs]
        gain = estimate_cost(points, ours.loss) / our_cost
        lowest_gain = min(point.cost for point in points) / our_cost
        note = f"at {ours.loss:.3f} bits per byte; {lowest_gain:.2f} for the cheapest transformer, whatever its loss"
        report.record(f"{ours.name}.{kind}_gain", gain, "the transformer's over ours", note=note)


def _measure_spiking_model(report: Report, program: Path, source: Path, window: int, sample: Sample) -> list[Contender]:
    contenders = []
    for weight_format in ("int8", "int4"):
        path = source.with_suffix(f".{weight_format}.safetensors")
        name = f"spiking.{weight_format}"
        weights = read_model_file(source).quantize(weight_format)
        write_model_file(path, weights)
        loss = score_in_runtime(path, sample.documents)
        report.record(f"{name}.loss", loss, BPB, note=f"in the C runtime; {source.stem}")

        session = Runtime(weights).new_session()
        session.feed(sample.tokens)
        counts = count_operations(weights.config, session.rates())
        operations = sum(counts) / sample.bytes_per_token
        used_fraction = counts.synaptic_events / weights.config.layout.num_synapses
        note = f"all kinds; a token's events reach {used_fraction:.0%} of the synapses, with a multiply-add each"
        report.record(f"{name}.operations", operations, "per byte", note=note)

        memory = measure_memory([program, path], sample.tokens, window)
        report.record(f"{name}.memory", memory, "bytes", note=f"the process; the file has {path.stat().st_size:,}")
        costs = {"operations": operations, "memory": memory, "file": path.stat().st_size}
        contenders.append(Contender(name, window, {"with the copy head": [program, path]}, loss, costs))
    return contenders


def _measure_transformer(
    report: Report, lab: Lab, program: Path, recipe: Recipe, sample: Sample, llama_bench: str | None
) -> list[Contender]:
    """A dense model's costs do not depend on its weights, so random ones spare a fresh clone the training."""
    assert isinstance(recipe.model, TransformerConfig)
    torch.manual_seed(0)
    decoder = Transformer(recipe.model.shape)
    window = recipe.train.seq_len
    windows = split_tokens(sample.tokens, num_pieces=NUM_CHECKED_WINDOWS, length=window)
    path = lab.folder / f"{recipe.name}.F32.gguf"
    write_gguf(path, decoder, GGMLType.F32, context_length=window)
    error = _measure_logit_error(llama_cpp.EXACT_SETTINGS.to_command(program, path, window), decoder, windows)
    _report_logit_error(report, path.stem, error, EXACT_TOLERANCE)

    mean_context = 3 * window // 4
    operations = count_multiply_adds(decoder, mean_context) / sample.bytes_per_token
    note = f"only the multiply-adds of its matrices, and of attention to {mean_context} tokens"
    report.record(f"{recipe.name}.operations", operations, "per byte", note=note)

    contenders = []
    for ggml_type in (GGMLType.Q8_0, GGMLType.Q4_0):
        path = lab.folder / f"{recipe.name}.{ggml_type.name}.gguf"
        name = path.stem
        write_gguf(path, decoder, ggml_type, context_length=window)
        rounded = read_gguf(path, decoder.shape)
        commands = {each.describe(): each.to_command(program, path, window) for each in llama_cpp.ALL_SETTINGS}
        error = max(_measure_logit_error(command, rounded, windows) for command in commands.values())
        _report_logit_error(report, name, error, ROUNDED_TOLERANCE)
        if llama_bench:
            compare = partial(llama_cpp.compare_with_llama_bench, llama_bench, program, path, mean_context)
            ratio = statistics.median(compare() for _ in range(NUM_TIMER_CHECKS))
            note = f"our timer measures {ratio:.2f} times the speed of llama-bench, which must be a native build too"
            report.at_most(f"{name}.timer_error", abs(ratio - 1), "of the speed", target=TIMER_TOLERANCE, note=note)

        score = partial(_score_quantized, lab, recipe, ggml_type)
        inputs = {"run": recipe.name, "date": lab.measure(recipe)["date"]}
        loss = load_or_measure("ladder", name, inputs, score, rerun=lab.rerun)["test"]
        report.record(f"{name}.loss", loss, BPB, note="dequantized in torch, with the copy head")

        memory = {}
        for label, length in {"memory": window, "full_cache_memory": MEMORY_TOKENS}.items():
            command = llama_cpp.SMALLEST_SETTINGS.to_command(program, path, length)
            memory[length] = measure_memory(command, sample.tokens, length)
            note = f"the process, with a window of {length:,} tokens; the file has {path.stat().st_size:,}"
            report.record(f"{name}.{label}", memory[length], "bytes", note=note)
        costs = {"operations": operations, "memory": memory[window], "file": path.stat().st_size}
        contenders.append(Contender(name, window, commands, loss, costs))
    return contenders


def _score_quantized(lab: Lab, recipe: Recipe, ggml_type: GGMLType) -> Result:
    source = lab.find_model(recipe)
    model = TransformerLM.from_pretrained(source)
    path = source.with_suffix(".trained.gguf")
    write_gguf(path, model.decoder, ggml_type, context_length=recipe.train.seq_len)
    model.decoder = read_gguf(path, model.decoder.shape)
    score = score_in_windows(model, lab.books.read("test"), recipe.train.seq_len)
    return {"test": round(nats_to_bits(score.total_nats / score.num_bytes), 4)}


def _measure_times(
    report: Report, contenders: Sequence[Contender], pieces: Sequence[Tokens], num_turns: int, bytes_per_token: float
) -> None:
    """Add the time to each contender's costs. The pieces before the last `num_turns` fill the copy head's window."""
    commands = {(each.name, way): command for each in contenders for way, command in each.commands.items()}
    speeds: dict[tuple[str, str], list[float]] = {key: [] for key in commands}
    with start_timers(commands) as timers:
        for tokens in pieces:
            for each in contenders:
                for way in each.commands:
                    turn = timers[each.name, way].take_turn(tokens[: each.window], num_untimed=each.window // 2)
                    speeds[each.name, way].append(turn.steps_per_s * bytes_per_token)

    for each in contenders:
        spreads = {way: Spread.from_values(speeds[each.name, way][-num_turns:]) for way in each.commands}
        way, speed = max(spreads.items(), key=lambda item: item[1].median)
        note = f"{speed.median / bytes_per_token:,.0f} tokens/s; {way}"
        report.record(f"{each.name}.speed", speed, "bytes/s", note=note)
        each.costs["time"] = 1 / speed.median


def score_in_runtime(path: Path, documents: Sequence[bytes]) -> float:
    """Return a model file's loss in bits per byte. Each document starts from the initial state."""
    totals = score_documents(Runtime(read_model_file(path)), documents)
    return nats_to_bits(totals.total_nats / totals.num_bytes)


def measure_memory(command: Command, tokens: Tokens, window: int) -> int:
    """Return the resident bytes of a program that has read `MEMORY_TOKENS` tokens, one window after another."""
    (tokens,) = split_tokens(tokens, num_pieces=1, length=MEMORY_TOKENS)
    with start_timer(command) as timer:
        for start in range(0, MEMORY_TOKENS, window):
            timer.take_turn(tokens[start : start + window])
        return timer.measure_resident_bytes()


def _report_logit_error(report: Report, name: str, error: float, tolerance: float) -> None:
    note = "llama.cpp against torch, both without the copy head"
    report.at_most(f"{name}.logit_error", error, "of the logits' standard deviation", target=tolerance, note=note)


@torch.no_grad()
def _measure_logit_error(command: Command, model: Transformer, windows: Sequence[Tokens]) -> float:
    """Return the root mean square error of a program's last logits, relative to the spread of those of `model`."""
    with start_timer(command) as timer:
        logits = np.stack([timer.take_turn(row, num_logits=model.shape.vocab_size).last_logits for row in windows])
    expected = model(torch.from_numpy(np.stack(windows)))[:, -1].numpy()
    return float(np.sqrt(np.mean((logits - expected) ** 2)) / expected.std())

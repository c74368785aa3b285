"""Time a trained spiking model in the C runtime against the transformer in llama.cpp.

All programs take turns on one core. They read test text one token at a time and compute all logits, without sampling.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import numpy as np
import torch
from gguf import GGMLQuantizationType as GGMLType

from benchmarks.common.report import Report, Spread
from benchmarks.edge.parts.shipped import score_in_runtime
from benchmarks.edge.parts.timing import (
    Command,
    Turn,
    build_runtime_timer,
    compute_text_speeds,
    report_speed,
    split_tokens,
    start_timer,
    start_timers,
)
from benchmarks.model.ladder_parts import llama_cpp
from benchmarks.model.ladder_parts.gguf_file import read_gguf, write_gguf
from benchmarks.model.ladder_parts.lab import BPB
from benchmarks.model.ladder_parts.transformer import score_in_windows
from benchmarks.model.support.baselines import Transformer
from benchmarks.model.support.transformer_family import TransformerLM
from spikemesh.lm.tokenizer import Tokens
from spikemesh.models.spiking.model import read_model_file, write_model_file
from spikemesh.utils.units import nats_to_bits

TARGET_SPEEDUP = 2.0

WARM_UP_BYTES = 8192
"""Our models read this much untimed text first. It fills the copy head's window, which is then as slow as it gets."""

EXACT_TOLERANCE = 1e-3
ROUNDED_TOLERANCE = 0.05
"""With quantized weights, llama.cpp also rounds each matrix's inputs to 8 bits, which torch does not."""
NUM_CHECKED_WINDOWS = 8


@dataclass(frozen=True)
class Point:
    """A model file's test loss in bits per byte, and its bytes per second in each turn."""

    name: str
    loss: float
    speeds: Sequence[float]


def choose_fastest(points: Sequence[Point], max_loss: float) -> Point:
    """Return the fastest file whose loss is at most `max_loss`, or else the one with the lowest loss."""
    max_loss = max(max_loss, min(point.loss for point in points))
    return max((point for point in points if point.loss <= max_loss), key=lambda point: median(point.speeds))


def report_against_llama_cpp(
    report: Report,
    our_path: Path,
    their_path: Path,
    documents: Sequence[bytes],
    folder: Path,
    *,
    window: int,
    num_turns: int,
) -> None:
    """Compare a spiking model with a transformer that has the same tokenizer, both in 8 and in 4 bits.

    A turn reads one window of the transformer. Only its second half is timed, which has the context of a scored token.
    """
    their_program = llama_cpp.build_llama_timer(folder)
    system_info = llama_cpp.read_system_info(their_program)
    llama_cpp.require_vector_instructions(system_info, llama_cpp.read_cpu_flags())
    report.record("llama_cpp", llama_cpp.PACKAGE, "package", note=system_info)

    model = TransformerLM.from_pretrained(their_path)
    shape = model.decoder.shape
    tokenizer = model.config.tokenizer
    text = b"\n\n".join(documents)
    windows = split_tokens(tokenizer.encode(text), num_pieces=num_turns, length=window)
    our_files = {name: _quantize(our_path, name) for name in ("int8", "int4")}
    their_files = {name: their_path.with_suffix(f".{name}.gguf") for name in ("F32", "Q8_0", "Q4_0")}
    for name, path in their_files.items():
        write_gguf(path, model.decoder, GGMLType[name], context_length=window)
    command = [their_program, their_files.pop("F32"), *llama_cpp.EXACT_SETTINGS]
    error = measure_logit_error(command, model.decoder, windows)
    _report_logit_error(report, "transformer.F32", error, EXACT_TOLERANCE)

    our_program = build_runtime_timer(folder)
    commands: dict[tuple[str, llama_cpp.Settings | None], Command] = {}
    for name, path in our_files.items():
        commands[name, None] = [our_program, path]
    for name, path in their_files.items():
        commands |= {(name, settings): [their_program, path, *settings] for settings in llama_cpp.ALL_SETTINGS}
    turns: dict[tuple[str, llama_cpp.Settings | None], list[Turn]] = {key: [] for key in commands}
    with start_timers(commands) as timers:
        for name in our_files:
            timers[name, None].take_turn(tokenizer.encode(text[-WARM_UP_BYTES:]))
        for tokens in windows:
            for key, timer in timers.items():
                turns[key].append(timer.take_turn(tokens, num_untimed=window // 2))

    theirs = []
    for name, path in their_files.items():
        speeds = {each: compute_text_speeds(turns[name, each], tokenizer) for each in llama_cpp.ALL_SETTINGS}
        settings = max(speeds, key=lambda each: median(speeds[each]))
        label = f"transformer.{name}"
        note = f"without the copy head; {window // 2} to {window} tokens of context; {settings.describe()}"
        report_speed(report, f"{label}.", turns[name, settings], tokenizer, note=note)
        model.decoder = read_gguf(path, shape)
        error = measure_logit_error(commands[name, settings], model.decoder, windows)
        _report_logit_error(report, label, error, ROUNDED_TOLERANCE)
        score = score_in_windows(model, documents, window)
        loss = nats_to_bits(score.total_nats / score.num_bytes)
        report.record(f"{label}.loss", loss, BPB, note="dequantized in torch, with the copy head")
        theirs.append(Point(label, loss, speeds[settings]))

    for name, path in our_files.items():
        ours = _report_our_file(report, f"spiking.{name}", path, turns[name, None], documents)
        rival = choose_fastest(theirs, ours.loss)
        note = f"against {rival.name}, whose loss is {rival.loss:.3f} bits per byte where ours is {ours.loss:.3f}"
        speedup = Spread.from_ratios(ours.speeds, rival.speeds)
        report.at_least(f"{ours.name}.speedup", speedup, "times as fast", target=TARGET_SPEEDUP, note=note)


def _quantize(path: Path, weight_format: str) -> Path:
    """Write a quantized copy next to a spiking model's file, and return its path."""
    copy = path.with_suffix(f".{weight_format}.safetensors")
    write_model_file(copy, read_model_file(path).quantize(weight_format))
    return copy


def _report_our_file(report: Report, name: str, path: Path, turns: Sequence[Turn], documents: Sequence[bytes]) -> Point:
    tokenizer = read_model_file(path).config.tokenizer
    report_speed(report, f"{name}.", turns, tokenizer, note="with the copy head")
    loss = score_in_runtime(path, documents)
    report.record(f"{name}.loss", loss, BPB, note="the quantized file in the C runtime")
    return Point(name, loss, compute_text_speeds(turns, tokenizer))


def _report_logit_error(report: Report, name: str, error: float, tolerance: float) -> None:
    note = "llama.cpp against torch, both without the copy head"
    report.at_most(f"{name}.logit_error", error, "of the logits' standard deviation", target=tolerance, note=note)


@torch.no_grad()
def measure_logit_error(command: Command, model: Transformer, windows: Sequence[Tokens]) -> float:
    """Return the root mean square error of a program's last logits, relative to the spread of those of `model`."""
    tokens = np.stack(windows[:NUM_CHECKED_WINDOWS])
    with start_timer(command) as timer:
        logits = np.stack([timer.take_turn(row, num_logits=model.shape.vocab_size).last_logits for row in tokens])
    expected = model(torch.from_numpy(tokens))[:, -1].numpy()
    return float(np.sqrt(np.mean((logits - expected) ** 2)) / expected.std())

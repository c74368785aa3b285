"""Time our models in the C runtime against the transformers' layers in llama.cpp."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch

from benchmarks.common.report import Report, Spread
from benchmarks.edge.parts.gguf_file import read_gguf
from benchmarks.edge.parts.llama_cpp import ALL_SETTINGS, EXACT_SETTINGS, Settings
from benchmarks.edge.parts.timing import Command, Turn, split_text, start_timer, start_timers, summarize_speed
from benchmarks.edge.parts.training import Candidate
from benchmarks.model.quality.lab import Result
from benchmarks.model.quality.recipes import SEQ_LEN
from benchmarks.model.support.baselines import Transformer
from spikemesh.lm.layers.connectivity import COPY_WINDOW

TARGET_SPEEDUP = 2.0
NUM_UNTIMED = 128
"""A turn reads `SEQ_LEN` bytes, and does not time this many at its start. The rest have the context of a scored byte.

Without flash attention, llama.cpp computes all 256 positions at each step. It never has to shift its cache here.
"""
NUM_WARM_UP_TURNS = COPY_WINDOW // SEQ_LEN
"""These turns do not count. They fill the window of our copy head, which is then as slow as it gets."""

EXACT_TOLERANCE = 1e-3
ROUNDED_TOLERANCE = 0.05
"""With quantized weights, llama.cpp also rounds each matrix's inputs to 8 bits, which torch does not."""
NUM_CHECKED_TURNS = 8


@dataclass(frozen=True)
class Point:
    """A model file's test loss in bits per byte, and its bytes per second in each turn."""

    model: str
    file_format: str
    loss: float
    speeds: Sequence[float]

    @property
    def name(self) -> str:
        return f"{self.model}.{self.file_format}"

    @property
    def speed(self) -> float:
        return Spread.from_values(self.speeds).median


@dataclass(frozen=True)
class Entry:
    """One way to run a model file. `settings` is None for our runtime."""

    candidate: Candidate
    file_format: str
    settings: Settings | None = None


@dataclass(frozen=True)
class Programs:
    runtime: Path
    llama_cpp: Path

    def get_command(self, entry: Entry) -> Command:
        path = entry.candidate.get_path(entry.file_format)
        return [self.runtime, path] if entry.settings is None else [self.llama_cpp, path, *entry.settings]


def choose_rival(loss: float, theirs: Sequence[Point]) -> Point:
    """Return the fastest file whose loss is at most `loss`, or else the one with the lowest loss."""
    highest_loss = max(loss, min(point.loss for point in theirs))
    return max((point for point in theirs if point.loss <= highest_loss), key=lambda point: point.speed)


def report_comparison(
    report: Report, results: Mapping[Candidate, Result], programs: Programs, text: bytes, *, num_turns: int
) -> tuple[list[Point], list[Point]]:
    """Time the files of trained candidates on `text`. Return our points and theirs."""
    windows = split_text(text, num_pieces=NUM_WARM_UP_TURNS + num_turns, piece_bytes=SEQ_LEN)
    entries = [
        Entry(candidate, file_format, settings)
        for candidate in results
        for file_format in candidate.formats
        for settings in ([None] if candidate.is_ours else ALL_SETTINGS)
    ]
    turns = _take_turns({entry: programs.get_command(entry) for entry in entries}, windows)

    ours: list[Point] = []
    theirs: list[Point] = []
    for candidate, result in results.items():
        for file_format, loss in result["bits_per_byte"].items():
            options = [entry for entry in entries if entry.candidate == candidate and entry.file_format == file_format]
            speeds = {entry: summarize_speed(turns[entry]) for entry in options}
            best = max(options, key=lambda entry: speeds[entry].median)
            point = Point(candidate.name, file_format, loss, [turn.steps_per_s for turn in turns[best]])
            report.record(f"{point.name}.speed", speeds[best], "bytes/s", note=_describe_speed(best, speeds))
            if candidate.is_ours:
                ours.append(point)
            else:
                theirs.append(point)
                _report_logits(report, best, turns[best], windows[NUM_WARM_UP_TURNS:], ROUNDED_TOLERANCE)
        if not candidate.is_ours:
            _report_exact_logits(report, Entry(candidate, "F32", EXACT_SETTINGS), programs, windows)
    for point in ours:
        _report_speedup(report, point, theirs)
    return ours, theirs


def _take_turns(commands: Mapping[Entry, Command], windows: Sequence[bytes]) -> dict[Entry, list[Turn]]:
    """Have all entries read the first window, then the second, and so on. Return the turns that count."""
    turns: dict[Entry, list[Turn]] = {entry: [] for entry in commands}
    with start_timers(commands) as timers:
        for window in windows:
            for entry, timer in timers.items():
                turns[entry].append(timer.take_turn(window, num_untimed=NUM_UNTIMED))
    return {entry: values[NUM_WARM_UP_TURNS:] for entry, values in turns.items()}


def _describe_speed(best: Entry, speeds: Mapping[Entry, Spread]) -> str:
    if best.settings is None:
        return "with its aids"
    trials = [f"{'/'.join(entry.settings)} {speed.median:.0f}" for entry, speed in speeds.items() if entry.settings]
    context = f"{NUM_UNTIMED} to {SEQ_LEN} bytes of context"
    return f"without its aids; {context}; {best.settings.describe()}; the best of {', '.join(trials)}"


def _report_exact_logits(report: Report, entry: Entry, programs: Programs, windows: Sequence[bytes]) -> None:
    with start_timer(programs.get_command(entry)) as timer:
        turns = [timer.take_turn(window) for window in windows[:NUM_CHECKED_TURNS]]
    _report_logits(report, entry, turns, windows, EXACT_TOLERANCE)


def _report_logits(
    report: Report, entry: Entry, turns: Sequence[Turn], windows: Sequence[bytes], tolerance: float
) -> None:
    """Check that llama.cpp has computed our transformer's layers in the first turns."""
    candidate = entry.candidate
    model = read_gguf(candidate.get_path(entry.file_format), candidate.recipe.transformer_shape)
    error = compute_logit_error(model, turns[:NUM_CHECKED_TURNS], windows)
    name = f"{candidate.name}.{entry.file_format}.logit_error"
    note = "llama.cpp against torch, both without the aids"
    report.at_most(name, error, "of the logits' standard deviation", target=tolerance, note=note)


@torch.no_grad()
def compute_logit_error(model: Transformer, turns: Sequence[Turn], windows: Sequence[bytes]) -> float:
    """Return the root mean square error of the turns' last logits, relative to the spread of the model's."""
    tokens = torch.tensor([list(window) for window in windows[: len(turns)]])
    expected = model(tokens)[:, -1].numpy()
    errors = np.stack([turn.last_logits for turn in turns]) - expected
    return float(np.sqrt(np.mean(errors**2)) / expected.std())


def _report_speedup(report: Report, point: Point, theirs: Sequence[Point]) -> None:
    rival = choose_rival(point.loss, theirs)
    reason = "the fastest GGUF file with at most this loss" if rival.loss <= point.loss else "the lowest GGUF loss"
    note = f"against {rival.name}, {reason} ({rival.loss:.3f} against our {point.loss:.3f} bits per byte)"
    speedup = Spread.from_ratios(point.speeds, rival.speeds)
    report.at_least(f"{point.name}.speedup", speedup, "times as fast", target=TARGET_SPEEDUP, note=note)

"""Compare the rate at which the runtime reads a large model's weights with one core's sequential read bandwidth."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from benchmarks.common.report import Report, Spread
from benchmarks.edge.parts.timing import (
    Turn,
    build_runtime_timer,
    build_timer,
    report_speed,
    split_tokens,
    start_timer,
    start_timers,
)
from spikemesh.lm.create import add_tokenizer
from spikemesh.lm.data import TokenizedText, take_spaced_sequences
from spikemesh.lm.presets import load_preset
from spikemesh.models.spiking.model import ModelConfig, ModelWeights, iter_initial_tensors, write_model_file

PRESET = "1b"
BUFFER_BYTES = 1 << 30
LOOPS = {"plain": (1, 0), "prefetching": (1, 2048), "two_streams": (2, 0), "four_streams": (4, 0)}
"""The number of streams and the prefetch distance in bytes, for `timers/memory.c`."""
TOKENS_PER_TURN = 64


def report_bandwidth(report: Report, text: bytes, folder: Path, *, num_turns: int) -> None:
    """Time an untrained model that reads `text`, in turns with the loops."""
    runtime = build_runtime_timer(folder)
    memory = build_timer("memory", folder)
    path = folder / f"{PRESET}.int8.safetensors"
    config = _write_untrained_model(path, text)
    commands = {name: [memory, str(BUFFER_BYTES), *map(str, loop)] for name, loop in LOOPS.items()}
    commands |= _list_scattered_loops(folder)

    model_turns = []
    loop_turns: dict[str, list[Turn]] = {name: [] for name in commands}
    with start_timer([runtime, path]) as model, start_timers(commands) as loops:
        for piece in split_tokens(config.tokenizer.encode(text), num_pieces=num_turns, length=TOKENS_PER_TURN):
            model_turns.append(model.take_turn(piece))
            for name, loop in loops.items():
                loop_turns[name].append(loop.take_turn(piece[:1] if name in LOOPS else piece[:16]))

    loop_rates = {name: [turn.bytes_read_per_s for turn in turns] for name, turns in loop_turns.items()}
    for name in LOOPS:
        rate = Spread.from_values(loop_rates[name])
        report.record(f"memory.{name}", rate, "bytes/s", note="sums 1 GiB in huge pages")
    best = max(LOOPS, key=lambda name: Spread.from_values(loop_rates[name]).median)
    for name in sorted(commands.keys() - LOOPS.keys()):
        share = Spread.from_ratios(loop_rates[name], loop_rates[best])
        report.record(name, share, "of the bandwidth", note="only fetches a random fifth of rows of this length")

    model_rates = [turn.bytes_read_per_s for turn in model_turns]
    bytes_per_step = Spread.from_values([turn.num_bytes_read / turn.num_steps for turn in model_turns])
    report_speed(report, f"{PRESET}.", model_turns, config.tokenizer, note="untrained, int8, one core")
    note = f"of a mapped file of {path.stat().st_size:,} bytes; the caches can hold some of them"
    report.record(f"{PRESET}.weights_per_token", bytes_per_step, "bytes", note=note)
    report.record(f"{PRESET}.weight_rate", Spread.from_values(model_rates), "bytes/s", note="")
    share = Spread.from_ratios(model_rates, loop_rates[best])
    report.record(f"{PRESET}.share", share, "of the bandwidth", note=f"against memory.{best}")


def _list_scattered_loops(folder: Path) -> dict[str, list[Path | str]]:
    """Return loops that fetch rows like those of a block's two large matrices. They show what the memory allows."""
    layout = load_preset(PRESET).model.layout
    timer = build_timer("scattered", folder)
    commands: dict[str, list[Path | str]] = {}
    for name in ("w_in", "w_out"):
        row_bytes = layout.matrices[f"blocks.0.{name}.weight"].fan_out
        commands[f"scattered.{name}"] = [timer, str(layout.num_synapses), str(row_bytes)]
    return commands


def _write_untrained_model(path: Path, text: bytes) -> ModelConfig:
    """Write a model whose tokenizer is learned from `text`, and return its config."""
    array = np.frombuffer(text, np.uint8)
    config: ModelConfig = add_tokenizer(load_preset(PRESET).family, array).config
    sample = take_spaced_sequences(TokenizedText(array, config.tokenizer), num_sequences=4, seq_len=256)
    weights = ModelWeights(config, dict(iter_initial_tensors(config, sample, seed=0)))
    write_model_file(path, weights.quantize("int8"))
    return config

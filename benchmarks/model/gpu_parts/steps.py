"""Time training steps, and measure the memory that they reserve."""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Iterator, Mapping
from itertools import cycle, repeat
from typing import NamedTuple
from unittest.mock import patch

import numpy as np
import torch
from torch.profiler import ProfilerActivity, profile

from benchmarks.common.report import Report, Spread
from benchmarks.model.gpu_parts.contenders import (
    TRANSFORMER_SEQ_LEN,
    CompiledTransformer,
    Contender,
    Ours,
    count_parameters,
    make_shape,
    take_steps,
)
from benchmarks.model.support.baselines import Shape
from spikemesh.lm.data.stream import INTERLEAVE_STEPS, TokenBatch
from spikemesh.lm.family import Family, FamilyConfig
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import TrainConfig
from spikemesh.lm.train.device import plan_training
from spikemesh.lm.train.gpu import room
from spikemesh.lm.train.gpu.sharing import CAP_FRACTION
from spikemesh.lm.train.memory import CARD_RESERVED_BYTES, estimate_training_bytes
from spikemesh.models.transformers.family import TransformersConfig, TransformersFamily

DEVICE = "cuda"
STEP_TOKENS = 16_384
TRANSFORMER_85M = make_shape(16_384, 768, 2112, 8)
TRANSFORMER_1B = make_shape(16_384, 2048, 5632, 20)
TRANSFORMER_TRAIN = TrainConfig(
    batch_size=STEP_TOKENS // TRANSFORMER_SEQ_LEN, seq_len=TRANSFORMER_SEQ_LEN, optimizer="muon", weight_decay=0.1
)
CARDS_GB = {"dense-85m": 4, "dense-350m": 8, "dense-1b": 15}
LR = 1e-5
NUM_TURNS = 3


def iter_batches(train: TrainConfig, vocab_size: int) -> Iterator[TokenBatch]:
    """Yield random tokens with the frequencies of a language (Zipf's law), on which the copy head's time depends."""
    rng = np.random.default_rng(0)
    ranks = vocab_size ** rng.random((4, train.batch_size, train.seq_len + 1))
    tokens = vocab_size - ranks.astype(np.int64)  # The end-of-text token is rare, so the documents are long.
    return cycle([TokenBatch(batch, rng.random(train.batch_size) < 1 / train.tbptt_sequences) for batch in tokens])


def make_ours(family: Family, train: TrainConfig, **options: int | str) -> Ours:
    """Return a model with random weights and the plan that a worker would choose. Zeros would multiply faster."""
    plan = plan_training(family, train, device=DEVICE, is_worker=False, **options)
    with torch.device(DEVICE):
        module = family.build()
    if family.name == "spiking":
        for name, values in module.named_parameters():
            if name.endswith("weight"):
                values.detach().normal_(0, 0.3 if values.ndim == 2 else values.shape[1] ** -0.5)
            elif name.endswith("threshold"):
                values.detach().fill_(0.1)
    return Ours(family, module, train, plan)


def make_preset(name: str, overrides: Mapping[str, object] = {}, **options: int | str) -> Ours:
    family, train, _ = load_preset(name, overrides)
    return make_ours(family, train.replace(batch_size=STEP_TOKENS // train.seq_len), **options)


def make_llama(shape: Shape) -> Ours:
    class Llama(TransformersFamily):
        tokenizer = FamilyConfig().tokenizer  # type: ignore[assignment]

    config = {
        "model_type": "llama",
        "vocab_size": shape.vocab_size,
        "hidden_size": shape.width,
        "intermediate_size": shape.hidden,
        "num_hidden_layers": shape.num_layers,
        "num_attention_heads": shape.num_heads,
    }
    files = {"config.json": json.dumps(config).encode(), "tokenizer.json": b""}
    return make_ours(Llama(TransformersConfig(pretrained=False), files), TRANSFORMER_TRAIN)


class Kernels(NamedTuple):
    """The work of the GPU in one call."""

    duration_s: float
    count: int


def profile_kernels(call: Callable[[], object]) -> Kernels:
    torch.cuda.synchronize()
    with profile(activities=[ProfilerActivity.CUDA]) as profiler:
        call()
        torch.cuda.synchronize()
    # Reading the raw events skips building a tree of them, which takes minutes for a deep model.
    events = profiler.profiler.kineto_results.events()
    durations_ns = [event.duration_ns() for event in events if event.device_type() == torch.autograd.DeviceType.CUDA]
    return Kernels(sum(durations_ns) / 1e9, len(durations_ns))


class Timer:
    """Warms a contender up, until its kernels are compiled and it carries states."""

    def __init__(self, contender: Contender, vocab_size: int) -> None:
        self.contender = contender
        self._batches = iter_batches(contender.train, vocab_size)
        self.run(2 + INTERLEAVE_STEPS * (contender.train.tbptt_sequences > 1))

    def run(self, num_steps: int) -> float:
        """Return the mean duration of a step in seconds."""
        torch.cuda.synchronize()
        start_s = time.perf_counter()
        take_steps(self.contender, self._batches, repeat(LR, num_steps))
        torch.cuda.synchronize()
        return (time.perf_counter() - start_s) / num_steps


def time_in_turns(report: Report, timers: Mapping[str, Timer], num_steps: int) -> dict[str, list[float]]:
    """Report each contender's speed, and return the durations of its steps in each turn."""
    times_s: dict[str, list[float]] = {name: [] for name in timers}
    for _ in range(NUM_TURNS):
        for name, timer in timers.items():
            times_s[name].append(timer.run(num_steps))
    for name, timer in timers.items():
        contender = timer.contender
        plan = contender.model.plan if isinstance(contender, Ours) else "torch.compile, bf16, Muon"
        note = f"{count_parameters(contender):,} parameters, {STEP_TOKENS:,} tokens per step; {plan}"
        speeds = Spread.from_values([STEP_TOKENS / time_s for time_s in times_s[name]])
        report.record(f"{name}.speed", speeds, "tokens a second", note=note)
    return times_s


def report_ratio(report: Report, name: str, times_s: list[float], rival_times_s: list[float], target: float) -> None:
    ratios = Spread.from_ratios(rival_times_s, times_s)
    note = f"over the compiled transformer; from {ratios.minimum:.3f} to {ratios.maximum:.3f} in {NUM_TURNS} turns"
    report.at_least(f"{name}.ratio", ratios.median, "times", target=target, note=note)


def measure_85m(report: Report) -> None:
    vocab_size = TRANSFORMER_85M.vocab_size
    contenders = {
        "85m": make_preset("dense-85m"),
        "85m.micro8": make_preset("dense-85m", micro_batch=8),
        "hf": make_llama(TRANSFORMER_85M),
        "85m.transformer": CompiledTransformer(TRANSFORMER_85M, TRANSFORMER_TRAIN, DEVICE),
    }
    timers = {name: Timer(contender, vocab_size) for name, contender in contenders.items()}
    times_s = time_in_turns(report, timers, num_steps=20)
    for name, target in (("85m", 1.0), ("85m.micro8", 0.5), ("hf", 0.85)):
        report_ratio(report, name, times_s[name], times_s["85m.transformer"], target)
    for name, timer in timers.items():
        kernels = profile_kernels(lambda timer=timer: timer.run(1))
        report.record(f"{name}.kernels", kernels.duration_s, "seconds per step", note=f"{kernels.count:,} kernels")


def measure_1b(report: Report) -> None:
    contenders = {
        "1b": make_preset("dense-1b"),
        "1b.transformer": CompiledTransformer(TRANSFORMER_1B, TRANSFORMER_TRAIN, DEVICE),
    }
    timers = {name: Timer(contender, TRANSFORMER_1B.vocab_size) for name, contender in contenders.items()}
    times_s = time_in_turns(report, timers, num_steps=2)
    report_ratio(report, "1b", times_s["1b"], times_s["1b.transformer"], 1.0)


def measure_deep(report: Report) -> None:
    ours = make_preset("sparse-deep", micro_batch=16)
    timer = Timer(ours, ours.model.family.vocab_size)
    step_s = min(time_in_turns(report, {"sparse-deep": timer}, num_steps=1)["sparse-deep"])
    kernels = profile_kernels(lambda: timer.run(1))
    note = f"a step's duration over that of its {kernels.count:,} kernels"
    report.at_most("sparse-deep.host", step_s / kernels.duration_s, "times", target=1.5, note=note)


def measure_cards(report: Report) -> None:
    for name, card_gb in CARDS_GB.items():
        room.release_memory(DEVICE)
        _measure_card(report, name, card_gb)


def _measure_card(report: Report, name: str, card_gb: int) -> None:
    """Train a preset with its own batch in fp16, with only the memory that a small card has free."""
    family, train, _ = load_preset(name)
    free_bytes = card_gb * 10**9 - CARD_RESERVED_BYTES
    room.cap_memory(DEVICE, CAP_FRACTION * free_bytes)
    torch.cuda.reset_peak_memory_stats()
    with patch.object(room, "measure_room", return_value=free_bytes):
        ours = make_ours(family, train, precision="fp16")
    planned = ours.model.plan
    step_s = Timer(ours, family.vocab_size).run(1)

    plan = ours.model.plan
    note = f"on a card of {card_gb} GB; {plan}" + ("" if plan == planned else f", after planning {planned}")
    report.at_most(f"{name}.reserved", torch.cuda.max_memory_reserved(), "bytes", target=free_bytes, note=note)
    report.record(f"{name}.estimate", estimate_training_bytes(family, train, plan), "bytes", note="of that memory")
    report.record(f"{name}.speed", train.batch_size * train.seq_len / step_s, "tokens a second", note=note)
    room.cap_memory(DEVICE, math.inf)
    for values in ours.module.parameters():
        values.grad = torch.randn_like(values)
    optimizer = profile_kernels(lambda: ours.stepper.optimizer.step(LR))
    note = "Muon and AdamW, at the preset's batch"
    report.at_most(f"{name}.optimizer", optimizer.duration_s / step_s, "of a step", target=0.1, note=note)

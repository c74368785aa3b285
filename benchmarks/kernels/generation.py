"""Time the generation of one token by the event engine against dense models in torch.

The model is an untrained `classic-140m`, which has 143 million weights, of which 7% are nonzero synapses. It reads
Python's standard library on one core. The baselines run in torch:

    dense         the same model, with a dense product for every weight matrix
    equal_size    a dense spiking network of the same depth, with as many weights as our model has synapses
    matmuls_only  only the matrix products and ReLUs of that network, a lower bound for any dense model of its size
    masked        the training module, which multiplies weights with masks for every token

Each round measures the CPU time of a few tokens per contender, and the median over the rounds is reported. The
benchmark runs once per instruction set, with torch limited to the same set.

Two more results are measured only with the fastest instruction set: the held-out loss of a briefly trained
`classic-nano` with quantized weights, and the time until `spikemesh generate` prints its first byte.

Shapes: B batch, L tokens.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
import torch.nn.functional as F
from torch import Tensor

from benchmarks.common.instruction_sets import run_per_instruction_set, target_if_simd
from benchmarks.common.report import Report, Spread
from spikemesh.inference import EventEngine
from spikemesh.inference.engine import WeightFormat
from spikemesh.kernels import instruction_set
from spikemesh.models import ClassicConfig, SpikingLM, initialize, to_dense_tensors
from spikemesh.run.config.presets import PRESET_NAMES, load_preset
from spikemesh.snn import lif_step
from spikemesh.train import Corpus, sample_batch

FORMATS: tuple[WeightFormat, ...] = ("float", "int8", "int4")
SYNAPSE_BYTES = {"float": 6.0, "int8": 3.0, "int4": 2.5}
"""The size of one synapse in each weight format: its weight and the index of its target neuron."""
BATCHES = (1, 32)
WARM_TOKENS = 8
MASKED_ROUNDS = 5
"""The masked baseline gets few rounds, because it is very slow and no target depends on it."""
LOSS_BYTES = 100_000
Step = Callable[[npt.NDArray[np.int64]], npt.NDArray[np.float32]]


class DenseBaseline:
    """Runs a classic model in torch, one token at a time, with dense weight matrices."""

    def __init__(self, config: ClassicConfig, tensors: Mapping[str, npt.NDArray[Any]], batch_size: int) -> None:
        self.config = config
        self._tensors = {name: torch.from_numpy(array) for name, array in tensors.items()}
        self._betas = {name: torch.sigmoid(t) for name, t in self._tensors.items() if name.endswith("leak_logit")}
        self._potentials: dict[str, Tensor] = {}
        for name, values in self._betas.items():
            self._potentials[name.rpartition(".")[0]] = torch.zeros(batch_size, len(values))
        self._tokens = torch.full((config.conv_size, batch_size), -1)
        self._spike_history = [
            torch.zeros(config.num_axon_delays, batch_size, config.d_model) for _ in range(config.num_layers)
        ]
        self._delay_bounds = [config.d_model * k // config.num_axon_delays for k in range(config.num_axon_delays + 1)]
        self._position = 0

    def __call__(self, tokens: npt.NDArray[np.int64]) -> npt.NDArray[np.float32]:
        """Return the logits [B, 256] that follow `tokens` [B]."""
        config, t = self.config, self._tensors
        slot = self._position % config.conv_size
        self._tokens[slot] = torch.from_numpy(tokens)
        u = t["delay_mix"][0] * F.embedding(self._tokens[slot], t["embedding"])
        for k in range(1, config.conv_size):
            past_tokens = self._tokens[(self._position - k) % config.conv_size]
            e = F.embedding(past_tokens.clamp_min(0), t["embedding"]) * (past_tokens >= 0).unsqueeze(1)
            u = u + t["delay_mix"][k] * e
        head_inputs = []
        for b in range(config.num_layers):
            ring = self._spike_history[b]
            ring[self._position % config.num_axon_delays] = self._fire(f"blocks.{b}.stream", u)
            delayed = [
                ring[(self._position - k) % config.num_axon_delays][:, start:stop]
                for k, (start, stop) in enumerate(zip(self._delay_bounds[:-1], self._delay_bounds[1:], strict=True))
            ]
            x = F.linear(torch.cat(delayed, 1), t[f"blocks.{b}.w_in.weight"])
            hidden = self._fire(f"blocks.{b}.hidden", x)
            head_inputs.append(hidden)
            u = u + F.linear(hidden, t[f"blocks.{b}.w_out.weight"])
        x = F.linear(torch.cat([*head_inputs, self._fire("output", u)], 1), t["head.weight"])
        y = torch.addcmul(x, self._betas["readout.leak_logit"], self._potentials["readout"])
        self._potentials["readout"] = y
        self._position += 1
        return (y + t["readout.bias"]).numpy()

    def _fire(self, name: str, x: Tensor) -> Tensor:
        beta, threshold = self._betas[f"{name}.leak_logit"], self._tensors[f"{name}.threshold"]
        spikes, self._potentials[name] = lif_step(x, self._potentials[name], beta, threshold)
        return spikes


class MatmulBaseline:
    """Runs only the dense matrix products of a network, with ReLUs between them."""

    def __init__(self, config: ClassicConfig, tensors: Mapping[str, npt.NDArray[Any]], batch_size: int) -> None:
        self._blocks = [
            [torch.from_numpy(tensors[f"blocks.{b}.{name}.weight"]) for name in ("w_in", "w_out")]
            for b in range(config.num_layers)
        ]
        self._head = torch.from_numpy(tensors["head.weight"])
        self._x = torch.rand(batch_size, config.d_model)

    def __call__(self, _tokens: npt.NDArray[np.int64]) -> npt.NDArray[np.float32]:
        u, head_inputs = self._x, []
        for w_in, w_out in self._blocks:
            head_inputs.append(F.linear(u, w_in).relu_())
            u = F.linear(head_inputs[-1], w_out).relu_()
        return F.linear(torch.cat([*head_inputs, u], 1), self._head).numpy()


class MaskedBaseline:
    """Runs `SpikingLM` as in training, where every call multiplies the weights with their masks."""

    def __init__(self, model: SpikingLM) -> None:
        self._model, self._state = model, None

    def __call__(self, tokens: npt.NDArray[np.int64]) -> npt.NDArray[np.float32]:
        with torch.no_grad():
            logits, self._state = self._model(torch.from_numpy(tokens)[:, None], self._state)
        return logits[:, 0].numpy()


@dataclass
class Contender:
    step: Step
    tokens_per_round: int
    seconds: list[float]
    """The time per token and sequence in each round."""
    max_rounds: int = 1 << 30
    """The maximum number of rounds, which is lowered for slow contenders."""


def time_contenders(contenders: Mapping[str, Contender], texts: npt.NDArray[np.int64], num_rounds: int) -> None:
    """Time all contenders in alternation on the same `texts` [B, L]."""
    for contender in contenders.values():
        for token in texts.T[: min(WARM_TOKENS, contender.max_rounds)]:
            contender.step(token)
    for round_number in range(num_rounds):
        for contender in contenders.values():
            if round_number >= contender.max_rounds:
                continue
            first = WARM_TOKENS + round_number * contender.tokens_per_round
            tokens = [
                texts[:, position % texts.shape[1]].copy()
                for position in range(first, first + contender.tokens_per_round)
            ]
            start = time.process_time()
            for token in tokens:
                contender.step(token)
            contender.seconds.append((time.process_time() - start) / (len(tokens) * len(texts)))


def scale_to_equal_size(config: ClassicConfig, num_synapses: int) -> ClassicConfig:
    """Scale a model down to a dense one with just over `num_synapses` weights, keeping depth and proportions."""
    scale = (num_synapses / config.graph.num_weights) ** 0.5
    small = config.replace(d_model=round(config.d_model * scale), d_ff=round(config.d_ff * scale), density=1.0)
    while small.graph.num_weights > num_synapses:
        small = small.replace(d_ff=small.d_ff - 1)
    return small.replace(d_ff=small.d_ff + 1)


def sample_tensors(config: ClassicConfig) -> dict[str, npt.NDArray[np.float32]]:
    """Sample weights that are used only for timing, with thresholds in the range of the membrane potentials."""
    rng = np.random.default_rng(0)
    tensors = {}
    for name, shape in config.graph.tensor_shapes.items():
        fan_in = shape[-1] if name.endswith(".weight") else 1
        tensors[name] = (rng.standard_normal(shape) / fan_in**0.5).astype(np.float32)
    return tensors


def measure_speed(report: Report, config: ClassicConfig, corpus: Corpus, num_rounds: int) -> None:
    sample = sample_batch(corpus.train_text, seed=0, step=0, batch_size=4, seq_len=128)[:, :-1]
    model = initialize(config, sample, seed=0)
    tensors = to_dense_tensors(model)
    num_synapses = sum(int(np.count_nonzero(array)) for name, array in tensors.items() if name.endswith(".weight"))
    small = scale_to_equal_size(config, num_synapses)
    small_tensors = sample_tensors(small)
    engines = {kind: EventEngine(config, tensors, weight_format=kind) for kind in FORMATS}
    report.record("preset.weights", config.graph.num_weights, "dense-equivalent weights", note="")
    report.record(
        "preset.synapses", num_synapses, "weights", note=f"{num_synapses / config.graph.num_weights:.1%} of all weights"
    )
    report.record(
        "equal_size.weights", small.graph.num_weights, "weights", note=f"d_model {small.d_model}, d_ff {small.d_ff}"
    )
    held_out = corpus.held_out_text
    for batch_size in BATCHES:
        length = min(4096, len(held_out) // batch_size)
        texts = np.asarray(held_out[: batch_size * length], np.int64).reshape(batch_size, length)
        sessions = {kind: engine.new_session(batch_size) for kind, engine in engines.items()}
        dense = DenseBaseline(config, tensors, batch_size)
        steps: dict[str, Step] = {kind: session.step for kind, session in sessions.items()}
        steps |= {"dense": dense, "masked": MaskedBaseline(model)}
        steps |= {
            "equal_size": DenseBaseline(small, small_tensors, batch_size),
            "matmuls_only": MatmulBaseline(small, small_tensors, batch_size),
        }
        slow = {"dense", "masked"}
        counts = {name: 1 if name in slow else 20 if batch_size == 1 else 5 for name in steps}
        contenders = {name: Contender(step, counts[name], []) for name, step in steps.items()}
        contenders["masked"].max_rounds = MASKED_ROUNDS
        difference = abs(
            engines["float"].new_session(batch_size).step(texts[:, 0])
            - DenseBaseline(config, tensors, batch_size)(texts[:, 0])
        )
        assert float(np.median(difference)) < 1e-4, "the dense baseline and the event engine compute different logits"
        time_contenders(contenders, texts, num_rounds)
        _report_speed(report, batch_size, {name: contender.seconds for name, contender in contenders.items()})
        if batch_size == 1:
            _report_bytes(report, config, engines, sessions["float"].rates())
    for kind, engine in engines.items():
        report.record(f"{kind}.memory", engine.num_bytes / 1e6, "MB of synapses, both directions", note="")
    report.record("dense.memory", 4 * config.graph.num_weights / 1e6, "MB of weights", note="the same model, dense")


def _report_speed(report: Report, batch_size: int, seconds: Mapping[str, Sequence[float]]) -> None:
    for name, values in seconds.items():
        ms = Spread.from_values([1000 * token_s for token_s in values])
        report.record(f"batch{batch_size}.{name}", ms, "ms per token and sequence", note="")
    fastest = min(("equal_size", "matmuls_only"), key=lambda name: statistics.median(seconds[name]))
    for kind in FORMATS:
        engine_seconds, prefix = seconds[kind], f"batch{batch_size}.{kind}"
        has_target = kind == "float" and batch_size == 1
        for name, baseline, target, note in (
            ("dense", "dense", 5.0, "the same model, dense in torch"),
            (
                "equal_size",
                fastest,
                1.5,
                "the faster of two dense torch networks with as many weights as our model has synapses",
            ),
        ):
            ratio = Spread.from_ratios(seconds[baseline], engine_seconds)
            report.at_least(
                f"{prefix}.over_{name}",
                ratio,
                "times as fast",
                target=target_if_simd(report, target) if has_target else None,
                note=note,
            )


def _report_bytes(
    report: Report, config: ClassicConfig, engines: Mapping[WeightFormat, EventEngine], rates: Mapping[str, float]
) -> None:
    sizes = {name: config.d_ff if name.endswith("hidden") else config.d_model for name in rates}
    mean = sum(rates[name] * sizes[name] for name in rates) / sum(sizes.values())
    report.record(
        "preset.rate", mean, "spikes per neuron and token", note=f"untrained; target rate {config.target_rate}"
    )
    report.record(
        "preset.rate.lowest", min(rates.values()), "spikes per neuron and token", note="among the populations"
    )
    report.record(
        "preset.rate.highest", max(rates.values()), "spikes per neuron and token", note="among the populations"
    )
    for kind, engine in engines.items():
        fan_outs = engine.fan_outs()
        synapses = sum(rates[name] * sizes[name] * fan_outs[name] for name in rates)
        if kind == "float":
            report.record("preset.additions", synapses, "synapses per token", note="one addition each")
        report.record(f"{kind}.bytes", SYNAPSE_BYTES[kind] * synapses / 1e6, "MB of synapses read per token", note="")
    report.record(
        "neurons.bytes",
        16 * sum(sizes.values()) / 1e6,
        "MB of neuron state per token",
        note="equal in all weight formats",
    )
    report.record(
        "dense.bytes", 4 * config.graph.num_weights / 1e6, "MB of weights read per token", note="the same model, dense"
    )


def measure(report: Report) -> None:
    arguments = report.arguments
    torch.set_num_threads(1)
    corpus = Corpus.standard_library()
    config, *_ = load_preset(arguments.preset)
    report.record("kernels", instruction_set, "instruction set", note="")
    with torch.no_grad():
        measure_speed(report, config, corpus, arguments.rounds)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--preset", choices=PRESET_NAMES, default="classic-140m")
    parser.add_argument("--rounds", type=int, default=30, help="timed rounds")
    return run_per_instruction_set(__file__, parser, measure)

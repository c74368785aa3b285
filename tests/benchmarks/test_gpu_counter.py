"""The counter against examples that can be counted by hand, and the budgets of the fused step."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import Tensor

from benchmarks.common.report import RESULTS
from benchmarks.model.gpu_step import PRESETS, SPEEDS_PATH, format_speeds
from benchmarks.model.support.gpt2_step import NUM_LAYERS, WIDTH, count_gpt2_step, list_shapes
from benchmarks.model.support.gpu_counter import OperationCounter, count_optimizer_flops, count_step, extrapolate_costs
from benchmarks.model.support.gpu_speed import T4, Cost, add_costs
from benchmarks.model.support.kernel_launches import Launch, replace_kernels
from spikemesh.diloco.outer import OuterConfig
from spikemesh.lm.plan.planner import PROSE_BYTES_PER_TOKEN
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import DevicePlan, TrainConfig, Trainer
from spikemesh.models.spiking.model import ModelConfig

CONFIG = ModelConfig(
    vocab_size=512, d_model=256, embedding_divisor=4, d_ff=512, num_layers=2, density=0.125, fast_weight_heads=2
)
"""It has every part of `1b`."""
TRAIN_CONFIG = TrainConfig(batch_size=32, seq_len=64, lr_base_fan_in=100, depth_lr_exponent=1)
PLAN = DevicePlan(device="meta", precision="fp16", micro_batch=16, fused=True)


def count(function: Callable[[Tensor], object]) -> Cost:
    """Count `function` of a float32 matrix [10, 20], which has 800 bytes."""
    with OperationCounter() as counter:
        function(torch.empty(10, 20, device="meta"))
    return add_costs(counter.costs.values())


EXAMPLES: dict[str, tuple[Callable[[Tensor], object], Cost]] = {
    "views": (lambda x: x.T[1:].unsqueeze(0).detach(), Cost()),
    "elementwise": (lambda x: x * x, Cost(1, 2400)),
    "in place, with a broadcast": (lambda x: x.add_(x[0].expand(10, 20)), Cost(1, 1680)),
    "fill": (torch.zeros_like, Cost(1, 800)),
    "cast": (lambda x: x.half(), Cost(1, 1200)),
    "transpose": (lambda x: x.T.contiguous(), Cost(1, 1600, uncoalesced_bytes=1600)),
    "reduction": (lambda x: x.sum(0), Cost(2, 880)),
    "rows": (lambda x: x.index_select(0, x.new_empty(2, dtype=torch.int64)), Cost(1, 336)),
    "float product": (lambda x: x[None] @ x.T[None], Cost(1, 2000, float_flops=4000)),
    "half product": (lambda x: x.view(torch.half) @ x.view(torch.half).T, Cost(2, 1800, half_flops=8000)),
    "strided product": (lambda x: x[:, ::2] @ x, Cost(3, 2800, uncoalesced_bytes=800, float_flops=4000)),
    "item": (lambda x: float(x[0, 0]), Cost(1, synchronizations=1)),
    "tolist": (lambda x: x.tolist(), Cost(1, 800, synchronizations=1)),
    "copy to the host": (lambda x: torch.empty(10, 20).copy_(x, non_blocking=True), Cost(1, 800, synchronizations=1)),
    "blocking copy": (lambda x: x.copy_(torch.ones(10, 20)), Cost(1, 800, synchronizations=1)),
    "blocking move": (lambda x: torch.ones(5).to(x.device), Cost(1, 20, synchronizations=1)),
    "asynchronous copy": (lambda x: x.copy_(torch.ones(10, 20), non_blocking=True), Cost(1, 800)),
    "asynchronous move": (lambda x: torch.ones(5).to(x.device, non_blocking=True), Cost(1, 20)),
    "constant": (lambda x: torch.tensor([1.0, 2.0], device=x.device)[0], Cost(1, 8, synchronizations=1)),
}


@pytest.mark.parametrize(("function", "expected"), EXAMPLES.values(), ids=EXAMPLES)
def test_operator_costs_what_a_count_by_hand_gives(function: Callable[[Tensor], object], expected: Cost) -> None:
    assert count(function) == expected
    assert count(function) == expected  # This call reuses the layouts of the first.


def test_operator_on_a_list_counts_its_writes_and_several_launches() -> None:
    """One CUDA launch takes at most 110 tensors."""
    cost = count(lambda x: torch._foreach_mul_([x] * 500, 2.0))
    assert cost.traffic_bytes == 500 * 1600 and cost.launches >= 5


def test_peak_counts_storages_while_they_live() -> None:
    with OperationCounter() as counter:
        x = torch.empty(100, device="meta")
        for _ in range(3):
            x = x[:] + 1
    assert counter.peak_bytes == 800


def test_each_cost_takes_the_time_of_its_own_limit() -> None:
    gpu = replace(T4, bytes_per_s=10, uncoalesced_slowdown=3, half_flops_per_s=4, float_flops_per_s=2, launch_s=5)
    costs = [Cost(1, 100, uncoalesced_bytes=50), Cost(1, 100, half_flops=40, float_flops=40), Cost(8, 100)]
    assert [gpu.estimate_s([cost]) for cost in costs] == [20, 30, 40]
    assert gpu.estimate_s(costs) == 90


def test_counted_step_is_that_of_the_trainer() -> None:
    weights = np.zeros(CONFIG.layout.num_parameters, np.float32)
    with OperationCounter() as counter, replace_kernels(counter.record):
        trainer = Trainer(CONFIG, TRAIN_CONFIG, OuterConfig(), weights, np.zeros(1000, np.uint8), seed=0, plan=PLAN)
        trainer.train_step(0.5)
        counter.costs.clear()
        trainer.train_step(0.5)
    assert counter.costs == count_step(CONFIG, TRAIN_CONFIG, PLAN).costs


@pytest.mark.long
@pytest.mark.parametrize("fused", [False, True])
def test_extrapolation_equals_a_whole_count(fused: bool) -> None:
    """The last micro-batch is smaller than the others."""
    config = CONFIG.replace(num_layers=4)
    if not fused:  # These parts have many different operators, each of which is slow at first.
        config = config.replace(fast_weight_heads=0, copy_length=0)
    train_config = TRAIN_CONFIG.replace(batch_size=7, seq_len=2, optimizer="muon", tbptt_sequences=2)
    plan = DevicePlan(precision="fp16", micro_batch=2, checkpointing=fused, fused=fused)
    expected = count_step(config, train_config, plan).costs
    actual = extrapolate_costs(config, train_config, plan)
    assert actual.keys() == expected.keys()
    for name, cost in expected.items():
        assert [*actual[name]] == pytest.approx([*cost]), name


def test_muon_adds_the_counted_products_and_never_waits_for_the_device() -> None:
    config = CONFIG.replace(num_layers=1)
    train_config = TRAIN_CONFIG.replace(optimizer="muon")
    with_adamw = add_costs(count_step(config, TRAIN_CONFIG, PLAN).costs.values())
    with_muon = add_costs(count_step(config, train_config, PLAN).costs.values())
    assert with_muon.half_flops - with_adamw.half_flops == count_optimizer_flops(config, train_config, PLAN) > 0
    assert with_muon.synchronizations == with_adamw.synchronizations


@pytest.mark.parametrize(("has_triton", "kernels"), [(True, {"neurons.forward", "neurons.backward"}), (False, set())])
def test_plain_step_runs_the_neuron_kernel_if_there_is_triton(has_triton: bool, kernels: set[str]) -> None:
    config = CONFIG.replace(num_layers=1, fast_weight_heads=0, copy_length=0)
    train_config = TRAIN_CONFIG.replace(batch_size=1, seq_len=2)
    costs = count_step(config, train_config, replace(PLAN, fused=False), has_triton=has_triton).costs
    assert {key.name for key in costs if isinstance(key, Launch)} == kernels


@pytest.mark.long
def test_baseline_has_the_parameters_and_the_arithmetic_of_gpt2() -> None:
    """A weight takes 6 FLOP per token, and causal attention 7 per position and feature (Dao 2023)."""
    num_parameters = sum(map(math.prod, list_shapes().values()))
    assert round(num_parameters / 1e6) == 124
    counts, micro_batch = count_gpt2_step(batch_size=2, seq_len=1024)
    flops_per_token = add_costs(counts.costs.values()).half_flops / (2 * 1024)
    assert flops_per_token == pytest.approx(6 * num_parameters + 7 * NUM_LAYERS * 1024 * WIDTH, rel=0.01)
    assert micro_batch == 2


@pytest.mark.parametrize(
    ("checkpointing", "budget", "peak_bytes"),
    [
        (False, Cost(900, 170e6, 4.2e6, half_flops=2.4e9, float_flops=0, synchronizations=2), 35e6),
        (True, Cost(1075, 195e6, 6.1e6, half_flops=3e9, float_flops=0, synchronizations=2), 23e6),
    ],
)
def test_fused_step_stays_within_its_budget(checkpointing: bool, budget: Cost, peak_bytes: float) -> None:
    """Each budget is just above the count. Before you raise one, check the targets of the benchmark `gpu_step`.

    The traffic is that of the torch operators alone.
    """
    counts = count_step(CONFIG, TRAIN_CONFIG, replace(PLAN, checkpointing=checkpointing))
    total = add_costs(counts.costs.values())
    for field, value, limit in zip(Cost._fields, total, budget, strict=True):
        assert 0.9 * limit <= value <= limit, field
    assert counts.peak_bytes <= peak_bytes


def test_the_planner_has_the_speeds_of_the_committed_results() -> None:
    results = json.loads((RESULTS / "gpu_step.step.json").read_text())["results"]
    assert SPEEDS_PATH.read_text() == format_speeds(results)
    values = {line["name"]: line["value"] for line in results}
    for preset in PRESETS:
        assumed = PROSE_BYTES_PER_TOKEN[load_preset(preset).model.vocab_size]
        assert assumed == pytest.approx(values[f"{preset}.bytes_per_token"], rel=0.02)

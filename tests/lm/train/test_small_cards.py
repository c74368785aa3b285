"""Tests of what lets a dense model fit a small card: checkpointing of any module, the loss in chunks and Adafactor."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from spikemesh.diloco.outer import OuterConfig, ParameterVector
from spikemesh.errors import InsufficientMemory, ModelMismatch
from spikemesh.lm.checks import check_family
from spikemesh.lm.family import Family
from spikemesh.lm.train import DevicePlan, TrainConfig, Trainer, device, plan_training
from spikemesh.lm.train.checkpointing import find_blocks
from spikemesh.lm.train.memory import (
    CARD_RESERVED_BYTES,
    USABLE_FRACTION,
    estimate_device_bytes,
    estimate_moment_bytes,
    find_card_gb,
    make_smallest_plan,
)
from spikemesh.lm.train.modules import seeded
from spikemesh.lm.train.optimizer import INDEX_KEY, make_default_optimizers
from spikemesh.lm.train.step import Batch, DeviceModel, TrainingStep
from testbed.memory_counter import MemoryCounter
from tests.lm.train.test_trainer import round_trip_state

WIDTH = 64
TEXT = np.frombuffer(b"the quick brown fox jumps over the lazy dog\n" * 200, np.uint8)


class Block(nn.Module):
    """Like a neuron of snnTorch, it keeps a value of its last call in a buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.Dropout(0.1), nn.Tanh())
        self.out = nn.Linear(4 * WIDTH, WIDTH)
        self.register_buffer("potential", torch.zeros(()), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.layers(x)
        self.potential = self.potential + hidden.mean(dim=2, keepdim=True).float()
        return x + self.out(hidden) * self.potential


class Stack(nn.Module):
    def __init__(self, vocab_size: int, block_class: type[Block] = Block) -> None:
        super().__init__()
        self.embedding = nn.Embedding(vocab_size, WIDTH)
        self.blocks = nn.ModuleList(block_class() for _ in range(12))
        self.head = nn.Linear(WIDTH, vocab_size)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embedding(tokens)
        for block in self.blocks:
            block.potential = torch.zeros(())
            x = block(block(x))
        return self.head(x)


class Dense(Family):
    name = "dense"
    loops_over_time = False

    def build(self) -> nn.Module:
        return Stack(self.vocab_size)


FAMILY = Dense(Dense.Config(vocab_size=2000))
TRAIN = TrainConfig(batch_size=4, seq_len=64, learning_rate=0.002, embedding_lr_mult=1.0, warmup_steps=4)


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("losses", "pass_memory"):
        monkeypatch.setattr(f"spikemesh.lm.train.{module}.LOSS_CHUNK_LOGITS", 7 * FAMILY.vocab_size)


def test_blocks_are_the_outermost_repeated_modules() -> None:
    first, second = Stack(10), nn.ModuleList([Block(), Block()])
    module = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1), first, nn.ModuleList([second, second[:1]]))
    assert find_blocks(module) == [*first.blocks, *second]


@pytest.mark.parametrize("precision", ["fp32", "bf16"])
def test_checkpointing_changes_neither_the_gradient_nor_the_module(precision: str) -> None:
    module = FAMILY.build()
    results = []
    for checkpointing in (True, False):
        model = DeviceModel(FAMILY, module, DevicePlan(precision=precision, micro_batch=2, checkpointing=checkpointing))
        with seeded(0):
            result, _ = model.backward(Batch(torch.randint(257, (3, 11))))
        potentials = [block.potential for block in module.blocks]
        results.append((result.loss, model.gradients, potentials))
    tolerance = {"rtol": 0.05, "atol": 0.01} if precision == "bf16" else {}
    torch.testing.assert_close(*results, **tolerance)


@pytest.mark.parametrize(
    ("precision", "seq_len", "vocab_size"), [("fp32", 256, 2000), ("bf16", 256, 2000), ("bf16", 2, 400)]
)
def test_smallest_plan_stays_within_its_estimate(precision: str, seq_len: int, vocab_size: int) -> None:
    """With long sequences, the activations and the logits matter most, and with short ones, autocast's copies."""
    family = Dense(Dense.Config(vocab_size=vocab_size))
    train = TRAIN.replace(batch_size=2, seq_len=seq_len)
    plain = DevicePlan(precision=precision, micro_batch=1)
    plan = make_smallest_plan(family, plain)
    with MemoryCounter("cpu") as counter:
        step = TrainingStep(DeviceModel(family, family.build(), plan), train)
        step.run(Batch(torch.zeros(2, seq_len + 1, dtype=torch.int64)), train.learning_rate)
    estimate = estimate_device_bytes(family, train, plan)
    assert counter.peak_bytes <= estimate < 1.4 * counter.peak_bytes
    assert estimate < 0.6 * estimate_device_bytes(family, train, plain)


def test_init_refuses_blocks_that_cannot_run_again() -> None:
    class Counting(Block):
        def __init__(self) -> None:
            super().__init__()
            self.calls: list[None] = []

        def forward(self, x: Tensor) -> Tensor:
            self.calls.append(None)
            return super().forward(x / len(self.calls))

    class CountingStack(Stack):
        def forward(self, tokens: Tensor) -> Tensor:
            for block in self.blocks:
                block.calls.clear()
            return super().forward(tokens)

    class Refused(Dense):
        def build(self) -> nn.Module:
            module = CountingStack(self.vocab_size, Counting)
            del module.blocks[2:]
            return module

    class Accepted(Refused):
        has_checkpointing = False

    with pytest.raises(ModelMismatch, match="has_checkpointing = False"):
        check_family(Refused(Dense.Config()), TRAIN)
    check_family(Accepted(Dense.Config()), TRAIN)


@pytest.mark.parametrize("gradient_size", [1e-6, 1.0])
@pytest.mark.parametrize("weight_size", [0.0, 30.0])
def test_adafactor_moves_the_weights_as_far_as_adamw(gradient_size: float, weight_size: float) -> None:
    """An aggregator clips updates by their size, and the self-check has a limit on it."""
    changes = []
    for adafactor in (False, True):
        with seeded(0):
            weights = nn.Parameter(weight_size * torch.randn(32, 48))
            initial = weights.detach().clone()
            group = {"params": [weights], "lr": 0.01, "weight_decay": 0.1}
            (optimizer,) = make_default_optimizers([group], TRAIN, DevicePlan(micro_batch=1, adafactor=adafactor))
            # Half of the rows have no gradient, as in an embedding.
            row_sizes = gradient_size * torch.rand(32, 1) * (torch.arange(32) % 2).unsqueeze(1)
            for _ in range(200):
                weights.grad = row_sizes * (torch.randn(32, 48) + 0.1)
                optimizer.step()
        changes.append(weights.detach() - initial)
    adamw, adafactor = changes
    assert (adafactor - adamw).norm() < 0.3 * adamw.norm()


def test_worker_resumes_with_the_same_optimizer_and_warms_up_with_another() -> None:
    with seeded(0):
        theta = ParameterVector(FAMILY.build())[:]
    train = TRAIN.replace(batch_size=1, seq_len=4)

    def make_trainer(*, adafactor: bool, **options: Any) -> Trainer:
        plan = DevicePlan(micro_batch=1, adafactor=adafactor)
        return Trainer(FAMILY, train, OuterConfig(), theta, TEXT, seed=0, plan=plan, **options)

    def take_step(trainer: Trainer) -> np.ndarray:
        before = ParameterVector(trainer.model)[:]
        with seeded(0):
            trainer.train(1, 0.0)
        return ParameterVector(trainer.model)[:] - before

    first = make_trainer(adafactor=True)
    first.train(train.warmup_steps, 0.0)
    moments = {key: values for key, values in first.step.optimizer.state(copy=True).items() if key != INDEX_KEY}
    step_count_bytes = 4 * len(FAMILY.tensors)
    expected_bytes = estimate_moment_bytes(FAMILY, train, adafactor=True) + step_count_bytes
    assert sum(values.nbytes for values in moments.values()) == expected_bytes < FAMILY.num_parameters

    same, other = (make_trainer(adafactor=adafactor, position=first.batches.position) for adafactor in (True, False))
    for trainer in (first, same, other):
        trainer.learner.outer.rebase(theta)
    for trainer in (same, other):
        trainer.learner.load_state(round_trip_state(first))
        assert np.array_equal(ParameterVector(trainer.model)[:], ParameterVector(first.model)[:])
    assert np.array_equal(take_step(first), take_step(same))
    assert np.abs(take_step(other)).max() == pytest.approx(train.learning_rate / train.warmup_steps, rel=0.01)


def test_less_memory_gives_slower_plans_and_adafactor_comes_last(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device, "select_device", lambda *_: "cuda")

    def choose(family: Family, max_bytes: int, **options: Any) -> DevicePlan:
        monkeypatch.setattr(device, "_find_max_training_bytes", lambda *_: max_bytes)
        return plan_training(family, TRAIN, precision="fp16", **options)

    smallest = make_smallest_plan(FAMILY)
    least_bytes = estimate_device_bytes(FAMILY, TRAIN, smallest)
    adamw_bytes = estimate_device_bytes(FAMILY, TRAIN, replace(smallest, adafactor=False))
    for max_bytes in range(least_bytes, 10 * least_bytes, least_bytes // 10):
        plan = choose(FAMILY, max_bytes)
        assert estimate_device_bytes(FAMILY, TRAIN, plan) <= max_bytes
        assert plan.adafactor == (max_bytes < adamw_bytes)
        assert plan.micro_batch == 1 or not plan.checkpointing, "halving the micro-batch is faster"
        assert choose(FAMILY, max_bytes, micro_batch=4).adafactor == plan.adafactor
    assert choose(FAMILY, least_bytes) == replace(smallest, compiled=True)
    with pytest.raises(InsufficientMemory):
        choose(FAMILY, least_bytes - 1)

    class OwnOptimizer(Dense):
        def make_optimizers(self, groups: list[dict[str, Any]], *_: object) -> list[torch.optim.Optimizer]:
            return [torch.optim.RMSprop(groups)]

    with pytest.raises(InsufficientMemory):
        choose(OwnOptimizer(FAMILY.config), adamw_bytes - 1)


@pytest.mark.parametrize(("device_gb", "card_gb"), [(0.1, 2), (6.3, 8), (6.5, 12), (13, 16), (100, 119)])
def test_named_card_has_room_for_the_plan(device_gb: float, card_gb: int) -> None:
    assert find_card_gb(round(device_gb * 1e9)) == card_gb
    assert device_gb * 1e9 <= USABLE_FRACTION * (card_gb * 1e9 - CARD_RESERVED_BYTES)

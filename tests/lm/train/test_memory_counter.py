"""The memory count against examples that can be counted by hand, and the budget of the fused step."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch

from spikemesh.diloco.outer import OuterConfig
from spikemesh.lm.train import DevicePlan, TrainConfig, Trainer
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.model import ModelConfig
from testbed.memory_counter import MemoryCounter, count_peak_bytes
from tests.support.ptx import intercept_launches

CONFIG = ModelConfig(
    vocab_size=512, d_model=256, embedding_divisor=4, d_ff=384, num_layers=2, density=0.125, d_memory=192
)
"""It has every part of `sparse-1b`."""
TRAIN_CONFIG = TrainConfig(batch_size=32, seq_len=64, lr_base_fan_in=100, depth_lr_exponent=1)
PLAN = DevicePlan(device="meta", precision="fp16", micro_batch=16, fused=True)


def test_peak_counts_storages_while_they_live() -> None:
    with MemoryCounter() as counter:
        x = torch.empty(100, device="meta")
        for _ in range(3):
            x = x[:] + 1
    assert counter.peak_bytes == 800


def test_count_is_the_peak_of_a_trainer_whose_optimizer_has_its_state() -> None:
    family = SpikingFamily(CONFIG)
    weights = np.zeros(family.num_parameters, np.float32)
    with MemoryCounter() as counter, intercept_launches(lambda _: None):
        trainer = Trainer(family, TRAIN_CONFIG, OuterConfig(), weights, np.zeros(1000, np.uint8), seed=0, plan=PLAN)
        trainer.train_step(0.5)
        first_bytes = counter.peak_bytes
        trainer.train_step(0.5)
    assert count_peak_bytes(family, TRAIN_CONFIG, PLAN) == pytest.approx(counter.peak_bytes, rel=0.001)
    assert counter.peak_bytes - first_bytes == pytest.approx(8 * family.num_parameters, rel=0.01)


@pytest.mark.parametrize(("checkpointing", "peak_bytes"), [(False, 35e6), (True, 23e6)])
def test_fused_step_stays_within_its_budget(checkpointing: bool, peak_bytes: float) -> None:
    plan = replace(PLAN, checkpointing=checkpointing)
    assert count_peak_bytes(SpikingFamily(CONFIG), TRAIN_CONFIG, plan) <= peak_bytes

"""Real CUDA graphs, and the real compiler."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
import torch

from spikemesh.lm.family import FamilyConfig
from spikemesh.lm.train import DevicePlan, TrainConfig
from spikemesh.lm.train.device import plan_training
from spikemesh.lm.train.gpu import room
from spikemesh.lm.train.gpu.parking import Parking
from spikemesh.lm.train.step import Batch, DeviceModel, TrainingStep
from spikemesh.models.transformers.family import TransformersConfig, TransformersFamily
from spikemesh.notices import Code, Notice
from tests.support.replay import assert_same_history, draw_batch, make_steps

pytestmark = pytest.mark.long

PLAN = DevicePlan(device="cuda", precision="fp16", micro_batch=2, fused=True)


@pytest.mark.parametrize("fused", [True, False])
def test_a_replayed_step_equals_the_eager_one_whatever_happens_between_steps(precision: str, fused: bool) -> None:
    notices: list[Notice] = []
    eager, replayed = make_steps(replace(PLAN, precision=precision, fused=fused), notices)
    assert_same_history(eager, replayed, tolerance=5e-3)
    assert replayed.model.plan.replayed and not notices


def test_a_pause_frees_the_memory_of_the_graph() -> None:
    room.release_memory("cuda")
    before_bytes = torch.cuda.memory_reserved()
    replayed = make_steps(PLAN, [])[1]
    replayed.run(draw_batch(0), 0.01)
    assert torch.cuda.memory_reserved() > before_bytes
    Parking(replayed).park()
    room.release_memory("cuda")
    assert torch.cuda.memory_reserved() <= before_bytes


def test_a_graph_survives_when_another_thread_frees_its_memory() -> None:
    eager, replayed = make_steps(PLAN, [])
    for index in range(2):
        losses = [step.backward(draw_batch(index))[0].loss for step in (eager, replayed)]
        room.release_memory("cuda")
    torch.testing.assert_close(*losses)


def test_a_pass_that_waits_for_the_card_falls_back_and_leaves_it_usable() -> None:
    notices: list[Notice] = []
    eager, replayed = make_steps(replace(PLAN, fused=False), notices)
    replayed.model.module.embedding.register_forward_pre_hook(lambda _, inputs: inputs[0].sum().item() and None)
    assert replayed.run(draw_batch(0), 0.01).loss == pytest.approx(eager.run(draw_batch(0), 0.01).loss)
    assert [notice.code for notice in notices] == [Code.PLAN_CHANGED]
    room.release_memory("cuda")
    assert torch.rand(4, device="cuda").any()


@pytest.mark.parametrize("checkpointing", [False, True])
def test_a_hugging_face_model_with_dropout_is_compiled_and_learns(checkpointing: bool) -> None:
    class Llama(TransformersFamily):
        tokenizer = FamilyConfig().tokenizer

    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = {"model_type": "llama", "vocab_size": 257, "attention_dropout": 0.1, **sizes}
    files = {"config.json": json.dumps(config).encode(), "tokenizer.json": b""}
    family = Llama(TransformersConfig(pretrained=False), files)
    train = TrainConfig(batch_size=4, seq_len=6)
    plan = replace(plan_training(family, train, device="cuda", is_worker=False), checkpointing=checkpointing)
    notices: list[Notice] = []
    step = TrainingStep(DeviceModel(family, family.build(), plan, notices.append), train)
    losses = [step.run(Batch(draw_batch(index).tokens), 0.003).loss for index in range(20)]
    assert step.model.plan.compiled and not notices
    assert losses[-1] < 0.7 * losses[0]

"""The terms that a module adds to its loss are trained and screened, and never count as held-out loss."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from spikemesh import Family, FamilyConfig
from spikemesh.diloco.outer import ParameterVector
from spikemesh.errors import ModelMismatch
from spikemesh.lm.checks import check_family
from spikemesh.lm.family import load_module
from spikemesh.lm.presets import load_preset
from spikemesh.lm.public import build_screening_model
from spikemesh.lm.reference import compute_reference_losses, losses_agree
from spikemesh.lm.tokenizer import Tokens
from spikemesh.lm.train import Batch, DeviceModel, DevicePlan, TrainConfig, TrainingStep, evaluate_loss
from spikemesh.lm.train.modules import seeded
from spikemesh.public.fragments import split_model
from spikemesh.public.screening.cohort import Submitted
from spikemesh.public.screening.screening import Screening
from spikemesh.public.signs import Selection, SignDelta
from tests.lm.families.conftest import TEXT
from tests.public.screening.toy import EXPONENT, make_key, make_update, to_dense

BYTES = np.frombuffer(TEXT.read_bytes(), np.uint8).astype(np.int64)
TRAIN = TrainConfig(batch_size=5, seq_len=16, embedding_lr_mult=1.0)


class Model(nn.Module):
    def __init__(self, penalize: Callable[[nn.Module, Tensor], Any]) -> None:
        super().__init__()
        self.embedding = nn.Embedding(257, 16)
        self.hidden = nn.Linear(16, 16)
        self.head = nn.Linear(16, 257)
        self.penalize = penalize

    def forward(self, tokens: Tensor) -> tuple[Tensor, Any]:
        x = self.hidden(self.embedding(tokens)).tanh()
        return self.head(x), self.penalize(self, x)


class Penalized(Family):
    class Config(FamilyConfig):
        weight: float = 1.0

    def build(self) -> nn.Module:
        return Model(self.penalize)

    def penalize(self, module: nn.Module, x: Tensor) -> Any:
        return {"activity": self.config.weight * x.square().mean(), "mean_loss": self.config.weight / 4 * x.mean()}


def make_family(weight: float = 1.0) -> Penalized:
    return Penalized(Penalized.Config(weight=weight))


def make_model(weight: float = 1.0, **plan: Any) -> DeviceModel:
    family = make_family(weight)
    with seeded(0):
        return DeviceModel(family, family.build(), DevicePlan(**{"micro_batch": 5} | plan))


def draw(rng: np.random.Generator, num_sequences: int = 5, num_tokens: int = 17) -> Tokens:
    return BYTES[rng.integers(len(BYTES) - num_tokens, size=(num_sequences, 1)) + np.arange(num_tokens)]


@pytest.mark.parametrize(("micro_batch", "precision"), [(5, "fp32"), (2, "fp32"), (1, "fp32"), (2, "fp16")])
def test_gradient_and_metrics_are_those_of_a_plain_loop(micro_batch: int, precision: str) -> None:
    tokens = torch.from_numpy(draw(np.random.default_rng(0)))
    plain = make_model(8.0).module
    logits, terms = plain(tokens[:, :-1])
    nats = F.cross_entropy(logits.mT, tokens[:, 1:])
    (nats + sum(terms.values())).backward()

    tolerance = 1e-5 if precision == "fp32" else 1e-2
    model = make_model(8.0, micro_batch=micro_batch, precision=precision)
    assert (model.loss_scale.value > 1) == (precision == "fp16")
    model.backward(Batch(tokens))
    for actual, expected in zip(model.gradients, plain.parameters(), strict=True):
        assert (actual - expected.grad).norm() < tolerance * expected.grad.norm()

    report = TrainingStep(model, TRAIN).run(Batch(tokens), lr=0.0)
    expected_metrics = {"activity_loss": terms["activity"].item(), "mean_loss": terms["mean_loss"].item()}
    assert report.metrics == pytest.approx(expected_metrics, abs=tolerance)
    assert report.loss == pytest.approx(nats.item(), rel=tolerance)
    assert evaluate_loss(model, tokens.numpy()) == pytest.approx(nats.item(), rel=tolerance)


def test_recurrent_module_may_return_one_unnamed_term() -> None:
    class Recurrent(nn.Embedding):
        def forward(self, tokens: Tensor, state: Any) -> Any:
            return super().forward(tokens), [tokens[:, -1]], self.weight.sum() * 0 + 3

    family = make_family()
    family.is_recurrent = True
    model = DeviceModel(family, Recurrent(257, 257), DevicePlan(micro_batch=2))
    result, _ = model.backward(Batch(torch.zeros(5, 4, dtype=torch.int64), resets=torch.ones(5, dtype=torch.bool)))
    assert result.metrics == {"extra_loss": pytest.approx(3)} and len(result.state[0]) == 5


@pytest.mark.parametrize("weight", [1e-4, 1e-2, 100.0])
def test_another_weight_of_a_term_is_other_code(weight: float) -> None:
    expected = compute_reference_losses(make_family(weight))
    assert losses_agree(compute_reference_losses(make_family(weight * (1 + 1e-5))), expected)
    assert not losses_agree(compute_reference_losses(make_family(weight * 1.1)), expected)
    assert not losses_agree(compute_reference_losses(make_family(0.0)), expected)


def train(model: DeviceModel, num_steps: int, lr: float, rng: np.random.Generator) -> np.ndarray:
    step = TrainingStep(model, TRAIN)
    for _ in range(num_steps):
        step.run(Batch(torch.from_numpy(draw(rng))), lr)
    return ParameterVector(model.module)[:]


@pytest.mark.parametrize("is_screened_with_terms", [True, False])
def test_aggregator_accepts_guests_who_trade_cross_entropy_for_a_penalty(is_screened_with_terms: bool) -> None:
    """The model has learned without the penalty. An aggregator that ignores it takes the same updates for harmful."""
    rng = np.random.default_rng(0)
    theta = train(make_model(0.0), 150, 0.03, rng)
    family = make_family(100.0)
    plan = DevicePlan(micro_batch=5)
    cohort = []
    for guest in range(4):
        changes = train(DeviceModel(family, load_module(family, theta), plan), 10, 0.03, rng) - theta
        update = make_update(make_key(guest), num_tokens=800, step=10)
        cohort.append(Submitted(update, SignDelta.from_values(changes, Selection()), update.num_tokens))

    overrides = {"train.batch_size": 5, "train.seq_len": 16, "train.inner_steps": 10, "train.learning_rate": 0.03}
    preset = load_preset(None, overrides | {"model.weight": 100.0 * is_screened_with_terms}, Penalized)
    aggregator = Screening(
        build_screening_model(preset, partial(draw, rng)),
        fragments=split_model(family.tensors, 1),
        fixed_point_exponent=EXPONENT,
    )
    closed = aggregator.close_cohort(cohort, theta, num_aggregators=1, progress=0.1)
    is_accepted = not any(closed.rejections) and closed.step_length == 1
    assert is_accepted == is_screened_with_terms
    if is_accepted:
        sample = draw(rng, 200)
        merged = theta + to_dense(closed.delta, len(theta))
        models = [DeviceModel(family, load_module(family, weights), plan) for weights in (theta, merged)]
        before, after = (evaluate_loss(model, sample) for model in models)
        assert after > 1.02 * before


MISTAKES: dict[str, Callable[[nn.Module, Tensor], Any]] = {
    "scalar tensor": lambda _, x: x.mean(1),
    "is_recurrent": lambda _, x: [x[:, -1]],
    "dictionary of them": lambda _, x: {"rate": x.mean().item()},
    "in evaluation mode": lambda module, x: x.mean() if module.training else None,
    "snake case": lambda _, x: {"firing rate": x.mean()},
    "not finite": lambda _, x: x.mean() / (len(x) - 1),
    "instead of the sum": lambda _, x: x.square().sum(),
    "no gradient": lambda _, x: (x > 0).float().mean(),
}


@pytest.mark.parametrize("message", MISTAKES)
def test_init_names_a_mistake_in_the_terms(message: str) -> None:
    family = make_family()
    check_family(family, TRAIN)
    family = make_family()
    family.penalize = MISTAKES[message]
    with pytest.raises(ModelMismatch, match=message):
        check_family(family, TRAIN)

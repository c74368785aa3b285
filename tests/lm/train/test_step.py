"""Tests for the training step, and for the state that it carries between sequences."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
import torch

from spikemesh.errors import DataError
from spikemesh.lm.data import TokenizedText, sample_batch
from spikemesh.lm.data.documents import Bytes, ConcatenatedText
from spikemesh.lm.data.stream import INTERLEAVE_STEPS
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.lm.train import (
    Batch,
    DeviceModel,
    DevicePlan,
    TrainConfig,
    Trainer,
    TrainingStep,
    evaluate_loss,
    stream_batches,
)
from spikemesh.lm.train.modules import seeded
from spikemesh.models.spiking.memory import count_carried_state_bytes
from spikemesh.models.spiking.model import ModelConfig, Role, SpikingLM, initialize
from tests.lm.train.gru import GruFamily
from tests.lm.train.reference import next_token_nats, on_device
from tests.models.spiking.model.conftest import CONFIGS


@pytest.mark.parametrize("config", CONFIGS.values(), ids=CONFIGS)
def test_steps_with_carried_state_report_the_loss_per_byte_of_whole_spans(config: ModelConfig, text: Bytes) -> None:
    """The row's second span must start from the initial state again. Both spans cross several documents."""
    documents = ConcatenatedText([part.tobytes() for part in np.array_split(text, 2000)])
    tokenized = TokenizedText(documents, config.tokenizer)
    sample = sample_batch(tokenized, seed=1, step=0, batch_size=16, seq_len=64)[:, :-1]
    # Products of different sizes round differently, which can flip a spike in float32.
    model = initialize(config, sample, seed=2).double()
    train_config = TrainConfig(batch_size=1, seq_len=40, tbptt_sequences=3)
    batches = stream_batches(documents, config.tokenizer, train_config, seed=0)
    twin = stream_batches(documents, config.tokenizer, train_config, seed=0)
    step = TrainingStep(on_device(model), train_config)
    for _ in range(2):
        reports = []
        sequences = []
        for _ in range(3):
            reports.append(step.run_next(batches, 0.0))
            sequences.append(twin.read_batch().tokens)
            for _ in range(INTERLEAVE_STEPS - 1):  # The steps in between train on other spans.
                step.run_next(batches, 0.0)
                twin.read_batch()
        span = np.concatenate([sequences[0][:, :1], *(sequence[:, 1:] for sequence in sequences)], 1)
        num_bytes = len(config.tokenizer.decode(span[0, 1:]))
        assert END_OF_TEXT in span and num_bytes != 120
        assert sum(report.num_tokens for report in reports) == 120
        assert sum(report.num_bytes for report in reports) == num_bytes
        total_nats = sum(report.loss * report.num_bytes for report in reports)
        assert total_nats / num_bytes == pytest.approx(evaluate_loss(step.model, span), rel=1e-6)


def test_a_step_on_several_batches_continues_their_texts_and_raises_the_learning_rate(text: Bytes) -> None:
    config = next(iter(CONFIGS.values()))
    sample = sample_batch(TokenizedText(text, config.tokenizer), seed=1, step=0, batch_size=16, seq_len=64)[:, :-1]
    model = initialize(config, sample, seed=2).double()
    train_config = TrainConfig(batch_size=2, seq_len=12, tbptt_sequences=3)
    combined, single = (TrainingStep(on_device(model), train_config) for _ in range(2))
    batches, twin = (stream_batches(text, config.tokenizer, train_config, seed=0) for _ in range(2))
    for num_batches in (3, 3, 3, 1, INTERLEAVE_STEPS, 2):  # The third step has rows with and without a state.
        report = combined.run_next(batches, 0.0, num_batches)
        parts = [single.run_next(twin, 0.0) for _ in range(num_batches)]
        assert report.num_tokens == 24 * num_batches
        assert report.loss * report.num_bytes == pytest.approx(sum(part.loss * part.num_bytes for part in parts))
    assert combined.run_next(batches, 0.01, 4).learning_rate == pytest.approx(0.02)


@pytest.mark.parametrize("num_passes", [1, 4, 6])
def test_a_step_that_is_cut_short_keeps_the_work_of_its_passes(
    make_trainer: Callable[..., Trainer], num_passes: int
) -> None:
    trainer = make_trainer(plan=DevicePlan(micro_batch=1))
    answers = iter([True] * (num_passes - 1) + [False])
    trainer.step.model.may_continue = lambda: next(answers)
    report = trainer.step.run_next(trainer.batches, 0.01, 2)

    plain = make_trainer()
    rows = torch.from_numpy(np.concatenate([plain.batches.read_batch().tokens for _ in range(2)]))
    share = num_passes / len(rows)
    nats = next_token_nats(plain.model, rows[:num_passes])
    (share * nats.mean()).backward()
    norm = torch.nn.utils.clip_grad_norm_(plain.model.parameters(), plain.train_config.grad_clip)
    plain.step.optimizer.step(share * 0.01 * 2**0.5)
    assert report.num_tokens == nats.numel()
    assert report.loss * report.num_bytes == pytest.approx(nats.sum().item(), rel=1e-5)
    assert report.gradient_norm == pytest.approx(norm.item(), rel=1e-4)
    for ours, expected in zip(trainer.model.parameters(), plain.model.parameters(), strict=True):
        assert (ours - expected).abs().mean() < 1e-5


def test_warmup_counts_batches(make_trainer: Callable[..., Trainer], train_config: TrainConfig) -> None:
    trainer = make_trainer(train_config=train_config.replace(warmup_steps=8))
    trainer.learner.batches_per_step = 4
    rates = [trainer.train_step(0.0).learning_rate / train_config.learning_rate for _ in range(3)]
    assert rates == pytest.approx([1.0, 2.0, 2.0])


@pytest.mark.parametrize("is_missing", [False, True])
def test_a_step_makes_do_without_further_batches_that_are_late_or_missing(
    make_trainer: Callable[..., Trainer], monkeypatch: pytest.MonkeyPatch, is_missing: bool
) -> None:
    def wait_until_ready(timeout_s: float | None = None) -> bool:
        if timeout_s is not None and is_missing:
            raise DataError("the file is gone.")
        return timeout_s is None and wait()

    trainer = make_trainer()
    wait = trainer.batches.wait_until_ready
    monkeypatch.setattr(trainer.batches, "wait_until_ready", wait_until_ready)
    report = trainer.step.run_next(trainer.batches, 0.01, 4)
    assert report.num_tokens == trainer.train_config.batch_size * trainer.train_config.seq_len
    assert report.learning_rate == 0.01


def test_training_without_tbptt_matches_a_plain_loop(make_trainer: Callable[..., Trainer]) -> None:
    trainer = make_trainer(seed=5)
    plain = make_trainer(seed=5)
    losses = trainer.train(3, 0.1)
    train_config = plain.train_config
    lr = 0.0
    for step, statistics in enumerate(losses):
        batch = plain.batches.read_batch().tokens
        lr = train_config.compute_lr(0.1 + step / train_config.num_steps, lr)
        nats = next_token_nats(plain.model, torch.from_numpy(batch))
        nats.mean().backward()
        torch.nn.utils.clip_grad_norm_(plain.model.parameters(), train_config.grad_clip)
        plain.step.optimizer.step(lr)
        plain.model.zero_grad()
        assert nats.mean().item() == statistics.loss
        assert 0 < statistics.metrics["spike_rate"] < 1


@pytest.mark.parametrize("config", CONFIGS.values(), ids=CONFIGS)
def test_memory_estimate_counts_the_carried_states(config: ModelConfig) -> None:
    state = SpikingLM(config).initial_state((INTERLEAVE_STEPS + 1) * 4)
    tensors = [state.last_tokens, *(tensor for layer in state.layers for tensor in layer.values())]
    estimates = [count_carried_state_bytes(config, TrainConfig(batch_size=4, tbptt_sequences=n)) for n in (1, 5)]
    assert estimates == [0, sum(tensor.nbytes for tensor in tensors)]


@pytest.mark.parametrize("width", [32, 64, 128])
def test_fan_in_scaling_makes_step_size_independent_of_width(tokenized: TokenizedText, width: int) -> None:
    """Adam's first step moves each weight by its learning rate, so a neuron's total is `lr * lr_base_fan_in`."""
    train_config = TrainConfig(lr_base_fan_in=20.0, head_lr_mult=0.5, grad_clip=1e6)
    sequences = sample_batch(tokenized, seed=1, step=0, batch_size=4, seq_len=64)
    model = initialize(ModelConfig(d_model=width, d_ff=3 * width, density=0.25), sequences[:, :-1], seed=2)
    before = {name: values.detach().clone() for name, values in model.named_parameters()}
    TrainingStep(on_device(model), train_config).run(Batch(torch.from_numpy(sequences)), 0.001)
    for name, matrix in model.config.layout.matrices.items():
        change = (model.get_parameter(name) - before[name]).detach().abs().numpy()
        total_change = change.max() * matrix.fan_in
        assert total_change == pytest.approx(0.001 * 20 * (0.5 if matrix.role is Role.HEAD else 1), rel=0.01)
        assert np.median(change[change > 0]) == pytest.approx(change.max(), rel=0.01)


@pytest.mark.parametrize("micro_batch", [1, 2, 3])
def test_any_recurrent_module_carries_its_state_through_micro_batches(text: Bytes, micro_batch: int) -> None:
    """Each text is read in two steps, except in the last row, which starts again in the second."""
    family = GruFamily(GruFamily.Config())
    with seeded(0):
        model = DeviceModel(family, family.build(), DevicePlan(micro_batch=micro_batch))
    step = TrainingStep(model, TrainConfig(tbptt_sequences=2))
    texts = text[: INTERLEAVE_STEPS * 3 * 5].reshape(INTERLEAVE_STEPS, 3, 5).astype(np.int64)
    for tokens in texts:
        step.run(Batch(torch.from_numpy(tokens[:, :3]), torch.tensor([True, True, True])), 0.0)
    for tokens in texts:
        report = step.run(Batch(torch.from_numpy(tokens[:, 2:]), torch.tensor([False, False, True])), 0.0)
        continued = model.compute_nats(tokens[:2])[:, 2:]
        restarted = model.compute_nats(tokens[2:, 2:])
        assert report.loss == pytest.approx(np.concatenate([continued, restarted]).mean(), rel=1e-5)

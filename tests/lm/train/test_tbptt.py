"""Tests for carrying neuron state between sequences in training and evaluation."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
import torch

from spikemesh.lm.data import TokenizedText, sample_batch
from spikemesh.lm.data.documents import Bytes, ConcatenatedText
from spikemesh.lm.data.stream import INTERLEAVE_STEPS
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.lm.train import (
    TBPTTRunner,
    TrainConfig,
    Trainer,
    evaluate_loss,
    make_optimizer,
    stream_batches,
)
from spikemesh.lm.train.memory import count_carried_state_bytes
from spikemesh.models.spiking.model import ModelConfig, SpikingLM, initialize
from tests.lm.train.reference import train_step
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
    runner = TBPTTRunner(batches, train_config)
    optimizer = make_optimizer(model, train_config)
    for steps in INTERLEAVE_STEPS * np.arange(6).reshape(2, 3):
        reports = []
        sequences = []
        for step in steps.tolist():
            reports.append(runner.train_step(model, optimizer, step, 0.0))
            sequences.append(twin.read_batch().tokens)
            for _ in range(INTERLEAVE_STEPS - 1):  # The steps in between would train on other spans.
                batches.read_batch()
                twin.read_batch()
        span = np.concatenate([sequences[0][:, :1], *(sequence[:, 1:] for sequence in sequences)], 1)
        num_bytes = len(config.tokenizer.decode(span[0, 1:]))
        assert END_OF_TEXT in span and num_bytes != 120
        assert sum(report.num_tokens for report in reports) == 120
        assert sum(report.num_bytes for report in reports) == num_bytes
        total_nats = sum(report.loss * report.num_bytes for report in reports)
        assert total_nats / num_bytes == pytest.approx(evaluate_loss(model, span), rel=1e-6)


def test_training_without_tbptt_matches_train_step(make_trainer: Callable[..., Trainer]) -> None:
    trainer = make_trainer(seed=5)
    plain = make_trainer(seed=5)
    losses = trainer.train(3, 0.1)
    train_config = plain.train_config
    optimizer = make_optimizer(plain.model, plain.train_config)
    lr = 0.0
    for step, statistics in enumerate(losses):
        batch = plain.batches.read_batch().tokens
        lr = train_config.compute_lr(0.1 + step / train_config.num_steps, lr)
        assert train_step(plain.model, optimizer, torch.from_numpy(batch), lr, train_config) == statistics.loss


def test_reset_continues_from_initial_neuron_state(
    make_trainer: Callable[..., Trainer], train_config: TrainConfig
) -> None:
    train_config = train_config.replace(tbptt_sequences=8)

    def compute_loss(*, resets: bool) -> float | None:
        trainer = make_trainer(train_config=train_config)
        runner = TBPTTRunner(trainer.batches, train_config)
        optimizer = make_optimizer(trainer.model, train_config)
        for step in range(INTERLEAVE_STEPS):
            runner.train_step(trainer.model, optimizer, step, 0.0)
        if resets:
            runner.reset()
        return runner.train_step(trainer.model, optimizer, INTERLEAVE_STEPS, 0.0).loss

    continued_loss = compute_loss(resets=False)
    assert continued_loss != compute_loss(resets=True) == pytest.approx(continued_loss, abs=0.2)


@pytest.mark.parametrize("config", CONFIGS.values(), ids=CONFIGS)
def test_memory_estimate_counts_the_carried_states(config: ModelConfig) -> None:
    state = SpikingLM(config).initial_state(INTERLEAVE_STEPS * 4)
    tensors = [state.last_tokens, *(tensor for layer in state.layers for tensor in layer.values())]
    estimates = [count_carried_state_bytes(config, TrainConfig(batch_size=4, tbptt_sequences=n)) for n in (1, 5)]
    assert estimates == [0, sum(tensor.nbytes for tensor in tensors)]

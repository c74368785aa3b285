"""Tests for carrying neuron state between sequences in training and evaluation."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
import torch
from torch import Tensor

from spikemesh.lm.data import sample_batch
from spikemesh.lm.data.corpus import INTERLEAVE_STEPS, TBPTTBatch, sample_tbptt_batch
from spikemesh.lm.data.documents import Bytes, ConcatenatedText, Text, find_document_starts, read_sequences
from spikemesh.lm.model import ModelConfig, SpikingLM, initialize
from spikemesh.lm.train import AdamW, TBPTTRunner, TrainConfig, Trainer
from spikemesh.lm.train.memory import count_carried_state_bytes
from spikemesh.lm.train.step import forward_with_resets
from tests.lm.model.conftest import CONFIGS
from tests.lm.train.reference import train_step

SPAN_OPTIONS = {"batch_size": 4, "seq_len": 16, "span_sequences": 5}


@pytest.fixture(params=CONFIGS)
def model(request: pytest.FixtureRequest, text: Bytes) -> SpikingLM:
    torch.set_num_threads(1)
    config = CONFIGS[request.param]
    model = initialize(config, sample_batch(text, seed=1, step=0, batch_size=16, seq_len=64)[:, :-1], seed=2)
    # Products of different sizes round differently, which can flip a spike in float32.
    return model.double()


def split_documents(text: Bytes, *sizes: int) -> ConcatenatedText:
    """Split `text` into documents of the given sizes, plus one for the rest."""
    return ConcatenatedText([part.tobytes() for part in np.split(text, np.cumsum(sizes))])


def compute_logits(model: SpikingLM, batches: list[TBPTTBatch]) -> Tensor:
    """Run consecutive batches with carried state, and concatenate their logits."""
    state = None
    parts = []
    with torch.no_grad():
        for batch in batches:
            tokens = torch.from_numpy(batch.tokens[:, :-1])
            resets = torch.from_numpy(batch.resets)
            logits, state = forward_with_resets(model, tokens, resets, state)
            parts.append(logits)
    return torch.cat(parts, 1)


def cut_into_batches(text: Text, starts: list[int], num_bytes: int, seq_len: int) -> list[TBPTTBatch]:
    """Return consecutive batches, whose rows read `num_bytes` bytes from each of `starts`."""
    offsets = [np.array(starts) + offset for offset in range(0, num_bytes, seq_len)]
    return [TBPTTBatch(read_sequences(text, x, seq_len + 1), find_document_starts(text, x, seq_len)) for x in offsets]


def test_carried_state_equals_one_long_sequence(model: SpikingLM, text: Bytes) -> None:
    parts, whole = (cut_into_batches(text, [0, 200], 200, seq_len) for seq_len in (40, 200))
    assert (len(parts), len(whole)) == (5, 1)
    torch.testing.assert_close(compute_logits(model, parts), compute_logits(model, whole), rtol=0, atol=1e-4)


def test_state_does_not_leak_between_documents(model: SpikingLM, text: Bytes) -> None:
    """This includes a document that starts mid-sequence in only one row."""
    one = text[:603]
    sizes = (130, 300)
    other = np.concatenate([one[:130][::-1], one[130:]])
    batches = [cut_into_batches(split_documents(part, *sizes), [0, 302], 300, 50) for part in (one, other)]
    before, after = (compute_logits(model, batch) for batch in batches)
    assert not torch.equal(before[0, 100:130], after[0, 100:130])
    assert torch.equal(before[0, 130:], after[0, 130:]) and torch.equal(before[1], after[1])


def test_sequences_of_a_span_are_consecutive() -> None:
    text = np.arange(4096).astype(np.uint8)
    steps = [sample_tbptt_batch(text, seed=3, step=step, **SPAN_OPTIONS) for step in range(6 * INTERLEAVE_STEPS)]
    for step, batch in enumerate(steps[INTERLEAVE_STEPS:], INTERLEAVE_STEPS):
        before = steps[step - INTERLEAVE_STEPS]
        continues = before.tokens[:, -1] == batch.tokens[:, 0]
        assert np.array_equal(continues, ~batch.resets[:, 0]) and not batch.resets[:, 1:].any()
        assert continues.sum() >= 3, "rows start new spans at different steps"
        repeated_batch = sample_tbptt_batch(text, seed=3, step=step, **SPAN_OPTIONS)
        assert np.array_equal(repeated_batch.tokens, batch.tokens) and np.array_equal(
            repeated_batch.resets, batch.resets
        )
    assert not np.array_equal(steps[0].tokens, sample_tbptt_batch(text, seed=4, step=0, **SPAN_OPTIONS).tokens)


@pytest.mark.parametrize("num_spans", [96, 97, 210])
def test_each_epoch_reads_every_span_once_and_moves_the_boundaries(num_spans: int) -> None:
    text = np.arange(16 * (num_spans + 1) + 1)  # Each token is its own offset.
    steps = range(2 * num_spans)
    starts = [sample_tbptt_batch(text, seed=2, step=s, batch_size=1, seq_len=16, span_sequences=1) for s in steps]
    first, second = np.sort(np.reshape([batch.tokens[0, 0] for batch in starts], (2, num_spans)))
    assert set(np.diff(first)) == set(np.diff(second)) == {16} and first[0] != second[0]


def test_resets_mark_document_starts(text: Bytes) -> None:
    multi_document_text = split_documents(text[:200], 33, 1, 90)
    options = {"seed": 0, "step": 0, "batch_size": 1, "span_sequences": 1}
    whole = sample_tbptt_batch(multi_document_text, seq_len=198, **options)
    later = sample_tbptt_batch(multi_document_text[30:], seq_len=168, **options)
    for batch, start in ((whole, 0), (later, 30)):
        start += not np.array_equal(batch.tokens[0], text[start:199])  # The span starts at one of two offsets.
        assert np.flatnonzero(batch.resets).tolist() == [0, 33 - start, 34 - start, 124 - start]


def test_short_text_gives_shorter_spans(text: Bytes) -> None:
    for step in range(9):
        batch = sample_tbptt_batch(text[:40], seed=0, step=step, **SPAN_OPTIONS)
        assert batch.tokens.shape == (4, 17) and batch.resets[:, 0].sum() == 2


def test_training_without_tbptt_matches_train_step(make_trainer: Callable[..., Trainer], text: Bytes) -> None:
    trainer = make_trainer(seed=5)
    plain = make_trainer()
    losses = trainer.train(3, 0.1)
    train_config = plain.train_config
    optimizer = AdamW(plain.model, plain.train_config)
    for step, statistics in enumerate(losses):
        batch = sample_batch(text, seed=5, step=step, batch_size=train_config.batch_size, seq_len=train_config.seq_len)
        own_progress = step / train_config.num_steps
        lr = train_config.lr_at(0.1 + own_progress, own_progress)
        assert train_step(plain.model, optimizer, torch.from_numpy(batch), lr, train_config) == statistics.loss


def test_restart_continues_from_initial_neuron_state(
    make_trainer: Callable[..., Trainer], text: Bytes, train_config: TrainConfig
) -> None:
    train_config = train_config.replace(tbptt_sequences=8)

    def compute_losses(*steps: int) -> list[float]:
        model = make_trainer().model
        runner = TBPTTRunner(text, train_config, seed=1)
        optimizer = AdamW(model, train_config)
        return [runner.train_step(model, optimizer, step, 0.0) for step in steps]

    _, continued_loss, _ = compute_losses(0, INTERLEAVE_STEPS, 1)
    (restarted_loss,) = compute_losses(INTERLEAVE_STEPS)
    assert continued_loss != restarted_loss == pytest.approx(continued_loss, abs=0.2)


@pytest.mark.parametrize("config", CONFIGS.values(), ids=CONFIGS)
def test_memory_estimate_counts_the_carried_states(config: ModelConfig) -> None:
    state = SpikingLM(config).initial_state(INTERLEAVE_STEPS * 4)
    tensors = [state.last_tokens, *(tensor for layer in state.layers for tensor in layer.values())]
    estimates = [count_carried_state_bytes(config, TrainConfig(batch_size=4, tbptt_sequences=n)) for n in (1, 5)]
    assert estimates == [0, sum(tensor.nbytes for tensor in tensors)]

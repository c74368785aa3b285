"""Tests for the held-out loss and the bigram baseline."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
import pytest
import torch

from spikemesh.lm.data import Corpus, take_eval_sequences
from spikemesh.lm.data.discovery import Document
from spikemesh.lm.data.documents import Bytes
from spikemesh.lm.train import Trainer, bigram_loss, evaluate_loss, held_out_loss


def test_loss_is_the_mean_over_all_bytes(make_trainer: Callable[..., Trainer], text: Bytes) -> None:
    model = make_trainer().model
    sequences = take_eval_sequences(text, num_bytes=20 * 64, seq_len=64)
    assert len(sequences) == 20, "the test needs two batches, the second one partial"
    with torch.no_grad():
        logits, _ = model(torch.from_numpy(sequences[:, :-1]))
    log_p = torch.log_softmax(logits, 2).gather(2, torch.from_numpy(sequences[:, 1:]).unsqueeze(2))
    assert evaluate_loss(model, sequences) == pytest.approx(-float(log_p.mean()), rel=1e-5)
    assert abs(evaluate_loss(model, sequences) - math.log(256)) < 0.3


def test_held_out_loss_is_deterministic(make_trainer: Callable[..., Trainer], text: Bytes) -> None:
    corpus = Corpus.from_documents([Document("one.txt", bytes(np.tile(text, 1)[:60_000]))])
    model = make_trainer().model
    assert held_out_loss(model, corpus) == held_out_loss(model, corpus)


def test_bigram_baseline_matches_known_entropies() -> None:
    cycle = Corpus.from_documents([Document("cycle.txt", bytes(range(16)) * 4000)])
    assert bigram_loss(cycle) == pytest.approx(0.0, abs=0.01)
    coin = bytes(np.random.default_rng(1).integers(0, 2, 80_000, dtype=np.uint8))
    assert bigram_loss(Corpus.from_documents([Document("coin.txt", coin)])) == pytest.approx(math.log(2), abs=0.01)

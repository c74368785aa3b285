"""Tests for the held-out loss and the bigram baseline."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch

from spikemesh.lm.data import TokenizedText, take_eval_sequences
from spikemesh.lm.data.documents import Bytes, ConcatenatedText
from spikemesh.lm.train import evaluate_loss, held_out_loss
from spikemesh.models.spiking.model import SpikingLM, initialize
from tests.lm.train.bigram_baseline import bigram_loss
from tests.lm.train.reference import on_device
from tests.models.spiking.model.conftest import FULL_CONFIG


def test_loss_is_the_total_over_all_tokens_divided_by_their_bytes(text: Bytes) -> None:
    tokenizer = FULL_CONFIG.tokenizer
    sequences = take_eval_sequences(TokenizedText(text, tokenizer), num_sequences=20, seq_len=64)
    assert len(sequences) == 20, "the test needs two batches, the second one partial"
    model = initialize(FULL_CONFIG, sequences, seed=0)
    with torch.no_grad():
        logits, _ = model(torch.from_numpy(sequences[:, :-1]))
    targets = sequences[:, 1:]
    log_p = torch.log_softmax(logits, 2).gather(2, torch.from_numpy(targets).unsqueeze(2))
    num_bytes = len(tokenizer.decode(targets.flatten()))
    assert num_bytes > 1.2 * targets.size
    assert evaluate_loss(on_device(model), sequences) == pytest.approx(-float(log_p.sum()) / num_bytes, rel=1e-5)


@pytest.mark.parametrize("documents", [[b" the" * 1280, b"#" * 5120], [b"er"]], ids=["long and short tokens", "tiny"])
def test_held_out_loss_gives_each_byte_the_same_weight(documents: list[bytes]) -> None:
    """A uniform guess costs the same for each token. Equally long sequences would read mostly the long tokens."""
    model = SpikingLM(FULL_CONFIG.replace(copy_length=0, num_layers=1))  # Its matrices are zero.
    text = b"".join(documents)
    expected = math.log(FULL_CONFIG.vocab_size) * len(FULL_CONFIG.tokenizer.encode(text)) / len(text)
    assert held_out_loss(on_device(model), ConcatenatedText(documents)) == pytest.approx(expected, rel=0.005)


def test_bigram_baseline_matches_known_entropies() -> None:
    cycle = np.frombuffer(bytes(range(16)) * 4000, np.uint8)
    assert bigram_loss(cycle, cycle[:3000]) == pytest.approx(0.0, abs=0.01)
    coin = np.random.default_rng(1).integers(0, 2, 80_000, dtype=np.uint8)
    assert bigram_loss(coin[4000:], coin[:4000]) == pytest.approx(math.log(2), abs=0.01)

"""Train one model in this process on Python's standard library, without a swarm or an outer optimizer."""

from __future__ import annotations

from typing import NamedTuple

from benchmarks.common.datasets import InMemoryDataset
from spikemesh.lm.create import add_tokenizer
from spikemesh.lm.data import TokenizedText, sample_batch, take_eval_sequences
from spikemesh.lm.presets import Preset
from spikemesh.lm.tokenizer.bpe import Tokens
from spikemesh.lm.train import TBPTTRunner, TrainConfig, make_optimizer, stream_batches
from spikemesh.models.spiking.model import ModelConfig, SpikingLM

CALIBRATION_TOKENS = 2048
CALIBRATION_STEP = 1_000_000
"""Selects a batch that training does not read."""


class Task(NamedTuple):
    """The result of `prepare_task`."""

    config: ModelConfig
    """The preset's model, with a tokenizer for the text."""
    text: TokenizedText
    """The training text."""
    calibration: Tokens
    """Training text [B, L] to pass to `initialize`."""
    held_out: Tokens
    """Sequences [B, L + 1] to pass to `evaluate_loss`."""


def prepare_task(preset: Preset, *, held_out_bytes: int, seed: int) -> Task:
    """Learn the preset's tokenizer, and sample the sequences for calibration and about `held_out_bytes` for scoring."""
    corpus = InMemoryDataset.standard_library()
    config = add_tokenizer(preset.model, corpus.train_text)
    seq_len = preset.train.seq_len

    text = TokenizedText(corpus.train_text, config.tokenizer)
    batch_size = CALIBRATION_TOKENS // seq_len
    calibration = sample_batch(text, seed=seed, step=CALIBRATION_STEP, batch_size=batch_size, seq_len=seq_len)

    held_out_text = TokenizedText(corpus.held_out_text, config.tokenizer)
    num_sequences = held_out_bytes // held_out_text.estimate_bytes(seq_len)
    held_out = take_eval_sequences(held_out_text, num_sequences=num_sequences, seq_len=seq_len)
    return Task(config, text, calibration[:, :-1], held_out)


def train(model: SpikingLM, text: TokenizedText, config: TrainConfig, *, seed: int) -> None:
    """Run the whole schedule of `config`. The batches depend only on `seed`, and frozen parameters do not change."""
    optimizer = make_optimizer(model, config)
    runner = TBPTTRunner(stream_batches(text.text, text.tokenizer, config, seed=seed), config)
    for step, lr in enumerate(config.iter_lrs(config.num_steps)):
        runner.train_step(model, optimizer, step, lr)

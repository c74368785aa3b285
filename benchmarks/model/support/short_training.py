"""Train one model in this process, without a swarm or an outer optimizer."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from benchmarks.common.datasets import InMemoryDataset
from spikemesh.diloco.outer.step import Floats
from spikemesh.lm.create import add_tokenizer
from spikemesh.lm.data import Text, TokenizedText, sample_batch, take_eval_sequences
from spikemesh.lm.family import Family
from spikemesh.lm.presets import Preset
from spikemesh.lm.tokenizer import Tokens
from spikemesh.lm.train import DeviceModel, DevicePlan, TrainConfig, TrainingStep, stream_batches
from spikemesh.lm.train.evaluation import EVAL_BATCH_SIZE
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.model import ModelConfig, SpikingLM

CALIBRATION_TOKENS = 2048
CALIBRATION_STEP = 1_000_000
"""Selects a batch that training does not read."""


class Task(NamedTuple):
    """The result of `prepare_task`."""

    config: ModelConfig
    """The preset's model, with a tokenizer for the text."""
    text: Text
    """The training text."""
    calibration: Tokens
    """Training text [B, L] to pass to `initialize`."""
    held_out: Tokens
    """Sequences [B, L + 1] to pass to `evaluate_loss`."""


def prepare_task(preset: Preset, *, held_out_bytes: int, seed: int) -> Task:
    """Learn a tokenizer on Python's standard library. Sample calibration text, and about `held_out_bytes` to score."""
    corpus = InMemoryDataset.standard_library()
    config = add_tokenizer(preset.family, corpus.train_text).config
    seq_len = preset.train.seq_len

    text = TokenizedText(corpus.train_text, config.tokenizer)
    batch_size = CALIBRATION_TOKENS // seq_len
    calibration = sample_batch(text, seed=seed, step=CALIBRATION_STEP, batch_size=batch_size, seq_len=seq_len)

    held_out_text = TokenizedText(corpus.held_out_text, config.tokenizer)
    num_sequences = held_out_bytes // held_out_text.estimate_bytes(seq_len)
    held_out = take_eval_sequences(held_out_text, num_sequences=num_sequences, seq_len=seq_len)
    return Task(config, corpus.train_text, calibration[:, :-1], held_out)


def make_initial_weights(family: Family, text: Text, *, seq_len: int, seed: int) -> Floats:
    """Return the flat parameter vector with which `spikemesh init` would start a run on `text`."""
    tensors = dict(family.iter_initial_tensors(TokenizedText(text, family.tokenizer), seq_len=seq_len, seed=seed))
    return np.concatenate([tensors[spec.name].ravel() for spec in family.tensors])


def on_cpu(model: SpikingLM, micro_batch: int = EVAL_BATCH_SIZE) -> DeviceModel:
    """Wrap a spiking module for the functions that train or score any family. It is not copied."""
    return DeviceModel(SpikingFamily(model.config), model, DevicePlan(micro_batch=micro_batch))


def train(model: SpikingLM, text: Text, config: TrainConfig, *, seed: int) -> None:
    """Run the whole schedule of `config`. The batches depend only on `seed`, and frozen parameters do not change."""
    step = TrainingStep(on_cpu(model, config.batch_size), config)
    batches = stream_batches(text, model.config.tokenizer, config, seed=seed)
    for lr in config.iter_lrs(config.num_steps):
        step.run_next(batches, lr)

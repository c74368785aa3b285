"""Train a recipe, and measure its loss and its operations per byte.

Shapes: B windows in a batch, L bytes in a window.
"""

from __future__ import annotations

import hashlib
import json
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F

from benchmarks.model.quality.corpora import Corpus
from benchmarks.model.quality.recipes import SEQ_LEN, Recipe, SpikingRecipe
from benchmarks.model.quality.training import PRECISION, Model, Training
from benchmarks.model.quality.transformer import AidedTransformer
from spikemesh.lm.data import take_spaced_sequences
from spikemesh.lm.layers import LIF
from spikemesh.lm.model import ModelState, SpikingLM, measure_spike_rates
from spikemesh.lm.size import count_operations
from spikemesh.utils.system import keep_freed_memory
from spikemesh.utils.units import nats_to_bits

STRIDE = 128
"""A transformer scores the last `STRIDE` bytes of each window, so every byte has 128 to 255 bytes to attend to."""

WINDOWS_PER_BATCH = 16
CHUNK_BYTES = 2048
"""A spiking model scores a text in chunks of this size, and carries its state from each to the next."""
CURVE_POINTS = 20


@dataclass(frozen=True)
class Experiment:
    """The measurements of one recipe. Each method trains the model first, unless `checkpoints` has it already."""

    recipe: Recipe
    corpus: Corpus
    checkpoints: Path

    @property
    def inputs(self) -> dict[str, Any]:
        """Everything that the results depend on."""
        recipe = self.recipe
        shape = (
            recipe.spiking_config.to_dict() if isinstance(recipe, SpikingRecipe) else asdict(recipe.transformer_shape)
        )
        return {"recipe": asdict(recipe), "shape": shape}

    @property
    def name(self) -> str:
        digest = hashlib.sha256(json.dumps(self.inputs).encode()).hexdigest()
        return f"{self.recipe.kind}.{self.recipe.size / 1e6:g}M.{digest[:8]}"

    def validate(self) -> dict[str, Any]:
        """Return the training curve and the validation loss."""
        training = self._train()
        start_s = time.process_time()
        curve = [nats_to_bits(part.mean()) for part in np.array_split(np.array(training.losses), CURVE_POINTS)]
        return {
            "bits_per_byte": round(score(training.model, self.corpus.read("valid")), 4),
            "training_curve": " ".join(f"{bits:.3f}" for bits in curve),
            "num_parameters": sum(values.numel() for values in training.model.parameters()),
            **measure_leaks(training.model),
            "precision": PRECISION,
            "train_cpu_s": round(training.cpu_s),
            "score_cpu_s": round(time.process_time() - start_s),
        }

    def test(self) -> dict[str, Any]:
        """Return the test loss and the operations per byte."""
        model = self._train().model
        text = self.corpus.read("test")
        start_s = time.process_time()
        result = {"bits_per_byte": round(score(model, text), 4), **measure_operations(model, text)}
        return result | {"score_cpu_s": round(time.process_time() - start_s)}

    def _train(self) -> Training:
        torch.set_num_threads(1)
        keep_freed_memory()
        training = Training(self.recipe, np.frombuffer(self.corpus.read("train"), np.uint8))
        training.run(self.checkpoints / self.corpus.name / f"{self.name}.safetensors")
        return training


def score(model: Model, text: bytes) -> float:
    """Return the mean loss over every byte of `text`, in bits. The first byte is predicted from a newline."""
    compute_losses = compute_stream_losses if isinstance(model, SpikingLM) else compute_window_losses
    return nats_to_bits(float(compute_losses(model, text).double().mean()))


@torch.no_grad()
def compute_stream_losses(model: SpikingLM, text: bytes) -> torch.Tensor:
    """Return each byte's loss in nats, given all bytes before it."""
    tokens = torch.tensor([*b"\n", *text])
    state = None
    losses = []
    for inputs, targets in zip(tokens[:-1].split(CHUNK_BYTES), tokens[1:].split(CHUNK_BYTES), strict=True):
        logits, state = model(inputs.unsqueeze(0), state)
        losses.append(F.cross_entropy(logits[0], targets, reduction="none"))
    return torch.cat(losses)


@torch.no_grad()
def compute_window_losses(model: AidedTransformer, text: bytes) -> torch.Tensor:
    """Return each byte's loss in nats. Attention sees overlapping windows, and the aids also see earlier text."""
    padding = model.initial_state(1).last_tokens[:, 0]
    tokens = torch.cat([padding, torch.tensor([*b"\n", *text])])
    length = min(SEQ_LEN, len(text))
    starts = [*range(0, len(text) - length, STRIDE), len(text) - length]
    losses = torch.empty(len(text))
    # A byte's earliest window gives it the most context, so the windows are written from last to first.
    for first in reversed(range(0, len(starts), WINDOWS_PER_BATCH)):
        batch = starts[first : first + WINDOWS_PER_BATCH]
        rows = torch.stack([tokens[start : start + len(padding) + length + 1] for start in batch])
        earlier, window = rows.split([len(padding), length + 1], 1)
        logits, _ = model(window[:, :-1], ModelState(earlier.T))
        row_losses = F.cross_entropy(logits.transpose(1, 2), window[:, 1:], reduction="none")
        for start, values in reversed([*zip(batch, row_losses, strict=True)]):
            losses[start : start + length] = values
    return losses


def measure_leaks(model: Model) -> dict[str, list[float]]:
    """Return the 5th, 50th and 95th percentile of the fraction of its potential that a neuron retains per token."""
    logits = [neurons.leak_logit.detach() for neurons in model.modules() if isinstance(neurons, LIF)]
    if not logits:
        return {}
    percentiles = np.percentile(torch.cat(logits).sigmoid().numpy(), [5, 50, 95])
    return {"beta_percentiles": [round(float(beta), 3) for beta in percentiles]}


def measure_operations(model: Model, text: bytes) -> dict[str, Any]:
    """Return the operations per byte. A spiking model's depend on its spike rates, which a sample of `text` gives."""
    if not isinstance(model, SpikingLM):
        return {"operations_per_byte": round(model.count_operations())}
    sequences = take_spaced_sequences(np.frombuffer(text, np.uint8), num_sequences=32, seq_len=1024)
    rates = measure_spike_rates(model, torch.from_numpy(sequences))
    return {
        "operations_per_byte": round(sum(count_operations(model.config, rates))),
        "spike_rates": {name: round(rate, 3) for name, rate in rates.items()},
    }

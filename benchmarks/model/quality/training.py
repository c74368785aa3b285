"""Train any recipe on one thread. All models read the same batches in the same order, with the same schedule."""

from __future__ import annotations

import json
import math
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from benchmarks.model.quality.recipes import SEQ_LEN, Recipe, SpikingRecipe
from benchmarks.model.quality.transformer import AidedTransformer
from spikemesh.lm.data import Text, take_spaced_sequences
from spikemesh.lm.data.corpus import INTERLEAVE_STEPS, sample_tbptt_batch
from spikemesh.lm.layers import LIF
from spikemesh.lm.model import ModelState, SpikingLM, initialize
from spikemesh.lm.train import AdamW
from spikemesh.lm.train.step import forward_with_resets
from spikemesh.utils.files import write_file_atomic

CHECKPOINT_PERIOD_S = 60.0
CALIBRATION_SEQUENCES = 16

PRECISION = "bf16" if torch.cpu._is_avx512_bf16_supported() else "fp32"
"""Matrix products are trained in bfloat16 if the CPU has instructions for it. Scoring always uses float32."""

Model = SpikingLM | AidedTransformer


class Training:
    """A model, its optimizer and its progress.

    Attributes:
        losses: The training loss of each finished step, in nats per byte.
        cpu_s: The CPU time of these steps.
    """

    def __init__(self, recipe: Recipe, text: Text) -> None:
        self._recipe = recipe
        self._text = text
        self.config = recipe.make_train_config(len(text))
        self.model: Model
        self._optimizer: AdamW | torch.optim.AdamW
        if isinstance(recipe, SpikingRecipe):
            self.model = _make_spiking_model(recipe, text)
            self._optimizer = AdamW(self.model, self.config)
        else:
            self.model = AidedTransformer(recipe)
            self._optimizer = self.model.make_optimizer()
        self._states = [self.model.initial_state(self.config.batch_size) for _ in range(INTERLEAVE_STEPS)]
        self.losses: list[float] = []
        self.cpu_s = 0.0

    @property
    def is_finished(self) -> bool:
        return len(self.losses) >= self.config.num_steps

    def _get_schedule_position(self) -> float:
        """Return the fraction of the learning-rate schedule at which the current step lies."""
        return (len(self.losses) + 1) / self.config.num_steps

    def run(self, checkpoint: Path) -> None:
        """Train to the end. Resume from `checkpoint` if it exists, and keep it up to date."""
        if checkpoint.exists():
            self.load(checkpoint)
        saved_s = self.cpu_s
        while not self.is_finished:
            self.step()
            if self.cpu_s > saved_s + CHECKPOINT_PERIOD_S or self.is_finished:
                self.save(checkpoint)
                saved_s = self.cpu_s

    def step(self) -> None:
        config = self.config
        step = len(self.losses)
        start_s = time.process_time()
        shape = {"batch_size": config.batch_size, "seq_len": config.seq_len, "span_sequences": config.tbptt_sequences}
        tokens, resets = map(
            torch.from_numpy, sample_tbptt_batch(self._text, seed=self._recipe.seed, step=step, **shape)
        )
        state = self._states[step % INTERLEAVE_STEPS]
        with torch.autocast("cpu", enabled=PRECISION == "bf16"):
            logits, state = forward_with_resets(self.model, tokens[:, :-1], resets, state)
            loss = F.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())
        loss.backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), config.grad_clip, error_if_nonfinite=True)
        self._step_optimizer(config.lr_at(self._get_schedule_position()))
        self._states[step % INTERLEAVE_STEPS] = state.detach()
        self.losses.append(loss.item())
        self.cpu_s += time.process_time() - start_s

    @torch.no_grad()
    def _step_optimizer(self, lr: float) -> None:
        if isinstance(self._optimizer, AdamW):
            self._optimizer.step(lr)
            return
        for group in self._optimizer.param_groups:
            group["lr"] = lr * group["lr_mult"]
        self._optimizer.step()
        self._optimizer.zero_grad()

    def save(self, path: Path) -> None:
        """Save everything that `load` needs to continue bit for bit."""
        tensors = {
            str(index): tensor.detach().contiguous().clone() for index, tensor in enumerate(self._iter_tensors())
        }
        progress = json.dumps({"losses": self.losses, "cpu_s": self.cpu_s})
        path.parent.mkdir(parents=True, exist_ok=True)
        write_file_atomic(path, safetensors.torch.save(tensors, {"progress": progress}))

    def load(self, path: Path) -> None:
        self.step()  # torch's optimizer creates its state at the first step.
        with safetensors.safe_open(path, "pt") as file, torch.no_grad():
            for index, tensor in enumerate(self._iter_tensors()):
                tensor.copy_(file.get_tensor(str(index)))
            progress: dict[str, Any] = json.loads(file.metadata()["progress"])
        self.losses = progress["losses"]
        self.cpu_s = progress["cpu_s"]
        if isinstance(self._optimizer, AdamW):
            self._optimizer.num_steps = len(self.losses)

    def _iter_tensors(self) -> Iterator[Tensor]:
        yield from self.model.parameters()
        if isinstance(self._optimizer, AdamW):
            yield from (*self._optimizer.exp_avg.values(), *self._optimizer.exp_avg_sq.values())
        else:
            yield from (tensor for state in self._optimizer.state.values() for tensor in state.values())
        for state in self._states:
            yield from _iter_state_tensors(state)


def _make_spiking_model(recipe: SpikingRecipe, text: Text) -> SpikingLM:
    sample = take_spaced_sequences(text, num_sequences=CALIBRATION_SEQUENCES, seq_len=SEQ_LEN)
    model = initialize(recipe.spiking_config, sample, seed=recipe.seed)
    if not recipe.leak:
        for neurons in model.modules():
            if isinstance(neurons, LIF):
                neurons.leak_logit.requires_grad_(False).fill_(-math.inf)
    return model


def _iter_state_tensors(state: ModelState) -> Iterator[Tensor]:
    yield state.last_tokens
    for layer in state.layers:
        yield from (layer[name] for name in sorted(layer))

"""The models that emulated workers train: the spiking model with the product's trainer, and a plain transformer.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Protocol

import numpy as np
import numpy.typing as npt
import torch
import torch.nn.functional as F
from spikemesh.lm.train.param_groups import ParamGroup
from spikemesh.lm.train.tbptt import stream_batches
from torch import Tensor, nn

from benchmarks.common.datasets import InMemoryDataset
from benchmarks.model.support.baselines import Shape, Transformer
from spikemesh.diloco.learner import Learner, LocalModel, RoundSummary
from spikemesh.diloco.outer import OuterConfig, OuterOptimizer, ParameterVector
from spikemesh.diloco.outer.result import StepReport
from spikemesh.diloco.round_length import RoundLength
from spikemesh.lm.create import add_tokenizer
from spikemesh.lm.data import Text, TokenizedText, sample_batch, take_eval_sequences
from spikemesh.lm.pooling import build_pooling_model
from spikemesh.lm.presets import Preset
from spikemesh.lm.tokenizer import Tokenizer
from spikemesh.lm.tokenizer.bpe import Tokens
from spikemesh.lm.train import TrainConfig, Trainer, held_out_loss
from spikemesh.lm.train.device import DevicePlan
from spikemesh.lm.train.evaluation import EVAL_BYTES
from spikemesh.lm.train.optimizer import InnerOptimizer
from spikemesh.models.spiking.model import ModelConfig, SpikingLM, initialize
from spikemesh.swarm.pooling.model import PoolingModel
from spikemesh.utils.coordinates import LrMultiplier, TensorSpec, Vector

Floats = npt.NDArray[np.float32]

MAX_MICRO_BATCH = 16


class Worker(Protocol):
    """The part of `Trainer` that the emulation uses."""

    model: nn.Module
    learner: Learner

    def train_step(self, progress: float) -> StepReport: ...


def initialize_on_text(config: ModelConfig, text: Text, seq_len: int) -> SpikingLM:
    """Learn a tokenizer from `text` as `spikemesh init` does, and return a model that is calibrated on that text."""
    config = add_tokenizer(config, text)
    tokenized = TokenizedText(text, config.tokenizer)
    sample = sample_batch(tokenized, seed=7, step=1_000_000, batch_size=16, seq_len=seq_len)
    return initialize(config, sample[:, :-1], seed=0)


class PrivateText:
    """The text on which sealers screen updates."""

    def __init__(self, text: Text, tokenizer: Tokenizer, seed: int) -> None:
        self._text = TokenizedText(text, tokenizer)
        self._rng = np.random.default_rng(seed)

    def draw_sequences(self, num_sequences: int, num_tokens: int) -> Tokens:
        starts = self._rng.integers(self._text.num_bytes, size=num_sequences)
        return self._text.read(starts.tolist(), num_tokens)


@dataclass(frozen=True)
class Task:
    """The spiking model with its initial weights, and how to train it.

    Attributes:
        seed: The seed of the batches.
    """

    model: SpikingLM
    corpus: InMemoryDataset
    train_config: TrainConfig
    outer_config: OuterConfig
    seed: int = 0

    @property
    def theta0(self) -> Floats:
        """The initial weights [A]."""
        return ParameterVector(self.model)[:]

    @property
    def tensors(self) -> tuple[TensorSpec, ...]:
        parameters = sorted(self.model.named_parameters())
        return tuple(TensorSpec(name, tuple(x.shape), x.numel(), masked=False) for name, x in parameters)

    def with_run_model(self, config: ModelConfig, theta: Floats) -> Task:
        """Return a copy with the model of a real run, whose `init` has learned a tokenizer of its own."""
        return replace(self, model=SpikingLM.from_flat(config, theta))

    def make_workers(self, count: int) -> list[Worker]:
        """Create workers that each train on their own shard of the corpus."""
        return [self.make_worker(self.corpus.get_shard(index, count), index) for index in range(count)]

    def make_worker(self, text: Text, index: int) -> Worker:
        plan = DevicePlan(micro_batch=min(self.train_config.batch_size, MAX_MICRO_BATCH))
        seed = 1000 * self.seed + index
        return Trainer(self.model.config, self.train_config, self.outer_config, self.theta0, text, seed=seed, plan=plan)

    def make_pooling_model(self, text: Text) -> PoolingModel:
        """Return the functions with which sealers screen updates on `text`."""
        preset = Preset(self.model.config, self.train_config, self.outer_config)
        return build_pooling_model(preset, PrivateText(text, self.model.config.tokenizer, self.seed).draw_sequences)

    def compute_loss(self, theta: Floats) -> float:
        """Return the held-out loss of the parameters `theta` [A], in nats per byte."""
        return held_out_loss(SpikingLM.from_flat(self.model.config, theta), self.corpus.held_out_text)


@dataclass(frozen=True)
class TransformerTask(Task):
    """A `Task` for a transformer, with the product's optimizer, schedule and batches."""

    model: Transformer  # type: ignore[assignment]
    tokenizer: Tokenizer = field(kw_only=True)

    def make_worker(self, text: Text, index: int) -> Worker:
        return _TransformerWorker(self, text, seed=1000 * self.seed + index)

    def make_pooling_model(self, text: Text) -> PoolingModel:
        private_text = PrivateText(text, self.tokenizer, self.seed)
        num_sequences = self.train_config.count_screening_sequences(on_cpu=True)
        model = self.load(self.theta0)

        def compute_gradient(theta: Vector) -> Vector:
            ParameterVector(model).copy_(theta)
            model.zero_grad()
            sample = private_text.draw_sequences(num_sequences, self.train_config.seq_len + 1)
            _compute_losses(model, sample).mean().backward()
            return ParameterVector({name: values.grad for name, values in model.named_parameters()})[:]

        @torch.no_grad()
        def compare_losses(thetas: Sequence[Vector]) -> list[np.ndarray]:
            sample = private_text.draw_sequences(num_sequences, self.train_config.seq_len + 1)
            losses = []
            for theta in thetas:
                ParameterVector(model).copy_(theta)
                losses.append(_compute_losses(model, sample).double().numpy())
            return losses

        return PoolingModel(
            compute_gradient=compute_gradient,
            compare_losses=compare_losses,
            estimate_change=self.train_config.estimate_change,
            round_tokens=self.train_config.round_tokens,
            lr_multipliers=self.lr_multipliers,
        )

    def compute_loss(self, theta: Floats) -> float:
        text = TokenizedText(self.corpus.held_out_text, self.tokenizer)
        seq_len = self.train_config.seq_len
        rows = take_eval_sequences(text, num_sequences=EVAL_BYTES // text.estimate_bytes(seq_len), seq_len=seq_len)
        model = self.load(theta)
        with torch.no_grad():
            losses = [_compute_losses(model, rows[start : start + 64]) for start in range(0, len(rows), 64)]
        return seq_len * torch.cat(losses).sum().item() / self.tokenizer.count_bytes(rows[:, 1:])

    def load(self, theta: Floats) -> Transformer:
        """Return a new model with the weights `theta` [A]."""
        model = Transformer(self.model.shape, seed=0)
        ParameterVector(model).copy_(theta)
        return model

    def get_param_group(self, name: str) -> ParamGroup:
        """Return the options of a parameter. Muon on this model's head gains nothing, unlike on the spiking one's."""
        if name == "embedding.weight":
            return ParamGroup(self.train_config.embedding_lr_mult, 0.0)
        if "norm" in name:
            return ParamGroup(1.0, 0.0)
        return ParamGroup(1.0, self.train_config.weight_decay, allows_muon=name != "head.weight")

    @property
    def lr_multipliers(self) -> list[LrMultiplier]:
        spans = ParameterVector(self.model).spans
        return [LrMultiplier(span, self.get_param_group(name).lr_multiplier) for name, span in spans.items()]


def make_transformer(shape: Shape) -> Transformer:
    """Return a transformer whose blocks and head start at zero, which learns faster than torch's initialization."""
    model = Transformer(shape, seed=0)
    for name, values in model.named_parameters():
        if name.endswith(("out.weight", "down.weight", "head.weight")):
            nn.init.zeros_(values)
    return model


class _TransformerWorker(LocalModel):
    """What `Trainer` is for the spiking model."""

    def __init__(self, task: TransformerTask, text: Text, seed: int) -> None:
        self.model = task.load(task.theta0)
        self._config = task.train_config
        self._batches = stream_batches(text, task.tokenizer, self._config, seed=seed)
        self._parameters = dict(self.model.named_parameters())
        groups = {name: task.get_param_group(name) for name in self._parameters}
        self._optimizer = InnerOptimizer(self._parameters, groups, self._config)
        self._optimizer.in_swarm = True
        self._last_lr = 0.0
        outer = OuterOptimizer(ParameterVector(self.model), task.outer_config, lr_multipliers=task.lr_multipliers)
        self.learner = Learner(self, outer, RoundLength(self._config.inner_steps))

    def train_step(self, progress: float) -> StepReport:
        tokens, _ = self._batches.read_batch()
        for start in range(0, len(tokens), MAX_MICRO_BATCH):
            losses = _compute_losses(self.model, tokens[start : start + MAX_MICRO_BATCH])
            (losses.sum() / len(tokens)).backward()
        nn.utils.clip_grad_norm_(self._parameters.values(), self._config.grad_clip, foreach=True)
        self._last_lr = self._config.compute_lr(progress, self._last_lr)
        self._optimizer.step(self._last_lr)
        return StepReport(loss=None, num_tokens=tokens[:, 1:].size)

    def summarize_round(self, num_steps: int, num_workers: int) -> RoundSummary:
        self._optimizer.in_swarm = num_workers > 1
        return RoundSummary()

    def compute_loss(self, theta: Vector) -> None:
        """Return no loss. The emulation measures the merged weights itself."""

    def reset(self) -> None:
        self._optimizer.reset()
        self._last_lr = 0.0


def _compute_losses(model: Transformer, sequences: Tokens) -> Tensor:
    """Return the loss of each of the `sequences` [B, L + 1], in nats per token."""
    tokens = torch.from_numpy(sequences)
    nats = F.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten(), reduction="none")
    return nats.view(len(tokens), -1).mean(1)

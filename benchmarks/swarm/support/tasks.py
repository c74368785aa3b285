"""What an emulated swarm trains: a model of any family, with the product's trainer and screener.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from benchmarks.common.datasets import InMemoryDataset
from benchmarks.model.support.short_training import make_initial_weights
from spikemesh.diloco.outer import OuterConfig, ParameterVector
from spikemesh.lm.create import add_tokenizer
from spikemesh.lm.data import Text, TokenizedText, sample_batch, take_eval_sequences
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.family import Family
from spikemesh.lm.presets import Preset
from spikemesh.lm.public import build_screening_model
from spikemesh.lm.tokenizer import TextTokenizer, Tokens
from spikemesh.lm.train import DevicePlan, TrainConfig, Trainer, evaluate_loss, held_out_loss
from spikemesh.lm.train.evaluation import EVAL_BYTES, load_on_cpu
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.model import initialize
from spikemesh.public.screening.model import ScreeningModel

Floats = npt.NDArray[np.float32]

MAX_MICRO_BATCH = 16
MAX_GPU_MICRO_BATCH = 256

PASSAGE_BYTES = 8192
SAMPLE_BYTES_PER_TOKEN = 16
"""This leaves a guest that is several times as fast as the mean enough text."""


def initialize_on_text(preset: Preset, text: Text) -> tuple[Family, Floats]:
    """Learn a tokenizer from `text` as `spikemesh init` does. Return the model with it, and its initial weights [A]."""
    family = add_tokenizer(preset.family, text)
    seq_len = preset.train.seq_len
    if not isinstance(family, SpikingFamily):
        return family, make_initial_weights(family, text, seq_len=seq_len, seed=0)
    # `init` calibrates on other sequences, but new runs must start from the same weights as the cached ones.
    sample = sample_batch(TokenizedText(text, family.tokenizer), seed=7, step=1_000_000, batch_size=16, seq_len=seq_len)
    return family, ParameterVector(initialize(family.config, sample[:, :-1], seed=0))[:]


class PrivateText:
    """The text on which aggregators screen updates."""

    def __init__(self, text: Text, tokenizer: TextTokenizer, seed: int) -> None:
        self._text = TokenizedText(text, tokenizer)
        self._rng = np.random.default_rng(seed)

    def draw_sequences(self, num_sequences: int, num_tokens: int) -> Tokens:
        starts = self._rng.integers(self._text.num_bytes, size=num_sequences)
        return self._text.read(starts.tolist(), num_tokens)


@dataclass(frozen=True)
class Task:
    """A model with its initial weights, and how to train it.

    Attributes:
        seed: The seed of the batches.
        num_adafactor_workers: This many of the first workers use Adafactor, as they would on a small card.
        precision: That of the workers' matrix products.
        device: Where the workers train. Screening and scoring stay on the CPU.
    """

    family: Family
    initial_weights: Floats
    corpus: InMemoryDataset
    train_config: TrainConfig
    outer_config: OuterConfig
    seed: int = 0
    num_adafactor_workers: int = 0
    precision: str = "fp32"
    device: str = "cpu"

    @property
    def theta0(self) -> Floats:
        """A copy of the initial weights [A], which the caller may change."""
        return self.initial_weights.copy()

    @property
    def step_tokens(self) -> int:
        return self.train_config.batch_size * self.train_config.seq_len

    def make_workers(self, count: int) -> list[Trainer]:
        """Create workers that each train on their own shard of the corpus."""
        return [self.make_worker(self.corpus.get_shard(index, count), index) for index in range(count)]

    def sample_text(self, index: int, num_tokens: int) -> ConcatenatedText:
        """Return random passages for the worker with this number. Tokenizing all text would outlast its training."""
        text = self.corpus.train_text
        starts = np.random.default_rng([self.seed, index]).permutation(range(0, len(text), PASSAGE_BYTES)).tolist()
        num_passages = 1 + SAMPLE_BYTES_PER_TOKEN * num_tokens // PASSAGE_BYTES
        return ConcatenatedText([bytes(text[start : start + PASSAGE_BYTES]) for start in starts[:num_passages]])

    def make_guest_worker(self, index: int, num_guests: int) -> Trainer:
        return self.make_worker(self.sample_text(index, self.train_config.budget_tokens // num_guests), index)

    def make_lone_worker(self) -> Trainer:
        return self.make_worker(self.corpus.train_text, 0)

    def make_worker(self, text: Text, index: int) -> Trainer:
        max_micro_batch = MAX_MICRO_BATCH if self.device == "cpu" else MAX_GPU_MICRO_BATCH
        micro_batch = min(self.train_config.batch_size, max_micro_batch)
        uses_adafactor = index < self.num_adafactor_workers
        plan = DevicePlan(
            device=self.device,
            precision=self.precision,
            micro_batch=micro_batch,
            adafactor=uses_adafactor,
            allows_mirror=False,
        )
        seed = 1000 * self.seed + index
        return Trainer(self.family, self.train_config, self.outer_config, self.theta0, text, seed=seed, plan=plan)

    def make_screening_model(self, text: Text, num_fragments: int = 1) -> ScreeningModel:
        """Return the functions with which aggregators screen updates on `text`."""
        preset = Preset(self.family, self.train_config, self.outer_config)
        private_text = PrivateText(text, self.family.tokenizer, self.seed)
        return build_screening_model(preset, private_text.draw_sequences, num_fragments=num_fragments)

    def compute_loss(self, theta: Floats) -> float:
        """Return the held-out loss of the parameters `theta` [A], in nats per byte."""
        model = load_on_cpu(self.family, theta)
        if self.family.is_recurrent:
            return held_out_loss(model, self.corpus.held_out_text)
        # Attention fails on sequences that are longer than those that it was trained on.
        text = TokenizedText(self.corpus.held_out_text, self.family.tokenizer)
        seq_len = self.train_config.seq_len
        num_sequences = EVAL_BYTES // text.estimate_bytes(seq_len)
        return evaluate_loss(model, take_eval_sequences(text, num_sequences=num_sequences, seq_len=seq_len))

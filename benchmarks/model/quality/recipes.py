"""Recipes: hyperparameters that do not depend on a model's size, and the shapes that follow from them."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar, Literal

from benchmarks.model.support.baselines import VOCAB, Shape
from spikemesh.kernels.spiking.lif import MAX_EVENT
from spikemesh.lm.model import ModelConfig
from spikemesh.lm.model.config import COLUMN_DIM
from spikemesh.lm.train import TrainConfig

Kind = Literal["spiking", "aided", "plain"]
"""A spiking model, a transformer with its n-gram tables and copy head, or one without."""

BASE_SIZE = 250_000
"""The number of trainable parameters at which recipes are tuned."""

BATCH_SIZE = 8
SEQ_LEN = 256
SPAN_SEQUENCES = 16
"""A span is as long as the copy head's window, so that training covers every distance that scoring uses."""

NUM_TABLES = 3
"""Words, bigrams and trigrams."""


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """Everything that determines a training run of one epoch.

    Attributes:
        size: The number of trainable parameters, including the tables.
        table_share: The fraction of `size` in the n-gram and word tables.
        ff_ratio: The approximate ratio of hidden units to the width of the residual stream.
        density: The fraction of each matrix that a spiking model has.
        learning_rate: The peak learning rate at `BASE_SIZE`. Both kinds divide that of a matrix by its fan-in (muP).
    """

    WIDTH_STEP: ClassVar = 8
    """The width of the residual stream is a multiple of this."""
    HIDDEN_STEP: ClassVar = 1
    """The number of hidden units is a multiple of this."""

    kind: Kind
    size: int = BASE_SIZE
    seed: int = 0
    num_layers: int
    table_share: float
    ff_ratio: float
    density: float = 1.0
    learning_rate: float
    embedding_lr_mult: float
    weight_decay: float

    @property
    def scale(self) -> float:
        """The factor by which widths exceed those at `BASE_SIZE`."""
        return float((self.size / BASE_SIZE) ** 0.5)

    @cached_property
    def aids(self) -> ModelConfig:
        """A config that has the tables and the copy head. Its other sizes are placeholders."""
        width = round(32 * self.scale)
        rows = max(1, round(self.table_share * self.size / (NUM_TABLES * width)))
        return ModelConfig(ngram_dim=width, ngram_rows=rows, column_embedding=True)

    @cached_property
    def transformer_shape(self) -> Shape:
        shapes = self.aids.layout.tensor_shapes
        names = (
            [name for name in shapes if name.startswith(("embedding.ngrams.", "copy_head."))]
            if self.kind == "aided"
            else []
        )
        num_aid_parameters = sum(math.prod(shapes[name]) for name in names)

        def count(width: int, hidden: int) -> int:
            return num_aid_parameters + width * (2 * VOCAB + 1 + self.num_layers * (4 * width + 3 * hidden + 2))

        width, hidden = self._fit_widths(count, width_step=self.WIDTH_STEP, hidden_step=self.HIDDEN_STEP)
        return Shape(width=width, hidden=hidden, num_layers=self.num_layers)

    def _fit_widths(self, count: Callable[[int, int], int], *, width_step: int, hidden_step: int) -> tuple[int, int]:
        """Return the model width that suits `ff_ratio` best, and then the hidden size that suits `size` best."""

        def round_hidden(hidden: float) -> int:
            return hidden_step * max(1, round(hidden / hidden_step))

        narrowest = width_step * math.ceil((self.aids.ngram_dim + COLUMN_DIM) / width_step)
        widths = range(narrowest, round(800 * self.scale), width_step)
        width = min(widths, key=lambda width: abs(count(width, round_hidden(self.ff_ratio * width)) - self.size))
        fixed = count(width, hidden_step)
        per_step = count(width, 2 * hidden_step) - count(width, hidden_step)
        return width, round_hidden(hidden_step * (1 + (self.size - fixed) / per_step))

    def make_train_config(self, num_train_bytes: int) -> TrainConfig:
        """Return the batch shape, schedule and optimizer options."""
        return TrainConfig(
            num_rounds=1,
            inner_steps=round(num_train_bytes / (BATCH_SIZE * SEQ_LEN)),
            batch_size=BATCH_SIZE,
            seq_len=SEQ_LEN,
            tbptt_sequences=SPAN_SEQUENCES,
            learning_rate=self.learning_rate,
            embedding_lr_mult=self.embedding_lr_mult,
            weight_decay=self.weight_decay,
        )


@dataclass(frozen=True, kw_only=True)
class SpikingRecipe(Recipe):
    """The recipe of a spiking model. Attributes that `ModelConfig` or `TrainConfig` have mean the same here.

    Attributes:
        max_event: The largest possible, and not the presets' default, so that rounding limits no comparison.
        leak: Whether potentials carry over to the next token. Only an ablation turns this off.
        fast_weights: Whether the blocks have fast weights.
    """

    kind: Kind = "spiking"
    head_lr_mult: float
    max_event: int = MAX_EVENT
    gate: bool = True
    norm: bool = True
    leak: bool = True
    fast_weights: bool = True

    @cached_property
    def spiking_config(self) -> ModelConfig:
        # At a given size, a model's width falls with the square root of its depth, and its heads per block follow.
        num_heads = max(1, round(2 * self.scale / self.num_layers**0.5))
        config = self.aids.replace(
            d_model=1024,
            density=self.density,
            num_layers=self.num_layers,
            fast_weight_heads=num_heads if self.fast_weights else 0,
            max_event=self.max_event,
            gate=self.gate,
            norm=self.norm,
        )

        def count(d_model: int, d_ff: int) -> int:
            return config.replace(d_model=d_model, d_ff=d_ff).layout.num_parameters

        hidden_step = math.lcm(self.HIDDEN_STEP, config.num_groups)
        d_model, d_ff = self._fit_widths(count, width_step=self.WIDTH_STEP, hidden_step=hidden_step)
        return config.replace(d_model=d_model, d_ff=d_ff)

    def make_train_config(self, num_train_bytes: int) -> TrainConfig:
        config = super().make_train_config(num_train_bytes)
        return config.replace(lr_base_fan_in=100, head_lr_mult=self.head_lr_mult, depth_lr_exponent=1.0)

"""A recipe is everything that determines one training run. This module has those of both families."""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass, replace
from typing import Any

from benchmarks.common.cache import describe_training
from benchmarks.model.support.transformer_family import TransformerConfig, TransformerFamily
from spikemesh.lm.family import Family
from spikemesh.lm.train import TrainConfig
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.layers.connectivity import COPY_WINDOW
from spikemesh.models.spiking.model import ModelConfig

RUNGS_S = 240, 900, 3600
"""The CPU times of the ladder. The tuning uses the lowest."""
WIDTH_STEP = 32
"""Widths are multiples of this, because vector instructions and the quantized formats of llama.cpp work in blocks."""


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """A model, its optimizer and its budget.

    Attributes:
        model: The model's shape, without merges. Those are learned from the corpus, as `spikemesh init` does.
        train: The batch shape and the optimizer. Its budget and its rounds are not used. A transformer attends
            within a window of `seq_len` tokens.
        cpu_s: The CPU time to train for, on one thread. The learning rate decays over this time.
        num_tokens: If not 0, this budget replaces the CPU time, which then only names a rung.
    """

    family_class: type[Family]
    model: ModelConfig | TransformerConfig
    train: TrainConfig
    cpu_s: int = 0
    num_tokens: int = 0
    seed: int = 0

    @property
    def kind(self) -> str:
        return self.family_class.name

    @property
    def name(self) -> str:
        digest = hashlib.sha256(json.dumps(self.to_dict(), sort_keys=True).encode()).hexdigest()
        budget = f"{self.num_tokens}tokens" if self.num_tokens else f"{self.cpu_s}s"
        return f"{self.kind}.{budget}.{digest[:8]}"

    @property
    def step_tokens(self) -> int:
        return self.train.batch_size * self.train.seq_len

    def change(self, **values: Any) -> Recipe:
        """Return a copy with other values for some keys of the two configs."""
        model_values = {key: value for key, value in values.items() if key in self.model.__struct_fields__}
        train_values = {key: value for key, value in values.items() if key not in model_values}
        return replace(self, model=self.model.replace(**model_values), train=self.train.replace(**train_values))

    def change_width(self, d_model: float) -> Recipe:
        """Return a copy of about that width, with proportionally many hidden units."""
        factor = d_model / self.model.d_model
        widths = {key: size for key, size in self.model.to_dict().items() if key in ("d_model", "d_ff", "d_memory")}
        return self.change(**{key: _round_to_step(size * factor) for key, size in widths.items()})

    def change_seq_len(self, seq_len: int) -> Recipe:
        """Return a copy with another sequence length. Its spans of sequences still fill the copy head's window."""
        return self.change(seq_len=seq_len, tbptt_sequences=max(1, round(COPY_WINDOW / seq_len)))

    def switch_optimizer(self) -> Recipe:
        """Return a copy with the other optimizer. Muon gets twice the batch, because each of its steps costs extra."""
        if self.train.optimizer == "adamw":
            return self.change(optimizer="muon", batch_size=2 * self.train.batch_size)
        return self.change(optimizer="adamw", batch_size=max(1, self.train.batch_size // 2))

    def scale_to(self, cpu_s: int) -> Recipe:
        """Return the recipe for another budget. Sixteen times the time doubles the width and the tokens per step.

        The parameters should grow with the square root of the time (Hoffmann et al. 2022), and so the width with its
        fourth root. Both families keep their learning rates, although Muon's best one would rise a little.
        """
        growth = (cpu_s / self.cpu_s) ** 0.25
        recipe = replace(self, cpu_s=cpu_s).change_width(self.model.d_model * growth)
        recipe = recipe.change(num_layers=round(self.model.num_layers * growth**0.5))
        if self.kind == "transformer":  # The longer it trains, the more use it makes of a long window.
            return recipe.change_seq_len(_round_to_step(self.train.seq_len * growth))
        return recipe.change(batch_size=round(self.train.batch_size * growth))

    def to_dict(self) -> dict[str, Any]:
        configs = {"model": self.model.to_dict(), "train": describe_training(self.train)}
        budget = {"num_tokens": self.num_tokens} if self.num_tokens else {"cpu_s": self.cpu_s}
        return {"kind": self.kind, **budget, "seed": self.seed, **configs}


def _round_to_step(size: float) -> int:
    return WIDTH_STEP * round(size / WIDTH_STEP)


SPIKING = Recipe(
    family_class=SpikingFamily,
    model=ModelConfig(
        vocab_size=2048,
        d_model=128,
        d_ff=256,
        d_memory=96,
        num_layers=2,
        density=1.0,
        max_event=63,
        rate_init=0.4,
        ff_rate_init=0.1,
    ),
    train=TrainConfig(
        batch_size=24,
        seq_len=64,
        tbptt_sequences=16,
        learning_rate=0.0096,
        lr_base_fan_in=96,
        embedding_lr_mult=3.5,
        head_lr_mult=0.5,
        depth_lr_exponent=0.5,
        optimizer="muon",
        weight_decay=0.1,
    ),
    cpu_s=RUNGS_S[0],
)

TRANSFORMER = Recipe(
    family_class=TransformerFamily,
    model=TransformerConfig(vocab_size=SPIKING.model.vocab_size, d_model=128, d_ff=352, num_layers=2),
    train=TrainConfig(
        batch_size=6,
        seq_len=128,
        tbptt_sequences=8,
        learning_rate=0.0048,
        lr_base_fan_in=100,
        embedding_lr_mult=20.0,
        weight_decay=0.1,
    ),
    cpu_s=RUNGS_S[0],
)


def list_spiking_rungs() -> list[Recipe]:
    """Return the spiking model's runs. Their budgets are tokens, so that any CPU can add them to the cached runs."""
    large = SPIKING.scale_to(RUNGS_S[-1])
    return [replace(SPIKING, num_tokens=2_800_000), replace(large, cpu_s=1800, num_tokens=8_000_000)]

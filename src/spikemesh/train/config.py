"""All training knobs in one frozen value of plain scalars: the genesis stores it, so every volunteer trains alike."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Annotated, ClassVar

from spikemesh.models.base_config import BaseConfig


@dataclass(frozen=True, kw_only=True)
class TrainConfig(BaseConfig):
    """How a volunteer trains and what it publishes. The defaults are measured: see docs/lab-notes.md."""

    later: ClassVar[frozenset[str]] = frozenset(
        {"head_rate_scale", "learning_rate_fan_in", "passage_windows", "shared_beta1", "trend_gain", "whole_rows"}
    )

    num_rounds: Annotated[int, "Contributions that one volunteer makes to the run."] = 48
    steps_per_round: Annotated[int, "Steps between two contributions."] = 20
    """Enough that a round is long against the time in which a delta reaches the others: see docs/lab-notes.md."""
    batch_size: int = 8
    num_tokens: Annotated[int, "Length of a training window, in bytes."] = 128
    passage_windows: Annotated[int, "Windows through which the neurons' state is carried; 1: each starts at rest."] = 1

    learning_rate: float = 0.07
    learning_rate_fan_in: Annotated[
        float, "Synapses of a neuron for which that holds: those of one with more learn more slowly; 0: all alike."
    ] = 0.0
    """So a step changes the current of a neuron as much at any fan-in, as in dense networks (Yang et al. 2021)."""
    embedding_rate_scale: Annotated[float, "The learning rate of embedding and n-grams, relative to others'."] = 2.0
    head_rate_scale: Annotated[float, "The learning rate of the synapses that lead to the readout, likewise."] = 1.0
    warmup: Annotated[float, "Share of the run in which the rate rises linearly."] = 0.05
    final_rate_scale: Annotated[float, "The rate at the end of the cosine, relative to its peak."] = 0.02
    beta1: float = 0.9
    shared_beta1: Annotated[float, "In the place of beta1 while others publish too; 0: the same."] = 0.0
    beta2: float = 0.99
    weight_decay: Annotated[float, "Of synapses, relative to their learning rate."] = 0.0
    grad_clip: float = 1.0

    momentum: Annotated[float, "Of the outer step, kept by each author for itself."] = 0.3
    trend_gain: Annotated[float, "Of what an author's last rounds have in common, instead of momentum."] = 0.0
    error_decay: Annotated[float, "Share of the unsent error that is kept from round to round."] = 0.95
    sent_density: Annotated[float, "Share of the coordinates that a delta sends."] = 0.25
    weight_power: Annotated[
        float, "A delta weighs 1 / num_authors ** this: 1 averages, 0.5 is the square-root rule."
    ] = 0.85
    whole_rows: Annotated[bool, "Whether rows of n-grams that one author alone moves make up for that weight."] = False

    def __post_init__(self) -> None:
        self.check_bounds(
            ("num_rounds", 1, 1 << 20),
            ("steps_per_round", 1, 1 << 20),
            ("batch_size", 1, 1 << 16),
            ("num_tokens", 2, 1 << 16),
            ("passage_windows", 1, 1 << 16),
            ("learning_rate", 0.0, 10.0),
            ("learning_rate_fan_in", 0.0, 1e9),
            ("embedding_rate_scale", 0.0, 100.0),
            ("head_rate_scale", 0.0, 100.0),
            ("warmup", 0.0, 1.0),
            ("final_rate_scale", 0.0, 1.0),
            ("beta1", 0.0, 0.9999),
            ("shared_beta1", 0.0, 0.9999),
            ("beta2", 0.0, 0.999999),
            ("weight_decay", 0.0, 10.0),
            ("grad_clip", 1e-6, 1e6),
            ("momentum", 0.0, 0.99),
            ("trend_gain", 0.0, 20.0),
            ("error_decay", 0.0, 1.0),
            ("sent_density", 1e-5, 1.0),
            ("weight_power", 0.0, 2.0),
        )
        if self.momentum and self.trend_gain:
            raise ValueError("the outer step has momentum or follows a trend; set momentum or trend_gain to 0")
        if self.batch_size * self.num_tokens > MAX_BATCH_TOKENS:
            raise ValueError(f"a batch has at most {MAX_BATCH_TOKENS} tokens; make batch_size or num_tokens smaller")

    @property
    def num_steps(self) -> int:
        """Inner steps of one volunteer in the whole run."""
        return self.num_rounds * self.steps_per_round

    def rate_at(self, progress: float, own_progress: float = 1.0) -> float:
        """The learning rate at `progress` in [0, 1] of the run: linear warm-up, then a cosine to the final rate.

        `own_progress` is the share of a whole run's steps that this optimiser has taken. One that starts late warms up
        too: Adam's first steps, without moments to go by, move every weight by the full rate.
        """
        rise = min(1.0, min(progress, own_progress) / self.warmup) if self.warmup > 0 else 1.0
        return self.learning_rate * rise * self.fall_at(progress)

    def fall_at(self, progress: float) -> float:
        """What the cosine leaves of the learning rate at `progress` in [0, 1] of the run."""
        cosine = 0.5 * (1 + math.cos(math.pi * min(max(progress, 0.0), 1.0)))
        return self.final_rate_scale + (1 - self.final_rate_scale) * cosine


MAX_BATCH_TOKENS = 1 << 22

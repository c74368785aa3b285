"""Hyperparameters of the outer optimizer: the `[outer]` section of a preset.

The genesis stores this config, so all workers of a run use the same values. `spikemesh.outer.step` has the equations.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from spikemesh.config import BaseConfig


class OuterConfig(BaseConfig, frozen=True, kw_only=True):
    """How a worker compresses and weights the update of each round. docs/findings.md explains the defaults."""

    outer_momentum: Annotated[float, Meta(ge=0, le=0.99, description="Momentum on each worker's own updates.")] = 0.3
    update_ema_gain: Annotated[
        float, Meta(ge=0, le=20, description="Gain of the EMA of past updates, an alternative to outer_momentum.")
    ] = 0.0
    error_decay: Annotated[float, Meta(ge=0, le=1, description="Decay of the error-feedback buffer per round.")] = 0.95
    topk_fraction: Annotated[float, Meta(ge=1e-5, le=1, description="Fraction of parameters sent per update.")] = 0.25
    weight_exponent: Annotated[
        float, Meta(ge=0, le=2, description="Updates are weighted by 1 / workers ** this. 1 averages them.")
    ] = 0.85
    exclusive_rows: Annotated[
        bool, Meta(description="Undo that weighting for n-gram embedding rows that only one worker updates.")
    ] = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.outer_momentum and self.update_ema_gain:
            raise ValueError(
                "momentum and the update EMA cannot be combined; set outer_momentum or update_ema_gain to 0"
            )

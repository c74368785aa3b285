"""Hyperparameters of the outer optimizer: the `[outer]` section of a preset (a TOML file of hyperparameters).

After each round of local training, the outer optimizer turns a worker's weight change into a compressed *update*. The
update holds only the largest changes. The rest is kept in an error-feedback buffer for later rounds.
`spikemesh.outer.step` has the equations. This config is part of the run's immutable description, so all workers use the
same values.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from spikemesh.config import BaseConfig


class OuterConfig(BaseConfig, frozen=True, kw_only=True):
    """How a worker compresses and scales the update of each round. docs/findings.md explains the defaults."""

    outer_momentum: Annotated[float, Meta(ge=0, le=0.99, description="Momentum on each worker's own updates.")] = 0.3
    update_ema_gain: Annotated[
        float,
        Meta(ge=0, le=20, description="Add this value * (moving average of past updates). Needs outer_momentum = 0."),
    ] = 0.0
    error_decay: Annotated[float, Meta(ge=0, le=1, description="Fraction of unsent changes to carry over.")] = 0.95
    topk_fraction: Annotated[float, Meta(ge=1e-5, le=1, description="Fraction of parameters sent per update.")] = 0.25
    weight_exponent: Annotated[
        float, Meta(ge=0, le=2, description="Divide each update by num_workers ** this value. 1 averages the updates.")
    ] = 0.85
    exclusive_rows: Annotated[
        bool, Meta(description="Scale up a worker's update to an n-gram embedding row if no other worker updates it.")
    ] = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.outer_momentum and self.update_ema_gain:
            raise ValueError(
                "momentum and the update EMA cannot be combined; set outer_momentum or update_ema_gain to 0"
            )

"""The outer optimizer's settings. They are part of the run's immutable description, so all workers share them."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from spikemesh.swarm.codec.records import ROUND_S_RANGE
from spikemesh.swarm.crdt.records import MAX_FRAGMENTS
from spikemesh.utils.config import BaseConfig


class OuterConfig(BaseConfig, frozen=True, kw_only=True):
    """How large and how frequent updates are. The module `step` derives the outer optimizer's other settings."""

    topk_fraction: Annotated[
        float,
        Meta(ge=1e-5, le=1, description="Fraction of parameters sent per update. Less saves traffic but costs loss."),
    ] = 0.25
    """It applies to members. A guest sends the signs of all its changes."""
    round_s: Annotated[
        float,
        Meta(ge=0, le=ROUND_S_RANGE[1], description="Seconds in a guest's round. 0 chooses by traffic."),
    ] = 0.0
    """The length that a run starts with. `compute_round_s` returns the current one."""
    fragments: Annotated[
        int,
        Meta(ge=0, le=MAX_FRAGMENTS, description="Parts in which a guest sends the model. 0 chooses by its size."),
    ] = 0
    """The genesis has the number that was chosen."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if 0 < self.round_s < ROUND_S_RANGE[0]:
            raise ValueError(f"round_s = {self.round_s}: a round lasts at least {ROUND_S_RANGE[0]} seconds")

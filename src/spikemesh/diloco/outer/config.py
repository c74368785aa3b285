"""The outer optimizer's settings. They are part of the run's immutable description, so all workers share them."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from spikemesh.utils.config import BaseConfig


class OuterConfig(BaseConfig, frozen=True, kw_only=True):
    """How strongly updates are compressed. The module `step` derives the outer optimizer's other settings."""

    topk_fraction: Annotated[
        float,
        Meta(ge=1e-5, le=1, description="Fraction of parameters sent per update. Less saves traffic but costs loss."),
    ] = 0.25

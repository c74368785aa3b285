"""The model families (architectures) by name. docs/how-to/extend.md explains how to add a family."""

from __future__ import annotations

from collections.abc import Mapping

from spikemesh.errors import UnsupportedFormat
from spikemesh.models.burst import BurstConfig
from spikemesh.models.classic import ClassicConfig
from spikemesh.models.config import ModelConfig

FAMILIES: dict[str, type[ModelConfig]] = {cls.family: cls for cls in (ClassicConfig, BurstConfig)}

UPGRADE_ADVICE = "Upgrade spikemesh, or join the run with --no-train to store and relay updates without training."


def parse_model_config(family: str, values: Mapping[str, object]) -> ModelConfig:
    """Build the config of a model family from untrusted values.

    Raises:
        UnsupportedFormat: This version of spikemesh does not know the family or one of the keys.
        InvalidData: A value has the wrong type or is out of bounds.
    """
    if family not in FAMILIES:
        known = " and ".join(map(repr, FAMILIES))
        raise UnsupportedFormat(
            f"unknown model family {family[:40]!r}: this version of spikemesh supports {known}. {UPGRADE_ADVICE}"
        )
    unknown = sorted(values.keys() - FAMILIES[family].__struct_fields__)
    if unknown:
        raise UnsupportedFormat(f"unknown model config key {unknown[0][:40]!r}. {UPGRADE_ADVICE}")
    return FAMILIES[family].from_dict(values)

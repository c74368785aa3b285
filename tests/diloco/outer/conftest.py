"""Reuse the small models as fixtures."""

from tests.models.spiking.model.conftest import config, model, tokens

__all__ = ["config", "model", "tokens"]

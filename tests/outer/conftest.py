"""Reuse the small models as fixtures."""

from tests.models.conftest import config, model, tokens

__all__ = ["config", "model", "tokens"]

"""Reuse the small models as fixtures."""

from tests.lm.model.conftest import config, model, tokens

__all__ = ["config", "model", "tokens"]

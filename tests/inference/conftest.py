"""Reuse the small initialized models of the model tests."""

from tests.models.conftest import config, model, tokens

__all__ = ["config", "model", "tokens"]

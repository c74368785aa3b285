"""Reuse the small initialized models of the model tests."""

from tests.lm.model.conftest import config, model, tokens

__all__ = ["config", "model", "tokens"]

"""Reuse the command line's fixtures."""

from tests.cli.conftest import text

__all__ = ["text"]

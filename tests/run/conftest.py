"""Reuse the command line's fixtures."""

from tests.ui.cli.conftest import text

__all__ = ["text"]

"""Reuse the command line's fixtures."""

from tests.ui.cli.conftest import run

__all__ = ["run"]

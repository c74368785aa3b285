"""Reuse the command line's fixtures, and run `async def` tests in virtual time with the swarm's clusters."""

from tests.swarm.conftest import *  # noqa: F403
from tests.ui.cli.conftest import run, text  # noqa: F401

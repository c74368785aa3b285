"""Run `async def` tests in virtual time, with the clusters of the swarm's tests."""

from tests.swarm.conftest import *  # noqa: F403

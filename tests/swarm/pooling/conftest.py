"""Fixtures for the tests of pooling."""

from __future__ import annotations

import pytest

from tests.swarm.pooling.toy import ToyRun


@pytest.fixture
def run() -> ToyRun:
    return ToyRun()

"""Fixtures for the tests of aggregation."""

from __future__ import annotations

import pytest

from tests.public.screening.toy import ToyRun


@pytest.fixture
def run() -> ToyRun:
    return ToyRun()

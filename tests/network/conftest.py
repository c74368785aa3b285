"""Fixtures for the network lab. Without network namespaces these tests are skipped, except in CI, where they fail."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from testbed.machine import skip_unsupported
from testbed.network.lab import Lab, find_missing_requirement


@pytest.fixture(scope="session")
def lab_works() -> None:
    if (reason := find_missing_requirement()) is not None:
        skip_unsupported(reason)


@pytest.fixture
def lab(lab_works: None) -> Iterator[Lab]:
    with Lab() as network:
        yield network


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as held:
        yield held

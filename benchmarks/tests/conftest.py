"""All tests of the benchmarks are long, because the benchmarks need the development packages."""

from __future__ import annotations

import pytest


def pytest_ignore_collect(config: pytest.Config) -> bool | None:
    return True if config.getoption("markexpr") == "not long" else None


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker("long")

"""Shrinks the reader's sizes and delays, so that a few kilobytes make many pieces."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from spikemesh.lm.data import formats, listing, reader, stream
from spikemesh.lm.data.decoding import plain_text, tables
from testbed.network.dataset_server import DatasetServer, serve_dataset


@pytest.fixture(autouse=True)
def short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("spikemesh.utils.retry.FIRST_DELAY_S", 0.001)
    monkeypatch.setattr("spikemesh.utils.retry.MAX_DELAY_S", 0.004)


@pytest.fixture
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listing, "PIECE_BYTES", 20_000)
    monkeypatch.setattr(plain_text, "SEGMENT_BYTES", 5000)
    monkeypatch.setattr(formats, "MAX_SEGMENT_BYTES", 50_000)
    monkeypatch.setattr(stream, "MIX_BYTES", 50_000)


@pytest.fixture
def nothing_held_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """Put every row into the training text, so that a test can tell whether one was lost."""
    monkeypatch.setattr(reader, "HELD_OUT_PERCENT", 0)


@pytest.fixture
def any_expansion(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a tiny file stand for a larger one, to test the limits that hold whatever a file's size."""
    monkeypatch.setattr(tables, "MAX_COST_PER_BYTE", 10**6)


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[DatasetServer]:
    """A server without files, which is also the user's Hub."""
    with serve_dataset() as server:
        monkeypatch.setenv("HF_ENDPOINT", server.url)
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
        yield server

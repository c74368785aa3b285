"""Serve a made-up dataset of 100 GB from a loopback stand-in for the Hugging Face Hub, and make that server fail.

The files have the size, the row groups and the columns of FineWeb-Edu's. Their rows are random passages of the books.
Only one file is written, which the server offers under every name. A reader cannot tell, because it never compares
files, and text counts as read twice only if it comes from the same place in the dataset.
"""

from __future__ import annotations

import math
import mmap
import os
import random
import time
import uuid
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from http import HTTPStatus
from pathlib import Path
from unittest import mock

import numpy as np
import pyarrow as pa
from pyarrow import parquet

from benchmarks.common.corpora import Books
from spikemesh.lm.create import add_tokenizer
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.presets import Preset, load_preset
from testbed.network.dataset_server import CUT_SHORT, HANG_UP, REPO, Content, DatasetServer, serve_dataset

LOCATION = f"hf:{REPO}"
NUM_FILES = 50
FILE_BYTES = 2 * 10**9
GROUP_ROWS = 1000
SMALL_DATASET_ROWS = 200

MEDIAN_ROW_BYTES = 2900
ROW_SIGMA = 1.0
"""The sizes of the rows are log-normal. Their mean is 4.8 kB, which is about that of FineWeb-Edu."""

FAILING_SHARE = 1 / 3
OUTAGE_S = 120.0


class MadeUpDataset:
    """Makes the files and the tokenizer from `books` when they are first needed. The large file stays in `folder`."""

    def __init__(self, books: Books, folder: Path) -> None:
        self._books = books
        self._folder = folder

    @cached_property
    def chapters(self) -> list[bytes]:
        return self._books.read("train")

    @cached_property
    def preset_1b(self) -> Preset:
        """The preset `1b`, with a tokenizer for this text."""
        preset = load_preset("1b")
        return preset._replace(family=add_tokenizer(preset.family, ConcatenatedText(self.chapters)))

    @cached_property
    def files(self) -> dict[str, Content]:
        """The files of the large dataset, by name."""
        path = self._folder / "large.parquet"
        if not path.exists():
            _write_large_file(path, b"\n\n".join(self.chapters).decode())
        with path.open("rb") as file:
            content = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        return {f"data/train-{number:05}-of-{NUM_FILES:05}.parquet": content for number in range(NUM_FILES)}

    @cached_property
    def small_files(self) -> dict[str, Content]:
        """The only file of a dataset of the same kind, with about 1 MB of text."""
        rows = _make_rows(b"\n\n".join(self.chapters).decode(), SMALL_DATASET_ROWS, np.random.default_rng(0))
        sink = pa.BufferOutputStream()
        parquet.write_table(rows, sink)
        return {"data/train-00000-of-00001.parquet": bytes(sink.getvalue())}


def _write_large_file(path: Path, text: str) -> None:
    rng = np.random.default_rng(0)
    path.parent.mkdir(parents=True, exist_ok=True)
    partial_path = path.with_suffix(".partial")
    with partial_path.open("wb") as file, parquet.ParquetWriter(file, _make_rows(text, 1, rng).schema) as writer:
        while file.tell() < FILE_BYTES:
            writer.write_table(_make_rows(text, GROUP_ROWS, rng))
    partial_path.rename(path)


def _make_rows(text: str, num_rows: int, rng: np.random.Generator) -> pa.Table:
    sizes = rng.lognormal(math.log(MEDIAN_ROW_BYTES), ROW_SIGMA, num_rows).astype(np.int64)
    starts = rng.integers(len(text) - sizes)
    ids = [uuid.UUID(bytes=rng.bytes(16)) for _ in range(num_rows)]
    scores = rng.uniform(2.5, 5, num_rows)
    columns = {
        "text": [text[start : start + size] for start, size in zip(starts.tolist(), sizes.tolist(), strict=True)],
        "id": [f"<{row_id.urn}>" for row_id in ids],
        "dump": ["CC-MAIN-2024-10"] * num_rows,
        "url": [f"https://example.com/{row_id.hex}" for row_id in ids],
        "file_path": [f"s3://example/segments/{row_id.node}.warc.gz" for row_id in ids],
        "language": ["en"] * num_rows,
        "language_score": rng.uniform(0.65, 1, num_rows),
        "token_count": sizes // 4,
        "score": scores,
        "int_score": scores.round().astype(np.int64),
    }
    return pa.table(columns)


@contextmanager
def serve_as_hub(files: Mapping[str, Content]) -> Iterator[DatasetServer]:
    """Serve `files` as the dataset `LOCATION`. This process, and those that it starts meanwhile, use it as the Hub."""
    with serve_dataset(files) as server, mock.patch.dict(os.environ, HF_ENDPOINT=server.url):
        yield server


class Failures:
    """As `DatasetServer.fail`, this fails a third of all requests, and all requests during one outage.

    The Hub redirects each download, so a download takes two requests, and five in nine fail.

    Args:
        outage_after_s: The outage starts with the first request after this time, so that it cannot go unnoticed.
    """

    def __init__(self, outage_after_s: float = math.inf) -> None:
        self._rng = random.Random(0)
        self._outage_due_s = time.monotonic() + outage_after_s
        self._outage_end_s: float | None = None

    def start_outage(self) -> None:
        self._outage_end_s = time.monotonic() + OUTAGE_S

    @property
    def is_outage_over(self) -> bool:
        return self._outage_end_s is not None and time.monotonic() >= self._outage_end_s

    def __call__(self, path: str) -> int | None:
        if self._outage_end_s is None and time.monotonic() >= self._outage_due_s:
            self.start_outage()
        if self._outage_end_s is not None and not self.is_outage_over:
            return HANG_UP
        if self._rng.random() >= FAILING_SHARE:
            return None
        failures = [HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.TOO_MANY_REQUESTS, HANG_UP]
        if path.startswith("/files/"):  # A redirect has no body that could be cut short.
            failures.append(CUT_SHORT)
        return self._rng.choice(failures)

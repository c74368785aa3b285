"""Compare what `init` says about large compressed files with their true text, and with a real reader's download.

The files exist only as lists of compressed blocks, whose rows are passages of the books. The blocks differ in the
sizes of their rows and of their other columns, and each file draws from only a few of them, so no file is typical.
"""

from __future__ import annotations

import gzip
import json
import random
import re
import struct
import subprocess
import tempfile
from collections.abc import Callable, Mapping
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

import pyarrow as pa

from benchmarks.common.report import Report
from benchmarks.model.support.processes import COMMAND
from benchmarks.swarm.open_data_parts.hub import LOCATION, MadeUpDataset, serve_as_hub
from spikemesh.lm.data.formats import MAX_SEGMENT_BYTES, ZSTD_SKIPPABLE_MAGICS, widen_to_large_segments
from testbed.network.dataset_server import DatasetServer, VirtualFile
from tests.support.datasets import open_reader

MAX_INIT_BYTES = 300e6
MAX_ERROR = 0.3

NUM_BLOCKS = 16
BLOCKS_PER_FILE = 6
BLOCK_TEXT_BYTES = 2_000_000
UNITS = {"kB": 1e3, "MB": 1e6, "GB": 1e9, "TB": 1e12}


class Shape(NamedTuple):
    """The files of a dataset.

    Attributes:
        options: What `init` needs to accept them.
        num_places: The reader reads this many evenly spaced segments, each of another file.
    """

    num_files: int
    file_bytes: int
    suffix: str
    compress: Callable[[bytes], bytes]
    options: tuple[str, ...]
    num_places: int


SHAPES = {
    "c4": Shape(1024, 320 * 10**6, ".json.gz", gzip.compress, (), 5),
    "pile": Shape(
        30, 15 * 10**9, ".jsonl.zst", partial(pa.compress, codec="zstd", asbytes=True), ("--accept-data",), 2
    ),
}


def measure_estimates(report: Report, dataset: MadeUpDataset) -> None:
    text = b"\n\n".join(dataset.chapters).decode()
    for name, shape in SHAPES.items():
        rng = random.Random(0)
        text_bytes = dict(_make_block(text, shape, rng) for _ in range(NUM_BLOCKS))
        files = {}
        for number in range(shape.num_files):
            blocks = rng.sample(list(text_bytes), BLOCKS_PER_FILE)
            num_repeats = round(shape.file_bytes / sum(map(len, blocks)))
            files[f"train/{number:05}{shape.suffix}"] = VirtualFile(blocks * num_repeats)

        with tempfile.TemporaryDirectory() as root, serve_as_hub(files) as server:
            command = [*COMMAND, "init", str(Path(root, "run")), "--data", LOCATION, *shape.options]
            output = subprocess.check_output(command, text=True)
            note = " ".join([f"{len(server.requests)} requests by init", *shape.options])
            report.at_most(f"{name}.init.download", server.num_sent_bytes, "bytes", target=MAX_INIT_BYTES, note=note)
            real_traffic = _measure_traffic(server, files, shape)

        true_bytes = sum(text_bytes[block] for file in files.values() for block in file.blocks)
        stated_bytes = _find_size(output, "of text in")
        note = f"init says {stated_bytes / 1e9:,.0f} GB, and the files have {true_bytes / 1e9:,.0f} GB"
        error = abs(stated_bytes / true_bytes - 1)
        report.at_most(f"{name}.text.error", error, "of the true size", target=MAX_ERROR, note=note)

        stated_traffic = _find_size(output, "for each MB") / 1e6
        note = (
            f"init says {stated_traffic:.1f} bytes per byte of text; {shape.num_places} pieces took {real_traffic:.2f}"
        )
        error = abs(stated_traffic / real_traffic - 1)
        report.at_most(f"{name}.traffic.error", error, "of the real download", target=MAX_ERROR, note=note)


def _make_block(text: str, shape: Shape, rng: random.Random) -> tuple[bytes, int]:
    """Return some compressed rows, and the size of their text."""
    median_chars = rng.choice([500, 1500, 5000])
    id_bytes = rng.choice([20, 100, 300])
    lines = []
    text_bytes = 0
    while text_bytes < BLOCK_TEXT_BYTES:
        start = rng.randrange(len(text))
        passage = text[start : start + round(median_chars * rng.lognormvariate(0, 1))]
        lines.append(
            json.dumps({"text": passage, "url": f"https://example.com/{rng.randbytes(id_bytes).hex()}"}) + "\n"
        )
        text_bytes += len(passage.encode())
    return shape.compress("".join(lines).encode()), text_bytes


def _find_size(output: str, following_words: str) -> float:
    match = re.search(rf"([\d.]+) (\w+) {following_words}", output)
    assert match is not None, output
    return float(match[1]) * UNITS[match[2]]


def _measure_traffic(server: DatasetServer, files: Mapping[str, VirtualFile], shape: Shape) -> float:
    """Return the bytes that the server sends for each byte of training text that a worker's reader gets."""
    reader = open_reader([LOCATION])
    pieces = {name: list[tuple[int, int]]() for name in files}
    for index, parts in enumerate(reader.table):
        for file, offsets in parts:
            if widen_to_large_segments(offsets, file.num_bytes):
                pieces[file.name].append((index, offsets.start))

    sent_bytes_before = server.num_sent_bytes
    text_bytes = 0
    for place, name in enumerate(list(files)[: shape.num_places]):
        index, offset = pieces[name][int((place + 0.5) / shape.num_places * len(pieces[name]))]
        if name.endswith(".zst"):
            server.files[name] = _blank_start(files[name], offset - MAX_SEGMENT_BYTES)
        for document in reader.iter_documents(index):
            text_bytes += sum(map(len, reader.get_training_text(document)))
    assert not reader.skipped.describe()
    return (server.num_sent_bytes - sent_bytes_before) / text_bytes


def _blank_start(file: VirtualFile, offset: int) -> VirtualFile:
    """Replace the blocks before `offset` by frames that zstd skips.

    The reader still downloads them, but does not spend minutes on decoding rows that it would discard.
    """
    blocks = zip(file.starts, file.blocks, strict=False)
    return VirtualFile([_make_skipped_frame(len(block)) if start < offset else block for start, block in blocks])


@cache
def _make_skipped_frame(num_bytes: int) -> bytes:
    header = struct.Struct("<4sI")
    return header.pack(ZSTD_SKIPPABLE_MAGICS[0], num_bytes - header.size).ljust(num_bytes, b"\0")

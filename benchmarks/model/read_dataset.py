"""Time reading all rows of a small and a large dataset in each format, beside the library `datasets`.

Both stream a local file, and `datasets` yields batches, which is its fastest way. Times are CPU times without imports.
The rows are passages of Python's standard library. The large dataset repeats them with other numbers.
"""

from __future__ import annotations

import argparse
import csv
import json
import tempfile
import time
from collections.abc import Callable
from functools import partial
from itertools import cycle, islice
from pathlib import Path

import pyarrow as pa
from pyarrow import parquet

from benchmarks.common.report import Report, Spread
from spikemesh.lm.data import Corpus
from spikemesh.lm.data.files import DatasetFiles, Permissions
from spikemesh.lm.data.reader import PieceReader
from spikemesh.lm.data.sources import list_dataset
from spikemesh.utils.retry import Retrier

NUM_ROWS = {"small": 1000, "large": 100_000}
ROW_CHARS = 1000
NUM_REPEATS = 3
FORMATS = {"txt": "text", "jsonl": "json", "csv": "csv", "parquet": "parquet", "chat": "json"}
"""The name of each format's builder in `datasets`."""


def write_dataset(folder: Path, kind: str, rows: list[str]) -> Path:
    path = folder / f"data.{'jsonl' if kind == 'chat' else kind}"
    if kind == "parquet":
        parquet.write_table(pa.table({"text": rows}), path, row_group_size=1000)
        return path
    with path.open("w", encoding="utf-8", newline="") as file:
        if kind == "txt":
            file.writelines(f"{row}\n<|endoftext|>\n" for row in rows)
        elif kind == "csv":
            csv.writer(file).writerows([("id", "text"), *enumerate(rows)])
        elif kind == "jsonl":
            file.writelines(json.dumps({"id": 1, "text": row}) + "\n" for row in rows)
        else:
            for row in rows:
                turns = [{"role": "user", "content": row[:200]}, {"role": "assistant", "content": row[200:]}]
                file.write(json.dumps({"text": turns}) + "\n")
    return path


def read_pieces(path: Path) -> int:
    """Read as a worker does, which includes hashing each document to hold some out. Return the number of rows."""
    reader = PieceReader(DatasetFiles(list_dataset(path).listing, Retrier(1), Permissions()))
    return sum(1 for index in range(len(reader.table)) for _ in reader.iter_documents(index))


def read_with_datasets(path: Path, builder: str) -> int:
    """Return the number of rows. For plain text, those are lines, because `datasets` knows no separators."""
    import datasets

    stream = datasets.load_dataset(builder, data_files=str(path), split="train", streaming=True)
    return sum(len(batch["text"]) for batch in stream.iter(1000))


def time_reading(read: Callable[[], int], min_rows: int) -> Spread:
    times_s = []
    for _ in range(NUM_REPEATS):
        start_s = time.process_time()
        num_rows = read()
        times_s.append(time.process_time() - start_s)
        if num_rows < min_rows:
            raise RuntimeError(f"read only {num_rows} of {min_rows} rows")
    return Spread.from_values(times_s)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--format", choices=FORMATS, action="append", help="time only this format; can be repeated")
    parser.add_argument("--alone", action="store_true", help="leave out `datasets`, to compare two commits")
    report = Report(__file__, parser=parser)
    if not report.arguments.alone:
        import datasets

        datasets.config.HF_HUB_OFFLINE = True
    text = bytes(Corpus.load().train_text).decode(errors="ignore")
    passages = [text[start : start + ROW_CHARS] for start in range(0, len(text), ROW_CHARS)]
    for size, num_rows in NUM_ROWS.items():
        rows = [f"{number} {passage}" for number, passage in enumerate(islice(cycle(passages), num_rows))]
        for kind in report.arguments.format or FORMATS:
            with tempfile.TemporaryDirectory(prefix="read-dataset-") as folder:
                path = write_dataset(Path(folder), kind, rows)
                note = f"{num_rows:,} rows in {path.stat().st_size / 1e6:.1f} MB"
                report.record(f"{size}.{kind}.ours", time_reading(partial(read_pieces, path), num_rows), "s", note=note)
                if not report.arguments.alone:
                    theirs = time_reading(partial(read_with_datasets, path, FORMATS[kind]), num_rows)
                    report.record(f"{size}.{kind}.datasets", theirs, "s", note=f"version {datasets.__version__}")
    return report.finish()

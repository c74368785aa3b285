"""A loopback stand-in for the Hub, with a dataset of the shape and the size of FineWeb-Edu's `sample-350BT`.

That sample has 472 Parquet files with 998 GB. A file has about 728 row groups of 1,000 documents. These figures come
from other people's reports, because this benchmark never contacts the Hub.

The stand-in serves one such file under all names, and that file repeats 54 MB of children's books. Listing, sampling,
downloads and caches therefore have their real sizes. Losses and the size of a token are those of the books, and the
server never fails, limits a rate or answers late.
"""

from __future__ import annotations

import mmap
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle, islice
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks.common.corpora import Books
from testbed.network.dataset_server import serve_dataset

REPO = "HuggingFaceFW/fineweb-edu"
CONFIG = "sample-350BT"
NUM_FILES = 472
FILE_MB = 2115
GROUP_ROWS = 1000
DOCUMENT_CHARACTERS = 4700


@contextmanager
def serve_hub(books: Path, cache: Path, file_mb: int) -> Iterator[str]:
    """Yield the stand-in's URL. Its file is written to the folder `cache`, unless it is there already."""
    path = cache / f"{file_mb}MB.parquet"
    if not path.exists():
        cache.mkdir(parents=True, exist_ok=True)
        unfinished = path.with_suffix(".unfinished")
        _write_parquet(unfinished, _cut_documents(Books(books)), file_mb * 1_000_000)
        unfinished.rename(path)
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        files = {f"sample/350BT/{number:05}.parquet": content for number in range(NUM_FILES)}
        with serve_dataset(files) as server:
            server.repo = REPO
            server.configs = [{"config_name": CONFIG, "data_files": [{"split": "train", "path": "sample/350BT/*"}]}]
            yield server.url


def _cut_documents(books: Books) -> list[str]:
    text = b"\n\n".join(books.read("train")).decode()
    return [text[start : start + DOCUMENT_CHARACTERS] for start in range(0, len(text), DOCUMENT_CHARACTERS)]


def _write_parquet(path: Path, documents: list[str], num_bytes: int) -> None:
    # Documents repeat unchanged, so a held-out one is held out everywhere.
    endless = cycle(documents)
    schema = pa.schema({"text": pa.string(), "id": pa.string(), "url": pa.string()})
    with path.open("wb") as file, pq.ParquetWriter(file, schema, compression="snappy") as writer:
        while file.tell() < num_bytes:
            # The other columns stand for the real metadata, which a node need not download.
            ids = [str(uuid.uuid5(uuid.NAMESPACE_URL, f"{file.tell()}/{row}")) for row in range(GROUP_ROWS)]
            urls = [f"https://example.org/{name}" for name in ids]
            writer.write_table(pa.table([list(islice(endless, GROUP_ROWS)), ids, urls], schema=schema))

"""Stream a dataset from the Hugging Face Hub with the `datasets` library.

Training reads text at random offsets, so the rows are copied to a temporary file first. Many Hub datasets are larger
than a disk, so only the start of each split is read.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from spikemesh.errors import DataError, MissingPackage
from spikemesh.lm.data.tables import read_column
from spikemesh.utils.files.hub import DATASET_PREFIX

MAX_SPLIT_BYTES = 256_000_000


def open_splits(path: Path) -> Mapping[str, Iterable[object]]:
    """Return the rows of each split of `hf:NAME` or `hf:NAME:CONFIG`, without reading them yet."""
    try:
        import datasets
    except ModuleNotFoundError as error:
        raise MissingPackage({"datasets": "datasets"}, f"streaming {path}") from error
    name, _, config = str(path).removeprefix(DATASET_PREFIX).partition(":")
    try:
        splits: Mapping[str, Any] = datasets.load_dataset(name, config or None, streaming=True)
    except Exception as error:  # The library raises many unrelated types, also those of its HTTP client.
        raise DataError(
            f"cannot open {path}: {error}\nA Hub dataset is named hf:OWNER/NAME or hf:OWNER/NAME:CONFIG."
        ) from error
    return {str(split): rows for split, rows in splits.items()}


def read_split(name: str, rows: Iterable[object], column: str, skipped: dict[str, str]) -> Iterator[str]:
    """Yield the text of each row, up to `MAX_SPLIT_BYTES`. If rows remain, record that in `skipped`."""
    num_bytes = 0
    for number, text in enumerate(read_column(_iter_rows(rows), column), 1):
        if num_bytes >= MAX_SPLIT_BYTES:
            skipped[f"{name} from row {number}"] = (
                f"only the first {MAX_SPLIT_BYTES // 10**6} MB are streamed; to use more, download the dataset's files"
            )
            return
        num_bytes += len(text.encode(errors="replace"))
        yield text


def _iter_rows(rows: Iterable[object]) -> Iterator[object]:
    try:
        yield from rows
    except Exception as error:  # As in opening a dataset, the library and its HTTP client raise unrelated types.
        raise DataError(f"streaming failed ({error}); try again, or download the dataset's files") from error

"""Text that does not lie in a file as it is: packed ones, and rows with a column of text.

It goes, piece by piece, to a file without a name, which is gone with the process.
"""

from __future__ import annotations

import errno
import gzip
import json
import os
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO, Any, cast

from spikemesh.errors import DataError, MissingPackage, StoreError, StoreFull
from spikemesh.train.data.documents import Extract

GZIP, ZSTD, PARQUET = b"\x1f\x8b", b"\x28\xb5\x2f\xfd", b"PAR1"
"""How such files begin, whatever they are called."""

READ_BYTES = 1 << 20


class Unpacked:
    """One file for all that is unpacked. It is made when something is."""

    def __init__(self) -> None:
        # /tmp is in memory on many machines.
        self._folder = os.environ.get("TMPDIR") or ("/var/tmp" if Path("/var/tmp").is_dir() else tempfile.gettempdir())
        self._file: IO[bytes] | None = None
        self._end = 0

    def keep(self, parts: Iterable[bytes]) -> Extract:
        """One text. `StoreError`, or `StoreFull`, says where there was no room for it."""
        start = self._end
        for part in parts:
            try:
                self._file = self._file or tempfile.TemporaryFile(dir=self._folder, buffering=0)  # noqa: SIM115
                left = memoryview(part)
                while left:
                    left = left[self._file.write(left) :]
            except OSError as error:
                is_full = error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
                raise (StoreFull if is_full else StoreError)(
                    f"Text cannot be unpacked into {self._folder} ({error.strerror}). Name another folder in the "
                    "variable TMPDIR, or unpack the text yourself where there is room."
                ) from error
            self._end += len(part)
        return Extract(self._file or Path(os.devnull), start, self._end - start)

    def rows(self, texts: Iterable[str | None]) -> Iterator[tuple[int, Extract]]:
        """Each row that has a text, with its number from 1. They are written many at a time."""
        waiting: list[tuple[int, bytes]] = []
        num_bytes = 0
        for number, text in enumerate(texts, 1):
            if text:
                waiting.append((number, text.encode("utf-8", "replace")))
                num_bytes += len(waiting[-1][1])
            if num_bytes > READ_BYTES:
                yield from self._keep_rows(waiting)
                waiting, num_bytes = [], 0
        yield from self._keep_rows(waiting)

    def _keep_rows(self, rows: list[tuple[int, bytes]]) -> Iterator[tuple[int, Extract]]:
        written, at = self.keep([b"".join(text for _, text in rows)] if rows else []), 0
        for number, text in rows:
            yield number, written[at : at + len(text)]
            at += len(text)


def stream_of(path: Path, head: bytes) -> IO[bytes] | None:
    """What a packed file holds, as a stream; None for a file that is not packed."""
    if head.startswith(GZIP):
        return cast(IO[bytes], gzip.open(path))
    if head.startswith(ZSTD):
        opened: IO[bytes] = _pyarrow("a .zst file").input_stream(str(path), compression="zstd")
        return opened
    return None


def parts_of(stream: IO[bytes]) -> Iterator[bytes]:
    while part := stream.read(READ_BYTES):
        yield part


def json_texts(lines: Iterable[bytes], column: str) -> Iterator[str | None]:
    """The text of each line; None for an empty one or a null, as in a .parquet. `DataError` names a line without."""
    for number, line in enumerate(lines, 1):
        yield _json_text(line, column, number) if line.strip() else None


def _json_text(line: bytes, column: str, number: int) -> str | None:
    wanted = f'expected {{"{column}": "..."}} in line {number}'
    try:
        row = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise DataError(f"{wanted}, got something that is not JSON; every line holds one JSON object") from error
    text = row.get(column, 0) if isinstance(row, dict) else 0
    if text is not None and not isinstance(text, str):
        names = f"; it has {', '.join(map(repr, list(row)[:8]))}" if isinstance(row, dict) else ""
        raise DataError(f'{wanted}, got no string field "{column}"{names}. Name the one with the text in --column')
    return text


def parquet_texts(path: Path, column: str) -> Iterator[str | None]:
    """The text of each row. `DataError` if no column of that name holds text."""
    pyarrow = _pyarrow("a .parquet file")
    from pyarrow import parquet

    try:
        with parquet.ParquetFile(path) as file:
            types = {field.name: field.type for field in file.schema_arrow}
            if column not in types or not _is_text(pyarrow, types[column]):
                raise DataError(
                    f"expected a column {column!r} of text, got {', '.join(map(repr, list(types)[:8]))}. Name the one "
                    "with the text in --column"
                )
            for batch in file.iter_batches(columns=[column], batch_size=1024):
                yield from batch.column(0).to_pylist()
    except pyarrow.ArrowException as error:
        raise DataError(f"damaged: {error}") from error


def _is_text(pyarrow: Any, kind: Any) -> bool:
    return bool(pyarrow.types.is_string(kind) or pyarrow.types.is_large_string(kind))


def _pyarrow(what: str) -> Any:
    try:
        import pyarrow
    except ModuleNotFoundError as error:
        raise MissingPackage({"pyarrow": "text"}, f"reading {what}") from error
    return pyarrow

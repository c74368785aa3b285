"""Decode the rows of CSV and TSV files. Their first line names the columns, and shows what separates them."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterator
from itertools import chain
from typing import IO

from spikemesh.errors import DataError
from spikemesh.lm.data.decoding import tables
from spikemesh.lm.data.decoding.rows import Row, RowReader, explain_missing_text

BLOCK_CHARS = 16 << 10
DELIMITERS = ",;\t|"
NO_DELIMITER = "\x1f"
"""For a single column. A spreadsheet that separates with semicolons puts no quotes around its commas."""
EXCEL_DELIMITER = re.compile(r'"?sep=([,;\t|])"?\n')
QUOTED = re.compile(r'"[^"]*"')

QUOTING_ADVICE = "Put quotes around a cell that has a delimiter, a quote or a line break, and double its own quotes."


class _Blocks:
    """Whole lines of a table, several at a time, up to the limits of a row. The caller starts each row."""

    def __init__(self, stream: IO[bytes]) -> None:
        # All line ends become "\n". An invalid byte survives until its row is encoded, and so costs only that row.
        self._source = io.TextIOWrapper(stream, "utf-8", "surrogateescape")
        self.start_row()

    def start_row(self) -> None:
        self._row_chars = 0
        self._row_delimiters = 0

    def __iter__(self) -> Iterator[io.StringIO]:
        while block := self._source.read(BLOCK_CHARS) + self._source.readline(tables.MAX_ROW_BYTES):
            self._row_chars += len(block)
            if self._row_chars > tables.MAX_ROW_VALUES:
                self._row_delimiters += sum(map(block.count, DELIMITERS + NO_DELIMITER))
            if self._row_chars >= tables.MAX_ROW_BYTES or self._row_delimiters > tables.MAX_ROW_VALUES:
                raise DataError(f"a row is {tables.REASON_TOO_LARGE}, or lacks a closing quote")
            yield io.StringIO(block)


def iter_csv_rows(stream: IO[bytes], suffix: str, rows: RowReader) -> Iterator[Row]:
    """Yield the rows below the header. Raise `DataError` if that lacks the columns."""
    csv.field_size_limit(max(csv.field_size_limit(), tables.MAX_ROW_BYTES))
    blocks = _Blocks(stream)
    lines = chain.from_iterable(blocks)
    filled_lines = ((index, line) for index, line in enumerate(lines) if line.strip(DELIMITERS + '" \n'))
    num_skipped_lines, header = next(filled_lines, (0, ""))
    if announced := EXCEL_DELIMITER.fullmatch(header):
        num_skipped_lines, header = next(filled_lines, (0, ""))
    if not header:
        return
    delimiter = announced[1] if announced else _find_delimiter(header, suffix)
    is_padded = f"{delimiter} " in QUOTED.sub("", header)
    reader = csv.reader(chain([header], lines), delimiter=delimiter, skipinitialspace=is_padded, strict=True)
    names = next(reader)
    columns = rows.select(filter(None, names))
    if columns is None:
        first_row = dict.fromkeys(names, "") | dict(zip(names, next(reader, []), strict=False))
        missing = explain_missing_text(first_row, rows.column)
        raise DataError(f"{missing.problem} The first line must name the columns.", hint=missing.hint)
    for name in columns.names:
        if names.count(name) > 1:
            raise DataError(f"several columns are named {name!r}; rename all but one")
    indices = {name: names.index(name) for name in columns.names}

    while True:
        blocks.start_row()
        first_line = num_skipped_lines + reader.line_num + 1
        row: Row
        try:
            cells = next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            # A stray quote swallows the lines up to the next one, and each of them may have been a row.
            row = DataError(f"line {first_line}: a quote is out of place ({error}).", hint=QUOTING_ADVICE)
            yield from (row for _ in range(first_line, num_skipped_lines + reader.line_num + 1))
            continue
        if not any(map(str.strip, cells)):
            continue
        if any(cells[len(names) :]):
            row = DataError(f"it has {len(cells)} cells, but the header has {len(names)}.", hint=QUOTING_ADVICE)
        else:
            fields = {name: cells[index] if index < len(cells) else "" for name, index in indices.items()}
            row = rows.read_columns(fields, columns)
        yield tables.add_place(row, f"line {first_line}") if isinstance(row, DataError) else row


def _find_delimiter(header: str, suffix: str) -> str:
    unquoted = QUOTED.sub("", header)
    if suffix == ".tsv" and "\t" in unquoted:
        return "\t"
    delimiter = max(DELIMITERS, key=unquoted.count)
    return delimiter if delimiter in unquoted else NO_DELIMITER

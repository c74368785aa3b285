"""Small datasets in every format, whose rows can be told apart by their numbers."""

from __future__ import annotations

import gzip
import json
import random
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

import pyarrow as pa
from pyarrow import ipc, parquet

from spikemesh.lm.data.files import DatasetFiles, Permissions
from spikemesh.lm.data.pieces import PieceCache
from spikemesh.lm.data.reader import PieceReader
from spikemesh.lm.data.sources import list_dataset
from spikemesh.utils.files.hub import join_locations
from spikemesh.utils.retry import Retrier


def make_rows(numbers: Iterable[int]) -> list[str]:
    """Return a row for each number. Its random part keeps files from compressing to almost nothing."""
    return [f"<{number}> é {random.Random(number).randbytes(30).hex()}" for number in numbers]


def find_numbers(text: bytes) -> list[int]:
    return [int(number) for number in re.findall(rb"<(\d+)>", text)]


def to_text(rows: Sequence[str]) -> bytes:
    return "".join(f"{row}\n" for row in rows).encode()


def to_json_lines(rows: Sequence[str]) -> bytes:
    return to_text([json.dumps({"id": 1, "text": row}) for row in rows])


def to_parquet(rows: Sequence[str], group_rows: int = 50) -> bytes:
    sink = pa.BufferOutputStream()
    parquet.write_table(pa.table({"id": range(len(rows)), "text": rows}), sink, row_group_size=group_rows)
    return bytes(sink.getvalue())


def to_arrow(rows: Sequence[str]) -> bytes:
    table = pa.table({"text": rows})
    sink = pa.BufferOutputStream()
    with ipc.new_stream(sink, table.schema) as stream:
        stream.write_table(table, max_chunksize=50)
    return bytes(sink.getvalue())


ENCODERS: Mapping[str, Callable[[Sequence[str]], bytes]] = {
    "a.txt": to_text,
    "a.txt.gz": lambda rows: gzip.compress(to_text(rows)),
    "utf16.txt": lambda rows: to_text(rows).decode().encode("utf-16"),
    "a.jsonl": to_json_lines,
    "bom.jsonl": lambda rows: "\ufeff".encode() + to_json_lines(rows),
    "lines.json": to_json_lines,
    "lines.json.gz": lambda rows: gzip.compress(to_json_lines(rows)),
    "a.jsonl.zst": lambda rows: pa.Codec("zstd").compress(to_json_lines(rows), asbytes=True),
    "array.json": lambda rows: json.dumps([{"text": row} for row in rows], indent=1).encode(),
    "a.csv": lambda rows: to_text(["id,text", *(f"1,{row}" for row in rows)]),
    "a.parquet": to_parquet,
    "one-group.parquet": lambda rows: to_parquet(rows, len(rows)),
    "a.arrow": to_arrow,
}
"""A function for each format, by the name of a file that has it."""


def make_turns(roles: str, role_key: str = "role", content_key: str = "content") -> list[dict[str, str]]:
    texts = ("Be brief.", "Add.\n\n1, 2", "3")
    return [{role_key: role, content_key: text} for role, text in zip(roles.split(), texts, strict=True)]


MESSAGES = make_turns("system user assistant")
LAYOUTS = [
    {"messages": MESSAGES},
    {"messages": MESSAGES[1:], "system": "Be brief."},
    {"messages": make_turns("system human gpt")},
    {"messages": make_turns("System User Assistant", content_key="text")},
    {"conversations": make_turns("system human gpt", "from", "value")},
    {"conversation": make_turns("system user model", "from")},
    {"system": "Be brief.", "instruction": "Add.", "input": "1, 2", "output": "3"},
    {"system": "Be brief.", "instruction": "Add.\n\n1, 2", "input": "", "output": "3", "history": []},
    {"system": "Be brief.", "instruction": "Add.", "context": "1, 2", "response": "3"},
    {"system_prompt": "Be brief.", "question": "Add.\n\n1, 2", "response": "3"},
    {"System": "Be brief.", "Question ": "Add.\n\n1, 2", "Answer": 3},
    {"prompt": MESSAGES[:2], "completion": MESSAGES[2:]},
    {"prompt": "Add.\n\n1, 2", "chosen": MESSAGES},
]
"""Rows that all stand for `MESSAGES`."""


def write_files(folder: Path, files: Mapping[str, bytes]) -> Path:
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
    return folder


def open_reader(locations: Path | Sequence[str], retrier: Retrier | None = None) -> PieceReader:
    """List a dataset and return its reader. Loopback servers are allowed."""
    listing = list_dataset(join_locations(locations)).listing
    return PieceReader(DatasetFiles(listing, retrier or Retrier(30), Permissions(private_addresses=True)))


def open_cache(locations: Path | Sequence[str], folder: Path, retrier: Retrier | None = None) -> PieceCache:
    return PieceCache(open_reader(locations, retrier), folder)


def read_numbers(cache: PieceCache) -> list[int]:
    """Return the numbers of all rows that are not held out, in ascending order."""
    return sorted(find_numbers(b"".join(bytes(cache.load(index)) for index in range(len(cache)))))

"""The texts on which models are compared. Each has the splits train, valid and test."""

from __future__ import annotations

import gzip
import hashlib
import json
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, Literal

Split = Literal["train", "valid", "test"]


@dataclass(frozen=True)
class Books:
    """Children's books from Project Gutenberg, as JSON lines with one chapter each, in random order."""

    folder: Path
    SHA256_PREFIXES: ClassVar = {"train": "31b1cf9e592d5099", "valid": "2a6ec0f03f355a83", "test": "417a411805027d8a"}

    def read(self, split: Split) -> list[bytes]:
        """Return the chapters of a split. Raise `ValueError` if its file is missing or holds other text."""
        stem = "train-1" if split == "train" else split
        names = f"{stem}.jsonl", f"{stem}.jsonl.gz"
        lines = _read_known_file(self.folder, names, self.SHA256_PREFIXES[split], "our selection of books")
        return [json.loads(line)["text"].encode() for line in lines.splitlines()]

    def read_adventures(self) -> list[bytes]:
        """Return further chapters to train on, in harder prose, for runs that need more than 13 M tokens."""
        names = "train-2.jsonl", "train-2.jsonl.gz"
        lines = _read_known_file(self.folder, names, "fffeef13c35fb1a6", "our selection of books")
        return [json.loads(line)["text"].encode() for line in lines.splitlines()]


@dataclass(frozen=True)
class Stories:
    """A sample of TinyStories (Eldan and Li 2023), as JSON lines with one story each, in random order."""

    folder: Path
    SHA256_PREFIXES: ClassVar = {"train": "7b8c4cbf0651815a", "valid": "353347a156161031", "test": "b1154b1ebc59b547"}

    def read(self, split: Split) -> list[bytes]:
        """Return the stories of a split. Raise `ValueError` if its file is missing or holds other text."""
        names = f"{split}.jsonl", f"{split}.jsonl.gz"
        lines = _read_known_file(self.folder, names, self.SHA256_PREFIXES[split], "our sample of TinyStories")
        return [json.loads(line)["text"].encode() for line in lines.splitlines()]


def _read_known_file(folder: Path, names: tuple[str, ...], sha256_prefix: str, source: str) -> bytes:
    """Read and unpack the first of `names` that exists, and check its hash."""
    advice = "docs/benchmarks/index.md describes the data"
    if not folder.is_dir():
        raise ValueError(f"there is no folder {folder.resolve()}. Pass the folder with the splits of {source}")
    path = next((folder / name for name in names if (folder / name).is_file()), None)
    if path is None:
        raise ValueError(f"{folder} has no {' or '.join(names)}. {advice}")
    text = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
    if not hashlib.sha256(text).hexdigest().startswith(sha256_prefix):
        raise ValueError(f"{path} is not from {source}, so its results would not be comparable. {advice}")
    return text

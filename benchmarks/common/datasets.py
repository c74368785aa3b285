"""The texts that benchmarks train on, and a fixed split of them for the benchmarks that train without a node."""

from __future__ import annotations

import gzip
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.data.listing import HELD_OUT_PERCENT, DataFile, Folder
from spikemesh.lm.data.local import list_standard_library

PROSE = Path("/usr/share/doc/anarchism/markdown")
"""11.7 MB of essays, from the Debian package `anarchism`."""
DICTIONARY = Path("/usr/share/dictd/gcide.dict.dz")
"""40 MB of dictionary entries, from the Debian package `dict-gcide`."""


@dataclass(frozen=True)
class InMemoryDataset:
    """The training and held-out documents of a benchmark.

    The split does not depend on how nodes read datasets, so that new losses stay comparable with the committed ones.
    """

    train: Sequence[bytes]
    held_out: Sequence[bytes]

    @classmethod
    def standard_library(cls) -> InMemoryDataset:
        """Load the source code of the running Python's standard library, in the order of the files' names."""
        listing = list_standard_library()
        assert isinstance(listing.origin, Folder)
        root = Path(listing.origin.path)

        def read(files: Iterable[DataFile]) -> list[bytes]:
            return [(root / name).read_bytes() for name in sorted(file.name for file in files)]

        return cls(read(listing.train), read(listing.validation))

    @classmethod
    def dictionary(cls) -> InMemoryDataset:
        """Load `DICTIONARY` as one document, whose end is held out."""
        if not DICTIONARY.exists():
            sys.exit(f"{DICTIONARY} is missing. Install it with: apt-get install dict-gcide")
        text = gzip.decompress(DICTIONARY.read_bytes())
        num_train_bytes = len(text) * (100 - HELD_OUT_PERCENT) // 100
        return cls([text[:num_train_bytes]], [text[num_train_bytes:]])

    @property
    def train_text(self) -> ConcatenatedText:
        return ConcatenatedText(self.train)

    @property
    def held_out_text(self) -> ConcatenatedText:
        return ConcatenatedText(self.held_out)

    def get_shard(self, index: int, num_shards: int) -> ConcatenatedText:
        """Return one of `num_shards` disjoint parts of the training text, which have about equal sizes.

        The parts consist of whole documents, unless there are too few of those.
        """
        if len(self.train) < num_shards:
            text = self.train_text
            return text[len(text) * index // num_shards : len(text) * (index + 1) // num_shards]
        # Each document, from the largest to the smallest, goes to the shard that is smallest so far.
        sizes = [0] * num_shards
        chosen = []
        for number, document in sorted(enumerate(self.train), key=lambda item: -len(item[1])):
            smallest = sizes.index(min(sizes))
            sizes[smallest] += len(document)
            if smallest == index:
                chosen.append(number)
        return ConcatenatedText([self.train[number] for number in sorted(chosen)])

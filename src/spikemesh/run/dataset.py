"""Knowing a text again: a volunteer names it once, and it grows, changes or goes while the node is away.

A document is the same one as long as it begins as it did: people add to theirs, and correct them.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import TYPE_CHECKING

import msgspec
from blake3 import blake3

if TYPE_CHECKING:
    from spikemesh.train import Corpus
    from spikemesh.train.data.documents import Source

MAX_KNOWN = 256
"""Documents that are looked at, spread over the text by name."""

BEGINNING_BYTES = 4096

NAMED_BEFORE = (
    "This node was told to train on it, and trains on nothing else: put it back, or say with --data what to train on."
)


class KnownText(msgspec.Struct, frozen=True):
    """A text as it was when a node last trained on it."""

    data: str
    """Where it lay, as in the settings."""
    num_bytes: int
    beginnings: Mapping[str, tuple[int, str]]
    """By document: how many of its first bytes were looked at, and their hash."""

    @classmethod
    def of(cls, data: str, corpus: Corpus) -> KnownText:
        """The text as it is now."""
        documents = _documents(corpus)
        chosen = islice(documents.items(), 0, None, -(-len(documents) // MAX_KNOWN))
        beginnings = {name: bytes(text[:BEGINNING_BYTES]) for name, text in chosen}
        return cls(data, num_bytes_of(corpus), {name: (len(text), _digest(text)) for name, text in beginnings.items()})

    def is_equal(self, other: KnownText | None) -> bool:
        """Wherever the two lie."""
        return other is not None and (self.num_bytes, self.beginnings) == (other.num_bytes, other.beginnings)

    def is_in(self, corpus: Corpus) -> bool:
        """Whether at least half of it is there: the rest may have been changed."""
        return 2 * len(self.lost(corpus)) <= len(self.beginnings)

    def lost(self, corpus: Corpus) -> list[str]:
        """Which documents are not there any more, or begin otherwise."""
        documents = _documents(corpus)
        return [
            name
            for name, (num_bytes, digest) in self.beginnings.items()
            if name not in documents or _digest(bytes(documents[name][:num_bytes])) != digest
        ]


def _documents(corpus: Corpus) -> dict[str, Source]:
    """By readable name. Of one that is cut, the part that it begins with."""
    return {readable(document.name): document.text for document in (*corpus.held_out, *corpus.train)}


def _digest(text: bytes) -> str:
    return blake3(text).hexdigest(length=16)


def num_bytes_of(corpus: Corpus) -> int:
    return sum(len(document.text) for document in (*corpus.train, *corpus.held_out))


def readable(name: str) -> str:
    """The name of a document, whose bytes may be no text."""
    return name.encode(errors="surrogateescape").decode(errors="replace")

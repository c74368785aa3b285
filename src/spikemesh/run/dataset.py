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

MAX_SAMPLED_DOCUMENTS = 256
"""Documents that are looked at, spread over the text by name."""

PREFIX_BYTES = 4096

RESTORE_DATASET_HINT = (
    "This node was told to train on it, and trains on nothing else: put it back, or say with --data what to train on."
)


class DatasetFingerprint(msgspec.Struct, frozen=True):
    """A text as it was when a node last trained on it."""

    data: str
    """Where it lay, as in the settings."""
    num_bytes: int
    prefix_hashes: Mapping[str, tuple[int, str]]
    """By document: how many of its first bytes were looked at, and their hash."""

    @classmethod
    def from_corpus(cls, data: str, corpus: Corpus) -> DatasetFingerprint:
        """The text as it is now."""
        documents = _index_documents(corpus)
        sampled = islice(documents.items(), 0, None, -(-len(documents) // MAX_SAMPLED_DOCUMENTS))
        prefixes = {name: bytes(text[:PREFIX_BYTES]) for name, text in sampled}
        return cls(
            data, count_bytes(corpus), {name: (len(text), _hash_prefix(text)) for name, text in prefixes.items()}
        )

    def has_same_content(self, other: DatasetFingerprint | None) -> bool:
        """Wherever the two lie."""
        return other is not None and (self.num_bytes, self.prefix_hashes) == (other.num_bytes, other.prefix_hashes)

    def matches(self, corpus: Corpus) -> bool:
        """Whether at least half of it is there: the rest may have been changed."""
        return 2 * len(self.find_changed(corpus)) <= len(self.prefix_hashes)

    def find_changed(self, corpus: Corpus) -> list[str]:
        """Which documents are not there any more, or begin otherwise."""
        documents = _index_documents(corpus)
        return [
            name
            for name, (num_bytes, digest) in self.prefix_hashes.items()
            if name not in documents or _hash_prefix(bytes(documents[name][:num_bytes])) != digest
        ]


def _index_documents(corpus: Corpus) -> dict[str, Source]:
    """By readable name. Of one that is cut, the part that it begins with."""
    return {sanitize_name(document.name): document.text for document in (*corpus.held_out, *corpus.train)}


def _hash_prefix(text: bytes) -> str:
    return blake3(text).hexdigest(length=16)


def count_bytes(corpus: Corpus) -> int:
    return sum(len(document.text) for document in (*corpus.train, *corpus.held_out))


def sanitize_name(name: str) -> str:
    """The name of a document, whose bytes may be no text."""
    return name.encode(errors="surrogateescape").decode(errors="replace")

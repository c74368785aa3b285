"""Recognize a node's dataset after a restart, even if the dataset was edited while the node was stopped.

A *fingerprint* stores hashes of the first bytes of some of the dataset's documents. People append to their files and
correct them, and the edited files should still count as the same dataset. A document therefore counts as unchanged as
long as its first bytes are unchanged.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import TYPE_CHECKING

import msgspec
from blake3 import blake3

if TYPE_CHECKING:
    from spikemesh.lm.data import Corpus
    from spikemesh.lm.data.documents import Source

MAX_SAMPLED_DOCUMENTS = 256
"""The maximum number of documents in a fingerprint. They are sampled evenly across the dataset."""

PREFIX_BYTES = 4096

RESTORE_DATASET_HINT = (
    "This node is set to train on that dataset and will not use another. Restore the dataset, or pass a new --data."
)


class DatasetFingerprint(msgspec.Struct, frozen=True):
    """A compact description of the dataset that a node last trained on."""

    data: str
    """The dataset's path, as in `NodeConfig.data`."""
    num_bytes: int
    prefix_hashes: Mapping[str, tuple[int, str]]
    """Maps the name of each sampled document to (number of leading bytes that were hashed, their hash)."""

    @classmethod
    def from_corpus(cls, data: str, corpus: Corpus) -> DatasetFingerprint:
        """Compute the fingerprint of `corpus`, which was loaded from the path `data`."""
        documents = _index_documents(corpus)
        sampled = islice(documents.items(), 0, None, -(-len(documents) // MAX_SAMPLED_DOCUMENTS))
        prefixes = {name: bytes(text[:PREFIX_BYTES]) for name, text in sampled}
        hashes = {name: (len(prefix), _hash_prefix(prefix)) for name, prefix in prefixes.items()}
        return cls(data, count_bytes(corpus), hashes)

    def has_same_content(self, other: DatasetFingerprint | None) -> bool:
        """Return whether both fingerprints are equal apart from their paths."""
        return other is not None and (self.num_bytes, self.prefix_hashes) == (other.num_bytes, other.prefix_hashes)

    def matches(self, corpus: Corpus) -> bool:
        """Return whether at least half of the sampled documents are unchanged in `corpus`."""
        return 2 * len(self.find_changed(corpus)) <= len(self.prefix_hashes)

    def find_changed(self, corpus: Corpus) -> list[str]:
        """Return the sampled documents that are missing from `corpus` or begin differently."""
        documents = _index_documents(corpus)
        return [
            name
            for name, (num_bytes, digest) in self.prefix_hashes.items()
            if name not in documents or _hash_prefix(bytes(documents[name][:num_bytes])) != digest
        ]


def _index_documents(corpus: Corpus) -> dict[str, Source]:
    """Map document names to their text. If part of a document is held out for validation, use only the rest."""
    return {sanitize_name(document.name): document.text for document in (*corpus.held_out, *corpus.train)}


def _hash_prefix(text: bytes) -> str:
    return blake3(text).hexdigest(length=16)


def count_bytes(corpus: Corpus) -> int:
    """Return the size of the whole dataset, including its held-out part."""
    return sum(len(document.text) for document in (*corpus.train, *corpus.held_out))


def sanitize_name(name: str) -> str:
    """Replace the bytes of a document's name that are not valid UTF-8."""
    return name.encode(errors="surrogateescape").decode(errors="replace")

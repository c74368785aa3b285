"""Describe a node's dataset, and recognize it after a restart even if it was edited meanwhile.

`worker.py` logs the descriptions at each start. It also saves a *fingerprint* of the dataset, so that a restarted node
does not silently train on other files that have appeared at the same path.

A fingerprint stores hashes of the first bytes of some documents (files, or rows of a table). People append to their
files and correct them, and the edited files should still count as the same dataset. A document therefore counts as
unchanged as long as its first bytes are unchanged.
"""

from __future__ import annotations

import math
from itertools import islice
from typing import TYPE_CHECKING

from blake3 import blake3

from spikemesh.notices import Code, Notice
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import DatasetFingerprint
from spikemesh.utils.units import format_bytes

if TYPE_CHECKING:
    from spikemesh.lm.data import Corpus, TokenizedText
    from spikemesh.lm.data.documents import Source

MAX_SAMPLED_DOCUMENTS = 256
"""The maximum number of documents in a fingerprint. They are sampled evenly across the dataset."""

PREFIX_BYTES = 4096

SMALL_DATASET_BYTES = 100_000
MAX_LISTED = 5
"""The most names, and the most reasons for skipping, that a message lists."""

MIN_BYTES_PER_TOKEN = 1.3
"""Warn below this. Text in the language of a tokenizer has more than 2 bytes per token, and another script has 1."""
MIN_JUDGED_MERGES = 200
"""A tokenizer with fewer merges has short tokens on any text, so these say nothing about a worker's text."""

STANDARD_LIBRARY = "python-stdlib"
"""The dataset's name in a run that was created without one, and so trains on Python's standard library."""


def make_fingerprint(data: str, corpus: Corpus) -> DatasetFingerprint:
    """Compute the fingerprint of `corpus`, which was loaded from the path `data`."""
    documents = _index_documents(corpus)
    stride = math.ceil(len(documents) / MAX_SAMPLED_DOCUMENTS)
    sampled = islice(documents.items(), 0, None, stride)
    prefixes = {name: bytes(text[:PREFIX_BYTES]) for name, text in sampled}
    hashes = {name: (len(prefix), _hash_prefix(prefix)) for name, prefix in prefixes.items()}
    return DatasetFingerprint(data, _count_bytes(corpus), hashes)


def is_same_dataset(fingerprint: DatasetFingerprint, corpus: Corpus) -> bool:
    """Return whether at least half of the sampled documents are unchanged in `corpus`."""
    return 2 * len(_find_changed(fingerprint, corpus)) <= len(fingerprint.prefix_hashes)


def describe_dataset(corpus: Corpus) -> Notice:
    """Return the event that gives the dataset's size, and examples of the files that were skipped."""
    reasons: dict[str, list[str]] = {}
    for name, reason in corpus.skipped.items():
        reasons.setdefault(reason, []).append(_sanitize_name(name))
    skipped = {reason: names[:MAX_LISTED] for reason, names in islice(reasons.items(), MAX_LISTED)}
    num_bytes = sum(len(document.text) for document in corpus.train)
    num_held_out_bytes = sum(len(document.text) for document in corpus.held_out)
    num_documents = len({document.name for document in (*corpus.train, *corpus.held_out)})

    total = format_bytes(num_bytes + num_held_out_bytes)
    lines = [f"data   {total}, of which {format_bytes(num_held_out_bytes)} held out; documents: {num_documents}"]
    if corpus.has_validation_split:
        lines.append("       The held-out text is the dataset's validation split.")
    if skipped:
        lines.append(f"       items skipped: {len(corpus.skipped)}, such as")
    lines += [f"       {', '.join(names)}: {reason}" for reason, names in skipped.items()]
    hint = ""
    if num_bytes < SMALL_DATASET_BYTES:
        lines.append("       This dataset is small, so the model will soon memorize it.")
        hint = "Pass more text (--data)."
    return Notice.info(
        Code.DATASET_LOADED,
        lines,
        hint=hint,
        num_bytes=num_bytes,
        num_held_out_bytes=num_held_out_bytes,
        num_documents=num_documents,
        num_skipped=len(corpus.skipped),
        skipped=skipped,
        has_validation_split=corpus.has_validation_split,
    )


def describe_shard(config: NodeConfig, num_bytes: int, corpus: Corpus, previous: DatasetFingerprint | None) -> Notice:
    """Return the event that describes this worker's shard, its `num_bytes` of the training text.

    `previous` is the fingerprint from the last start, if any. The event says what has changed since then.
    """
    num_dataset_bytes = _count_bytes(corpus)
    num_new_bytes = 0 if previous is None else max(0, num_dataset_bytes - previous.num_bytes)
    changed_documents = [] if previous is None else _find_changed(previous, corpus)[:MAX_LISTED]

    size = f"{format_bytes(num_bytes)} of {format_bytes(num_dataset_bytes)}"
    source = config.data or "Python's standard library"
    text = f"training on {size} from {source}, shard {config.data_shard}"
    if num_new_bytes:
        text += f"; {format_bytes(num_new_bytes)} added since the last start"
    if changed_documents:
        text += f"; removed or rewritten since the last start: {', '.join(changed_documents)}"
    return Notice.info(
        Code.TRAINING_STARTED,
        text,
        data=config.data,
        data_shard=config.data_shard,
        num_bytes=num_bytes,
        num_dataset_bytes=num_dataset_bytes,
        num_new_bytes=num_new_bytes,
        changed_documents=changed_documents,
    )


def describe_tokens(text: TokenizedText) -> Notice:
    """Return the event that gives the bytes per token of a worker's text. It warns if the tokenizer does not fit."""
    bytes_per_token = text.bytes_per_token
    summary = f"this text has {bytes_per_token:.2f} bytes per token"
    if bytes_per_token >= MIN_BYTES_PER_TOKEN or len(text.tokenizer.merges) < MIN_JUDGED_MERGES:
        return Notice.info(Code.TOKENS_MEASURED, summary, bytes_per_token=bytes_per_token)
    return Notice.warning(
        Code.TOKENIZER_UNSUITED,
        f"{summary}, because the run's tokenizer was learned on a different kind of text. Each step will read little",
        hint="Train on text like the run's (--data), or create a run with `spikemesh init`, without --from.",
        bytes_per_token=bytes_per_token,
    )


def _find_changed(fingerprint: DatasetFingerprint, corpus: Corpus) -> list[str]:
    """Return the sampled documents that are missing from `corpus` or begin differently."""
    documents = _index_documents(corpus)
    return [
        name
        for name, (num_bytes, digest) in fingerprint.prefix_hashes.items()
        if name not in documents or _hash_prefix(bytes(documents[name][:num_bytes])) != digest
    ]


def _index_documents(corpus: Corpus) -> dict[str, Source]:
    """Map document names to their text. If part of a document is held out for validation, use only the rest."""
    return {_sanitize_name(document.name): document.text for document in (*corpus.held_out, *corpus.train)}


def _hash_prefix(text: bytes) -> str:
    return blake3(text).hexdigest(length=16)


def _count_bytes(corpus: Corpus) -> int:
    """Return the size of the whole dataset, including its held-out part."""
    return sum(len(document.text) for document in (*corpus.train, *corpus.held_out))


def _sanitize_name(name: str) -> str:
    """Replace the bytes of a document's name that are not valid UTF-8."""
    return name.encode(errors="surrogateescape").decode(errors="replace")

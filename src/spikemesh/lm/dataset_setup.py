"""Turn a sample of the founder's dataset into the dataset of a new run, and tell users what is wrong with theirs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np
from blake3 import blake3

from spikemesh.lm.data import Corpus, TokenizedText, take_spaced_pieces
from spikemesh.lm.data.documents import find_spaced_slices
from spikemesh.lm.data.files import DatasetFiles, Permissions
from spikemesh.lm.data.listing import Excluded, Folder, Hub, Listing
from spikemesh.lm.data.reader import compute_key
from spikemesh.lm.dataset import (
    STANDARD_LIBRARY,
    RunDataset,
    decode_run_dataset,
    encode_run_dataset,
    encode_validation_set,
    list_guest_options,
)
from spikemesh.lm.tokenizer import BYTE_VOCAB_SIZE
from spikemesh.notices import Code, Notice
from spikemesh.run.config.node_config import NodeConfig, encode_path
from spikemesh.run.folder import VALIDATION
from spikemesh.utils.files.json_output import sanitize_name
from spikemesh.utils.http import BlockedBySettings, Forbidden, PrivateAddress
from spikemesh.utils.retry import Retrier
from spikemesh.utils.units import format_bytes, format_count

PASSAGE_BYTES = 1024
MIN_PASSAGES = 16
MAX_PASSAGES = 64
MAX_VALIDATION_COST = 1 << 32
"""A sealer scores on its CPU, so the number of passages times the model's trainable parameters has this limit."""

SMALL_DATASET_BYTES = 100_000
MAX_LISTED = 5
"""The most names, and the most reasons for skipping, that a message lists."""

MIN_BYTES_PER_TOKEN = 1.3
"""Warn below this. Text in the language of a tokenizer has more than 2 bytes per token, and another script has 1."""
MIN_JUDGED_MERGES = 200
"""A tokenizer with fewer merges has short tokens on any text, so these say nothing about a worker's text."""


class NewDataset(NamedTuple):
    """The value of `Genesis.dataset`, and the files that go with it into the founder's folder, by name."""

    description: bytes = b""
    files: Mapping[str, bytes] = {}


def make_run_dataset(corpus: Corpus, *, num_parameters: int = 1, is_standard_library: bool = False) -> NewDataset:
    """Choose the validation set among the held-out text of `corpus`, and describe the dataset for a new run."""
    num_passages = max(MIN_PASSAGES, min(MAX_PASSAGES, MAX_VALIDATION_COST // num_parameters))
    held_out = corpus.held_out_text
    passages = take_spaced_pieces(held_out, num_pieces=num_passages, piece_bytes=PASSAGE_BYTES)
    ends = np.cumsum([len(document) for document in held_out.documents])
    excluded = dict[int, Excluded]()
    for part in find_spaced_slices(len(held_out), num_passages, PASSAGE_BYTES):
        first, last = np.searchsorted(ends, [part.start, part.stop - 1], side="right").tolist()
        for index, document in enumerate(corpus.held_out[first : last + 1], first):
            excluded[index] = Excluded(compute_key(document.text), document.held_out_start, len(document.text))

    file = encode_validation_set(passages)
    validation_hash = blake3(file).digest() if passages else b""
    if isinstance(corpus.listing.origin, Folder) and not is_standard_library:
        private = RunDataset(validation_hash=validation_hash, excluded=tuple(excluded.values()), reader_version=2)
        return NewDataset(encode_run_dataset(private), {VALIDATION: file})
    public = RunDataset(
        source=STANDARD_LIBRARY if is_standard_library else corpus.listing,
        num_text_bytes=corpus.num_dataset_bytes,
        validation=tuple(passages),
        validation_hash=validation_hash,
        excluded=tuple(excluded.values()),
        reader_version=2,
    )
    return NewDataset(encode_run_dataset(public))


def keep_restricted_text_private(dataset: NewDataset, config: NodeConfig) -> NewDataset:
    """Move the validation text from the genesis to the founder's folder, unless anybody can read the dataset.

    Any ticket holder can read the genesis, even without a Hub login or access to the founder's network.

    Args:
        config: The options of the founder's node.
    """
    described = decode_run_dataset(dataset.description)
    if not described.validation or not list_guest_options(described, config):
        return dataset
    description = encode_run_dataset(msgspec.structs.replace(described, validation=()))
    return NewDataset(description, {**dataset.files, VALIDATION: encode_validation_set([*described.validation])})


def choose_founder_options(location: str | Path, listing: Listing) -> dict[str, object]:
    """Return the options with which a new run's first node reads the dataset at `location`, which the run was made of.

    For a public dataset, these are the permissions that every worker needs. Finding them takes a few requests.
    """
    if isinstance(listing.origin, Folder):
        if Path(location).absolute().is_relative_to("/dev"):  # A file such as /dev/stdin cannot be read again.
            return {}
        return {"data": encode_path(Path(location)), "column": listing.column}
    permissions = Permissions()
    options = dict[str, object]()
    while True:
        try:
            # If an outage hid that the Hub wants a login, the run would quote the dataset to everybody.
            files = DatasetFiles(listing, Retrier.for_waiting_user(), permissions)
            files.check_allowed(needs_answer=isinstance(listing.origin, Hub))
        except PrivateAddress:
            permissions = Permissions(private_addresses=True, hub_repo=permissions.hub_repo)
            options["allow-private-addresses"] = True
        except BlockedBySettings:  # This concerns only this machine, and is no reason for any permission.
            return options
        except Forbidden:
            if permissions.hub_repo:
                raise
            hub_repo = Permissions.for_own(listing).hub_repo
            permissions = Permissions(private_addresses=permissions.private_addresses, hub_repo=hub_repo)
            options["hub-token-for"] = hub_repo
        else:
            return options


def find_dataset_warnings(listing: Listing, options: Mapping[str, object]) -> Iterator[Notice]:
    """Yield what will trouble the workers of a new run. `options` is the result of `choose_founder_options`."""
    if isinstance(listing.origin, Folder):
        return
    if "allow-private-addresses" in options:
        text = "the dataset is at a private address or does not use HTTPS, so workers will refuse it"
        hint = "Tell them to allow it (--allow-private-addresses), or choose a public dataset."
        yield Notice.warning(Code.DATASET_NEEDS_PERMISSION, text, hint=hint)
    if "hub-token-for" in options:
        text = "the dataset needs a login, so each worker needs access to it"
        hint = f"Tell the workers to allow the use of their tokens (--set hub-token-for={options['hub-token-for']})."
        yield Notice.warning(Code.DATASET_NEEDS_PERMISSION, text, hint=hint)


def describe_corpus(corpus: Corpus) -> Notice:
    """Return the event that gives a dataset's size, and examples of the files that were skipped."""
    reasons: dict[str, list[str]] = {}
    for name, reason in corpus.skipped.items():
        reasons.setdefault(reason, []).append(sanitize_name(name))
    skipped = {reason: names[:MAX_LISTED] for reason, names in islice(reasons.items(), MAX_LISTED)}
    listing = corpus.listing
    files = f"{format_count(len(listing.train), 'file')} of {format_bytes(listing.num_bytes)}"
    lines = [f"data   about {format_bytes(corpus.num_dataset_bytes)} of text in {files}"]
    if listing.validation:
        lines.append("       The held-out text is the dataset's validation split.")
    if corpus.unused:
        lines.append(f"       These columns or fields are not read (--column): {', '.join(map(repr, corpus.unused))}")
    if skipped:
        lines.append(f"       skipped all or part of {format_count(len(corpus.skipped), 'file')}, such as")
    lines += [f"       {', '.join(names)}: {reason}" for reason, names in skipped.items()]
    hint = ""
    if corpus.num_dataset_bytes < SMALL_DATASET_BYTES:
        lines.append("       This dataset is small, so the model will soon memorize it.")
        hint = "Pass more text (--data)."
    return Notice.info(
        Code.DATASET_LOADED,
        lines,
        hint=hint,
        num_bytes=corpus.num_dataset_bytes,
        num_files=len(listing.train),
        num_skipped=len(corpus.skipped),
        skipped=skipped,
        unused_fields=list(corpus.unused),
        has_validation_split=bool(listing.validation),
    )


def describe_tokens(text: TokenizedText) -> Notice:
    """Return the event that gives the bytes per token of a worker's text. It warns if the tokenizer does not fit."""
    bytes_per_token = text.bytes_per_token
    summary = f"this text has {bytes_per_token:.2f} bytes per token"
    if bytes_per_token >= MIN_BYTES_PER_TOKEN or len(text.tokenizer) < BYTE_VOCAB_SIZE + MIN_JUDGED_MERGES:
        return Notice.info(Code.TOKENS_MEASURED, summary, bytes_per_token=bytes_per_token)
    return Notice.warning(
        Code.TOKENIZER_UNSUITED,
        f"{summary}, because the run's tokenizer was learned on a different kind of text. Each step will read little",
        hint="Train on text like the run's (--data), or create a run with `spikemesh init`, without --from.",
        bytes_per_token=bytes_per_token,
    )

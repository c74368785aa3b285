"""Choose the dataset that a worker trains on, open it in the node's folder, and report on reading it.

A worker trains on its own dataset (`--data`) if it has one, and otherwise on the run's. The run's is trusted less: it
may be at a private address, or use the user's token for the Hub, only if the node's options allow that.

A node saves a *fingerprint* of its own local dataset, so that it does not silently train on other files that have
appeared at the same path after a restart. People append to their files and correct them, so a file counts as unchanged
as long as its first bytes are unchanged.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import msgspec
from blake3 import blake3

from spikemesh.diloco.rounds.worker import ReaderStatus
from spikemesh.errors import DataError, SpikemeshError, StoreError, join_sentences
from spikemesh.lm.data import Corpus, take_spaced_pieces
from spikemesh.lm.data.estimate import DatasetEstimate, bound_text_bytes, estimate_dataset
from spikemesh.lm.data.files import DatasetFiles, Permissions
from spikemesh.lm.data.formats import check_packages
from spikemesh.lm.data.listing import Folder, Listing
from spikemesh.lm.data.local import list_standard_library
from spikemesh.lm.data.pieces import PieceCache
from spikemesh.lm.data.reader import PieceReader
from spikemesh.lm.data.stream import Position
from spikemesh.lm.dataset import DATASET_ERRORS, has_legacy_reader, read_run_dataset, read_validation_set
from spikemesh.lm.dataset_setup import describe_corpus
from spikemesh.lm.tokenizer.protocol import ChatTemplate
from spikemesh.notices import Code, Notice
from spikemesh.run.backups import read_with_backup, write_with_backup
from spikemesh.run.config.node_config import NodeConfig, decode_dataset
from spikemesh.run.folder import DATA_CACHE, DATASET, POSITION, RunFolder
from spikemesh.run.monitor.statistics import DatasetStatistics
from spikemesh.swarm.crdt import UNCHANGED, Genesis, Settings
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.json_output import sanitize_name
from spikemesh.utils.progress import SILENT, Progress
from spikemesh.utils.retry import Retrier
from spikemesh.utils.units import format_bytes, format_count

MIN_TEXT_BYTES = 1000
"""The size of the smallest usable dataset, enough for a few training sequences."""

HELD_OUT_PASSAGES = 64
HELD_OUT_PASSAGE_BYTES = 8192

MAX_FINGERPRINT_FILES = 256
PREFIX_BYTES = 4096

MAX_TRAFFIC_RATIO = 2
MIN_REPORTED_TRAFFIC_BYTES = 100_000_000
"""Warn if the download is this many times its estimate. The last segment of a compressed file costs nearly that."""

MAX_CHECK_ATTEMPTS = 3
MAX_CHECK_S = 10.0
"""The attempts to find out whether a node may read the run's dataset. It continues even if they all fail."""

MIN_REPORTED_WAIT_S = 30.0
"""Loading the first pieces takes some seconds, which is not worth a warning."""

KEEPS_DATASET = "This node is set to train on that dataset and will not use another."
DATASET_HINT = "Restore the dataset, or pass a new one (--data)."


class Prefix(NamedTuple):
    """The number of a file's first bytes that were hashed, and their hash."""

    num_bytes: int
    digest: str


class SavedDataset(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `dataset.json`, which describes a node's own dataset.

    Attributes:
        data: The value of `NodeConfig.data`. If it is empty, `held_out` is from the run's dataset.
        prefixes: The fingerprint of a local dataset, by the name of the file.
        listing: The files of a remote dataset. With this and the next two, a node can start during an outage.
    """

    data: str
    prefixes: dict[str, Prefix] = {}
    listing: Listing | None = None
    num_bytes: int = 1
    held_out: tuple[bytes, ...] = ()


@dataclass(frozen=True, kw_only=True)
class WorkerDataset:
    """The dataset that a worker trains on.

    Attributes:
        num_bytes: The estimated size of its text.
        held_out: Passages on which the worker measures losses. There may be none.
        saved: What to save in the node's folder, if the dataset is the worker's own.
        summary: What was found in the worker's own dataset, if it has just been sampled.
        has_conversations: Whether that sample depends on the chat template.
        replacement: The value of `Settings.dataset` that has named it, if any.
    """

    name: str
    listing: Listing
    permissions: Permissions
    num_bytes: int
    held_out: tuple[bytes, ...]
    saved: SavedDataset | None = None
    summary: Notice | None = None
    has_conversations: bool = False
    replacement: bytes | None = None

    @property
    def is_remote(self) -> bool:
        return not isinstance(self.listing.origin, Folder)

    @cached_property
    def estimate(self) -> DatasetEstimate:
        return estimate_dataset(self.listing, bound_text_bytes(self.listing, self.num_bytes))

    def open_files(self, retrier: Retrier) -> DatasetFiles:
        return DatasetFiles(self.listing, retrier, self.permissions)

    def check_allowed(self) -> None:
        """Raise `DataError` if the dataset needs a permission that the node's options do not give."""
        if self.is_remote:
            self.open_files(Retrier(MAX_CHECK_ATTEMPTS, max_duration_s=MAX_CHECK_S)).check_allowed()

    def describe(self, bytes_per_token: float) -> Notice:
        """Return the event that says what the worker trains on, and what it will download."""
        lines = [f"training on {self.name}, which has about {format_bytes(self.num_bytes)} of text"]
        download_bytes = 0
        if self.is_remote:
            estimate = self.estimate
            download_bytes = round(1e6 * bytes_per_token * estimate.download_per_text_byte)
            files = f"{format_count(len(self.listing.train), 'file')} ({format_bytes(self.listing.num_bytes)})"
            cache = format_bytes(estimate.cache_bytes)
            lines.append(f"of its {files}, this node downloads only the parts that it trains on")
            start = format_bytes(estimate.start_bytes)
            lines.append(f"that is about {start} to start, and {format_bytes(download_bytes)} per million tokens")
            lines.append(f"it keeps up to about {cache} of text")
        return Notice.info(
            Code.TRAINING_STARTED,
            lines,
            data=self.name,
            num_bytes=self.num_bytes,
            download_bytes_per_million_tokens=download_bytes,
        )


def get_run_dataset(genesis: Genesis, config: NodeConfig, settings: Settings = UNCHANGED) -> WorkerDataset:
    """Return the dataset that a run names, without reading it. Raise `DataError` if each worker must bring its own."""
    dataset = read_run_dataset(genesis, settings)
    if dataset.source is None:
        raise DataError(
            f"the run {genesis.name!r} does not include a dataset, so each worker brings its own.",
            hint="Ask the run's admin which text suits it, and pass that (--data), or only store and forward "
            "the updates of others (--no-train).",
        )
    listing = dataset.source if isinstance(dataset.source, Listing) else list_standard_library()
    check_packages(file.path for file in listing.train)
    hub_repo = dataset.hub_repo if dataset.hub_repo == config.own_hub_dataset else config.hub_token_for
    return WorkerDataset(
        name=dataset.name,
        listing=listing,
        permissions=Permissions(private_addresses=config.allow_private_addresses, hub_repo=hub_repo),
        num_bytes=dataset.num_text_bytes,
        held_out=dataset.validation,
        replacement=settings.dataset,
    )


def load_own_dataset(
    folder: RunFolder,
    config: NodeConfig,
    *,
    is_explicit: bool,
    chat_template: ChatTemplate | None = None,
    legacy: bool = False,
    progress: Progress = SILENT,
) -> WorkerDataset:
    """List and sample the dataset that the node's options name. This writes nothing.

    Args:
        is_explicit: Whether the user has passed the dataset at this start. Otherwise it comes from the saved options,
            and must still be the one that the node last trained on.
        legacy: `RunDataset.is_legacy`, for a folder that does not have its run yet.

    Raises:
        DataError: If the dataset is unusable or too small, or is a different one than before. A dataset
            that the user has just passed must also be all UTF-8, unless the options accept it.
    """
    location = decode_dataset(config.data)
    saved = None if is_explicit else _read_saved_dataset(folder)
    if saved is not None and saved.data != config.data:
        saved = None
    if saved is not None and saved.listing is not None and saved.listing.column == config.column:
        return _make_own_dataset(saved.listing, saved.num_bytes, saved.held_out, saved)

    with contextlib.suppress(SpikemeshError):  # Starting the node reports a damaged genesis, or repairs it.
        legacy = legacy or (folder.has_genesis and has_legacy_reader(folder.read_genesis()))
    try:
        corpus = Corpus.load(
            location, column=config.column, chat_template=chat_template, legacy=legacy, progress=progress
        )
    except DataError as error:
        if is_explicit:
            raise
        problem = join_sentences(error.problem, KEEPS_DATASET)
        raise DataError(problem, hint=join_sentences(error.hint, DATASET_HINT)) from error
    if corpus.misencoded and is_explicit and not config.accept_data:
        raise DataError(
            f"some text would be skipped, such as in {corpus.misencoded}.",
            hint="To train only on the rest, accept that (--set accept-data=true).",
        )
    check_enough_text(corpus)
    listing = corpus.listing
    num_bytes = corpus.num_dataset_bytes
    held_out = _take_held_out(corpus)
    if isinstance(listing.origin, Folder):
        paths = {sanitize_name(file.name): Path(listing.origin.path, file.name) for file in listing.train}
        # A file may have been trained on before, and count as test or validation data now.
        others = [*(file.name for file in listing.validation), *corpus.skipped]
        all_paths = paths | {sanitize_name(name): Path(listing.origin.path, name) for name in others}
        if saved is not None and not _matches_fingerprint(all_paths, saved.prefixes):
            raise DataError(f"{location} now holds a different dataset than before. {KEEPS_DATASET}", hint=DATASET_HINT)
        sampled = list(paths)[:: math.ceil(len(paths) / MAX_FINGERPRINT_FILES)]
        saved = SavedDataset(data=config.data, prefixes={name: _hash_prefix(paths[name]) for name in sampled})
    else:
        saved = SavedDataset(data=config.data, listing=listing, num_bytes=num_bytes, held_out=held_out)
    return _make_own_dataset(listing, num_bytes, held_out, saved, corpus)


def _take_held_out(corpus: Corpus) -> tuple[bytes, ...]:
    text = corpus.held_out_text
    return tuple(take_spaced_pieces(text, num_pieces=HELD_OUT_PASSAGES, piece_bytes=HELD_OUT_PASSAGE_BYTES))


def check_enough_text(corpus: Corpus) -> None:
    """Raise `DataError` if a dataset is too small to train on."""
    if len(corpus.train_text) < MIN_TEXT_BYTES:
        raise DataError(
            f"expected at least {MIN_TEXT_BYTES} bytes of text to train on, got {len(corpus.train_text)}.",
            hint="Pass more (--data).",
        )


def _make_own_dataset(
    listing: Listing, num_bytes: int, held_out: tuple[bytes, ...], saved: SavedDataset, corpus: Corpus | None = None
) -> WorkerDataset:
    return WorkerDataset(
        name=saved.data,
        listing=listing,
        permissions=Permissions.for_own(listing),
        num_bytes=num_bytes,
        held_out=held_out,
        saved=saved,
        summary=None if corpus is None else describe_corpus(corpus),
        has_conversations=corpus is not None and corpus.has_conversations,
    )


def _read_saved_dataset(folder: RunFolder) -> SavedDataset | None:
    with contextlib.suppress(StoreError, msgspec.DecodeError, UnicodeDecodeError):
        return msgspec.json.decode(read_with_backup(folder.path / DATASET) or b"", type=SavedDataset)
    return None


def _matches_fingerprint(paths: dict[str, Path], prefixes: dict[str, Prefix]) -> bool:
    """Return whether at least half of the files in a fingerprint still begin as they did."""
    present = [name for name in prefixes if name in paths]
    num_unchanged = sum(_hash_prefix(paths[name], prefixes[name].num_bytes) == prefixes[name] for name in present)
    return 2 * num_unchanged >= len(prefixes)


def _hash_prefix(path: Path, max_bytes: int = PREFIX_BYTES) -> Prefix:
    prefix = b""
    with contextlib.suppress(OSError):  # The reader reports a file that is unreadable.
        if path.is_file():
            with path.open("rb") as file:
                prefix = file.read(max_bytes)
    return Prefix(len(prefix), blake3(prefix).hexdigest(length=16))


class OpenDataset:
    """A worker's dataset, with its cache and its position in the node's folder.

    Attributes:
        pieces: The text, without the run's validation set. Loading a piece waits out any outage, until `close`.
    """

    def __init__(
        self, dataset: WorkerDataset, genesis: Genesis, folder: RunFolder, chat_template: ChatTemplate | None = None
    ) -> None:
        if dataset.saved is not None:
            write_with_backup(folder.path / DATASET, msgspec.json.encode(dataset.saved))
        self.dataset = dataset
        self._position_path = folder.path / POSITION
        self._chat_template = chat_template
        self._genesis = genesis
        self._folder = folder
        self._files = dataset.open_files(Retrier())
        cache = folder.path / DATA_CACHE
        run = read_run_dataset(genesis)
        reader = PieceReader(
            self._files, excluded=run.excluded, scratch_folder=cache, chat_template=chat_template, legacy=run.is_legacy
        )
        self.pieces = PieceCache(reader, cache)

    def load_held_out(self) -> Sequence[bytes]:
        """Return the passages on which the worker measures losses.

        A run does not quote a dataset that needs a permission. A worker without the founder's validation set then
        samples that dataset once, and waits out any outage.
        """
        dataset = self.dataset
        if dataset.held_out or dataset.saved is not None or not read_run_dataset(self._genesis).validation_hash:
            return dataset.held_out
        if passages := read_validation_set(self._genesis, self._folder):
            return passages
        saved = _read_saved_dataset(self._folder)
        if saved is not None and not saved.data:
            return saved.held_out
        try:
            dataset.check_allowed()
            files = dataset.open_files(self._files.retrier)
            is_legacy = read_run_dataset(self._genesis).is_legacy
            corpus = Corpus.sample(files, chat_template=self._chat_template, legacy=is_legacy)
        except DATASET_ERRORS:  # Training then pauses for the same cause, and names it.
            return ()
        saved = SavedDataset(data="", held_out=_take_held_out(corpus))
        write_with_backup(self._folder.path / DATASET, msgspec.json.encode(saved))
        return saved.held_out

    def read_position(self) -> Position | None:
        """Return the saved position, or None if it is missing or damaged."""
        with contextlib.suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
            return msgspec.json.decode(self._position_path.read_bytes(), type=Position)
        return None

    def save_position(self, position: Position) -> None:
        write_file_atomic(self._position_path, msgspec.json.encode(position))

    def close(self) -> None:
        """End a download that is being retried."""
        self._files.retrier.stop()

    def get_status(self, wait_s: float) -> ReaderStatus:
        """Return the reader's state, given for how long the trainer has been waiting for it. Any thread may call it."""
        outage = self._files.retrier.outage
        notices = [*self._describe_skipped(), *self._describe_high_traffic()]
        if outage is not None:
            text = f"cannot read {self.dataset.name}: {outage.problem}"
            hint = join_sentences(outage.hint, "The node keeps trying, and trains on what it has.")
            notices.append(Notice.warning(Code.DATASET_UNREACHABLE, text, hint=hint, reason=outage.problem))
        wait_reason = None
        if wait_s >= MIN_REPORTED_WAIT_S or (wait_s and outage is not None):
            text = "training is paused until more of the dataset has been read"
            if outage is not None:
                text += f" ({outage.problem})"
            wait_reason = Notice.warning(Code.PAUSED_FOR_DATA, text)
        num_downloaded_bytes = self._files.num_read_bytes if self.dataset.is_remote else 0
        statistics = DatasetStatistics(name=self.dataset.name, num_bytes=self.dataset.num_bytes)
        return ReaderStatus(wait_reason, tuple(notices), num_downloaded_bytes, statistics)

    def _describe_high_traffic(self) -> Iterator[Notice]:
        """Compare the download with the estimate that the user has seen, which rests on the admin's word."""
        num_bytes = self._files.num_read_bytes
        if not self.dataset.is_remote or num_bytes < MIN_REPORTED_TRAFFIC_BYTES:
            return
        # This counts the text of whole pieces, so it does not matter how much of each the worker has read.
        estimate = self.dataset.estimate
        expected_bytes = round(estimate.estimate_download_bytes(self.pieces.num_decoded_bytes, with_start=True))
        if num_bytes > MAX_TRAFFIC_RATIO * expected_bytes:
            yield Notice.warning(
                Code.DATASET_TRAFFIC_HIGH,
                f"the dataset needs far more traffic than was announced: this node has downloaded "
                f"{format_bytes(num_bytes)} of it, instead of about {format_bytes(expected_bytes)}",
                hint="If your traffic is limited, run `spikemesh stop FOLDER`, and tell the run's admin.",
                num_bytes=num_bytes,
                expected_bytes=expected_bytes,
            )

    def _describe_skipped(self) -> Iterator[Notice]:
        skipped = self.pieces.reader.skipped
        if skipped.example is None:
            return
        name, error = skipped.example
        example = f"{sanitize_name(name)}: {error.problem}"
        make_notice = Notice.info
        # The sample at the start can miss such text. Only its owner can convert it.
        if skipped.misencoded and self.dataset.saved is not None:
            example = sanitize_name(skipped.misencoded)
            make_notice = Notice.warning
        num_files = len(skipped.files)
        counts = f"{format_count(skipped.num_rows, 'row')} and {format_count(num_files, 'file')}"
        text = f"skipped {counts} of the dataset, such as in {example}"
        yield make_notice(Code.DATA_SKIPPED, text, num_rows=skipped.num_rows, num_files=num_files)

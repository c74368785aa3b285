"""Estimate what streaming a dataset costs a worker, from its listing and the size of its text.

`init`, `plan`, `join` and a public run's page all use this one estimate.
"""

from __future__ import annotations

import math
from pathlib import PurePosixPath

import msgspec

from spikemesh.lm.data.formats import MAX_SEGMENT_BYTES
from spikemesh.lm.data.listing import HASH_PIN, HELD_OUT_PERCENT, PIECE_BYTES, DataFile, Folder, Listing, Web
from spikemesh.lm.data.pieces import MAX_CACHE_BYTES, MAX_KEPT_BYTES
from spikemesh.lm.data.reader import MAX_PIECE_BYTES
from spikemesh.lm.data.stream import MAX_OPEN_PIECES, MIN_OPEN_PIECES, MIX_BYTES

TYPICAL_COMPRESSION = {".parquet": 1.7, ".gz": 2.7, ".zst": 2.7, ".zstd": 2.7}
"""The usual bytes of text per byte of a file, by its extension. It is 1 for any other file."""

MIN_COMPRESSION = 0.001
MAX_COMPRESSION_OVER_TYPICAL = 3
"""A run's admin states the size of the text. Without these bounds, a false size could make any traffic look free."""

READ_FROM_START = ".gz", ".zst", ".zstd", ".arrow", ".csv", ".tsv"
"""A segment of such a file can be reached only by downloading everything before it."""

FOOTER_FRACTION = 0.0015
"""The share of a Parquet file's footer, if its row groups are as small as FineWeb-Edu's. Each piece downloads it."""


class DatasetEstimate(msgspec.Struct, frozen=True, kw_only=True):
    """The sizes of a dataset's training files.

    Attributes:
        file_bytes: The size of the files.
        compression: The bytes of text per byte of the files.
        train_bytes: The size of the text that is not held out.
        epoch_download_bytes: What a worker downloads to read all of that text once. It is 0 for local files.
        start_bytes: What a worker downloads ahead of its training: its open pieces, and the next one.
        cache_bytes: The most that a worker's cache holds.
    """

    file_bytes: int
    compression: float
    train_bytes: int
    epoch_download_bytes: int
    start_bytes: int
    cache_bytes: int

    @property
    def download_per_text_byte(self) -> float:
        return self.epoch_download_bytes / self.train_bytes

    def estimate_download_bytes(self, read_bytes: float, *, with_start: bool = False) -> float:
        """Estimate what one worker downloads while it trains on `read_bytes` of text."""
        download_bytes = read_bytes * self.download_per_text_byte
        if with_start:
            download_bytes += self.start_bytes
        if self.file_bytes * max(1, self.compression) <= MAX_KEPT_BYTES:  # Later epochs come from the cache.
            return min(download_bytes, self.epoch_download_bytes)
        return download_bytes

    def estimate_repeated_fraction(self, read_bytes: float, num_workers: int) -> float:
        """Return the expected fraction of the swarm's `read_bytes` that some worker has read before.

        Each worker reads an equal part, in an independent order and without replacement. If that part is the fraction
        x of the dataset, all workers miss a given byte with the probability (1 - x) ** num_workers.
        """
        worker_fraction = min(1.0, read_bytes / num_workers / self.train_bytes)
        distinct_bytes = self.train_bytes * (1 - (1 - worker_fraction) ** num_workers)
        return max(0.0, 1 - distinct_bytes / read_bytes)


def estimate_dataset(listing: Listing, num_text_bytes: float) -> DatasetEstimate:
    """Estimate the costs of a dataset whose text this node has measured. Otherwise, call `bound_text_bytes` first."""
    file_bytes = listing.num_bytes
    compression = num_text_bytes / file_bytes
    download_bytes = 0.0
    num_pieces = 0.0  # Only those that have text.
    largest_piece_bytes = 0.0
    for file in listing.train:
        num_segments = math.ceil(file.num_bytes / MAX_SEGMENT_BYTES)
        num_downloads = 1.0
        piece_bytes = float(PIECE_BYTES)
        if HASH_PIN.fullmatch(file.pin):  # Checking the hash takes the whole file, for each of its segments.
            num_downloads = num_segments
            piece_bytes = max(piece_bytes, file.num_bytes / num_segments)
        elif file.path.lower().endswith(READ_FROM_START):
            num_downloads = (num_segments + 1) / 2
            piece_bytes = max(piece_bytes, file.num_bytes / num_segments)
        elif file.path.lower().endswith(".parquet"):
            num_downloads += FOOTER_FRACTION * max(0, file.num_bytes / PIECE_BYTES - 1)
        download_bytes += num_downloads * file.num_bytes
        num_pieces += file.num_bytes / piece_bytes
        largest_piece_bytes = max(largest_piece_bytes, piece_bytes)
    if isinstance(listing.origin, Folder):
        download_bytes = 0

    # The cache holds the open pieces and the next one. It also keeps the other pieces of a small dataset. An admin who
    # understates the text must not make it look smaller than is typical.
    cache_compression = max(compression, _estimate_typical_text_bytes(listing) / file_bytes)
    piece_cache_bytes = min(cache_compression * largest_piece_bytes, MAX_PIECE_BYTES)
    full_cache_bytes = cache_compression * file_bytes
    cache_bytes = (MAX_OPEN_PIECES + 1) * piece_cache_bytes
    if file_bytes <= MAX_KEPT_BYTES:
        cache_bytes += MAX_KEPT_BYTES

    train_fraction = 1.0 if listing.validation else 1 - HELD_OUT_PERCENT / 100
    train_bytes = math.ceil(train_fraction * num_text_bytes)
    num_start_pieces = _count_open_pieces(train_bytes / num_pieces) + 1
    return DatasetEstimate(
        file_bytes=file_bytes,
        compression=compression,
        train_bytes=train_bytes,
        epoch_download_bytes=round(download_bytes),
        start_bytes=round(download_bytes * min(1, num_start_pieces / num_pieces)),
        cache_bytes=round(min(cache_bytes, full_cache_bytes, MAX_CACHE_BYTES)),
    )


def bound_text_bytes(listing: Listing, claimed_bytes: int) -> float:
    """Return the size of text that is closest to somebody's claim, among those that are plausible for these files."""
    least_bytes = MIN_COMPRESSION * listing.num_bytes
    most_bytes = MAX_COMPRESSION_OVER_TYPICAL * _estimate_typical_text_bytes(listing)
    return min(max(claimed_bytes, least_bytes), most_bytes)


def _estimate_typical_text_bytes(listing: Listing) -> float:
    text_bytes = 0.0
    for file in listing.train:
        suffix = PurePosixPath(file.path).suffix.lower()
        text_bytes += TYPICAL_COMPRESSION.get(suffix, 1.0) * file.num_bytes
    return text_bytes


def _count_open_pieces(piece_text_bytes: float) -> int:
    """Return how many pieces of this size a `SpanStream` keeps open."""
    num_wanted = max(MIN_OPEN_PIECES, math.ceil(MIX_BYTES / piece_text_bytes))
    return min(num_wanted, MAX_OPEN_PIECES, math.ceil(MAX_PIECE_BYTES / piece_text_bytes))


def estimate_plain_dataset(file_bytes: int) -> DatasetEstimate:
    """Estimate the costs of a remote dataset of plain text, of which only the size is known."""
    listing = Listing(origin=Web(), column="", train=(DataFile("text", file_bytes),))
    return estimate_dataset(listing, float(file_bytes))

"""Estimate what streaming a dataset costs a worker, from the names and sizes of its files alone."""

from __future__ import annotations

import math
from pathlib import PurePosixPath

import msgspec

from spikemesh.lm.data.formats import MAX_SEGMENT_BYTES
from spikemesh.lm.data.listing import HASH_PIN, HELD_OUT_PERCENT, PIECE_BYTES, DataFile, Folder, Listing, Web
from spikemesh.lm.data.pieces import MAX_KEPT_BYTES
from spikemesh.lm.data.reader import MAX_PIECE_BYTES
from spikemesh.lm.data.stream import MAX_OPEN_PIECES

COMPRESSION = {".parquet": 1.7, ".gz": 2.7, ".zst": 2.7, ".zstd": 2.7}
"""The assumed bytes of text per byte of a file, by its extension. Any other file is taken to be all text."""

READ_FROM_START = ".gz", ".zst", ".zstd", ".arrow"
"""A segment of such a file can be reached only by downloading everything before it."""

MAX_CACHE_BYTES = 2_000_000_000


class DatasetEstimate(msgspec.Struct, frozen=True, kw_only=True):
    """The sizes of a dataset's training files.

    Attributes:
        file_bytes: The size of the files.
        compression: The bytes of text per byte of the files.
        train_bytes: The size of the text that is not held out.
        epoch_download_bytes: What a worker downloads to read all of that text once. It is 0 for local files.
        cache_bytes: The most that a worker's cache holds.
    """

    file_bytes: int
    compression: float
    train_bytes: int
    epoch_download_bytes: int
    cache_bytes: int

    def estimate_download_bytes(self, read_bytes: float) -> float:
        """Estimate what one worker downloads while it trains on `read_bytes` of text."""
        num_epochs = read_bytes / self.train_bytes
        if self.file_bytes * self.compression <= MAX_KEPT_BYTES:  # Later epochs come from the cache.
            num_epochs = min(num_epochs, 1.0)
        return num_epochs * self.epoch_download_bytes

    def estimate_repeated_fraction(self, read_bytes: float, num_workers: int) -> float:
        """Return the expected fraction of the swarm's `read_bytes` that some worker has read before.

        Each worker reads an equal part, in an independent order and without replacement. If that part is the fraction
        x of the dataset, all workers miss a given byte with the probability (1 - x) ** num_workers.
        """
        worker_fraction = min(1.0, read_bytes / num_workers / self.train_bytes)
        distinct_bytes = self.train_bytes * (1 - (1 - worker_fraction) ** num_workers)
        return max(0.0, 1 - distinct_bytes / read_bytes)


def estimate_dataset(listing: Listing, compression: float | None = None) -> DatasetEstimate:
    """Estimate the sizes of a listed dataset. `compression` replaces the assumptions in `COMPRESSION`."""
    file_bytes = 0
    text_bytes = 0.0
    download_bytes = 0.0
    piece_text_bytes = 0.0
    for file in listing.train:
        suffix = PurePosixPath(file.path).suffix.lower()
        ratio = compression or COMPRESSION.get(suffix, 1.0)
        num_segments = math.ceil(file.num_bytes / MAX_SEGMENT_BYTES)
        num_downloads = 1.0
        piece_bytes = float(PIECE_BYTES)
        if HASH_PIN.fullmatch(file.pin):  # Checking the hash takes the whole file, for each of its segments.
            num_downloads = num_segments
            piece_bytes = max(piece_bytes, file.num_bytes / num_segments)
        elif suffix in READ_FROM_START:
            num_downloads = (num_segments + 1) / 2
            piece_bytes = max(piece_bytes, file.num_bytes / num_segments)
        file_bytes += file.num_bytes
        text_bytes += ratio * file.num_bytes
        download_bytes += num_downloads * file.num_bytes
        piece_text_bytes = max(piece_text_bytes, min(ratio * piece_bytes, MAX_PIECE_BYTES))

    # The cache holds the open pieces and the next one. It also keeps the other pieces of a small dataset.
    cache_bytes = (MAX_OPEN_PIECES + 1) * piece_text_bytes
    if file_bytes <= MAX_KEPT_BYTES:
        cache_bytes += MAX_KEPT_BYTES
    train_fraction = 1.0 if listing.validation else 1 - HELD_OUT_PERCENT / 100
    return DatasetEstimate(
        file_bytes=file_bytes,
        compression=text_bytes / file_bytes,
        train_bytes=math.ceil(train_fraction * text_bytes),
        epoch_download_bytes=0 if isinstance(listing.origin, Folder) else round(download_bytes),
        cache_bytes=round(min(cache_bytes, text_bytes, MAX_CACHE_BYTES)),
    )


def estimate_plain_dataset(file_bytes: int, compression: float | None = None) -> DatasetEstimate:
    """Estimate the sizes of a remote dataset of which only the size is known. By default, it is plain text."""
    return estimate_dataset(Listing(origin=Web(), column="", train=(DataFile("text", file_bytes),)), compression)

"""The open files, cached hashes and run-time settings of one merge."""

from __future__ import annotations

import time
from contextlib import ExitStack, closing
from pathlib import Path

from spikemesh.checkpoint.conversion import Converter, refuse_compact_files
from spikemesh.checkpoint.file_index import FileIndex
from spikemesh.checkpoint.io.hashing import CHECKSUM, CONTENT, HashKind, hash_checkpoint, hash_sample
from spikemesh.checkpoint.io.loader import open_checkpoint
from spikemesh.checkpoint.io.source import Checkpoint
from spikemesh.errors import InvalidData
from spikemesh.utils.progress import SILENT, Progress

PathLike = str | Path


class JobContext(ExitStack):
    """The open files and run-time settings of one job. Leaving the `with` block closes the files.

    The context also holds the *file index*, a local cache of the paths and hashes of checkpoints.

    Args:
        num_threads: Number of threads. None chooses a number based on the available cores.
        dry_run: If true, `compute_hash` hashes only a small sample of a checkpoint instead of reading all of it.
        converter: Converts the sources of the merge before it is planned.
    """

    def __init__(
        self,
        progress: Progress = SILENT,
        num_threads: int | None = None,
        *,
        dry_run: bool = False,
        converter: Converter = refuse_compact_files,
    ) -> None:
        super().__init__()
        self.converter = converter
        self.progress = progress
        self.num_threads = num_threads
        self.dry_run = dry_run
        self.file_index = FileIndex()
        self.start_time = time.monotonic()

    def open(self, path: Path) -> Checkpoint:
        """Open a checkpoint and keep it open until the context exits."""
        return self.enter_context(closing(open_checkpoint(path)))

    def compute_hash(self, checkpoint: Checkpoint, kind: HashKind = CONTENT) -> str:
        """Return the hash of a checkpoint, from the file index if its files are unchanged, or else by reading it."""
        digest = self.file_index.get_hash(checkpoint, kind)
        if digest is None and self.dry_run:
            return hash_sample(checkpoint).hex()
        if digest is None:
            digest = hash_checkpoint(checkpoint, kind, self.progress, self.num_threads)
            self.file_index.record(checkpoint, digest, kind)
        return digest

    def require_hash(self, checkpoint: Checkpoint, expected: str | None, actual: str) -> None:
        """Raise `InvalidData` if `actual`, the hash of the tensors that were just read, differs from `expected`.

        If `expected` is None, any hash is accepted. A mismatch means that the hash in the file index was out of date,
        so this method also stores `actual` in the file index before raising.
        """
        if expected not in (None, actual):
            self.file_index.record(checkpoint, actual)
            raise InvalidData(
                f"{checkpoint.path} has changed: expected content hash {expected}, but read {actual}. Try again."
            )

    def record_output(self, out: Path, checksum: str) -> None:
        """Store the checksum of a finished output in the file index.

        A later merge that takes this output as an input must check that the output has not been modified. With the
        stored checksum, the later merge does not have to read the whole file for that check.
        """
        with closing(open_checkpoint(out)) as merged:
            self.file_index.record(merged, checksum, CHECKSUM)

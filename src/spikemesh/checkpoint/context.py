"""The open files and run-time settings of one merge."""

from __future__ import annotations

import time
from contextlib import ExitStack, closing
from pathlib import Path

from spikemesh.checkpoint.conversion import Converter, refuse_compact_files
from spikemesh.checkpoint.io.hashing import CONTENT, HashFunction, hash_checkpoint
from spikemesh.checkpoint.io.loader import open_checkpoint
from spikemesh.checkpoint.io.source import Checkpoint
from spikemesh.utils.progress import SILENT, Progress

PathLike = str | Path


class JobContext(ExitStack):
    """The open files and run-time settings of one job. Leaving the `with` block closes the files.

    Args:
        num_threads: Number of threads. None chooses a number based on the available cores.
        converter: Converts the sources of the merge before it is planned.
    """

    def __init__(
        self,
        progress: Progress = SILENT,
        num_threads: int | None = None,
        *,
        converter: Converter = refuse_compact_files,
    ) -> None:
        super().__init__()
        self.converter = converter
        self.progress = progress
        self.num_threads = num_threads
        self.start_time = time.monotonic()

    def open(self, path: Path) -> Checkpoint:
        """Open a checkpoint and keep it open until the context exits."""
        return self.enter_context(closing(open_checkpoint(path)))

    def compute_hash(self, checkpoint: Checkpoint, function: HashFunction = CONTENT) -> str:
        """Read all tensors of a checkpoint, and return their hash."""
        return hash_checkpoint(checkpoint, function, self.progress, self.num_threads)

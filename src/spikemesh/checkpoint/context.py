"""Keep the files of one merge open, and carry the settings that every step needs, such as the progress display.

`merge`, `preview` and `verify` each create one context, and pass it to the functions in `plan`.
"""

from __future__ import annotations

import time
from contextlib import ExitStack, closing
from pathlib import Path

from spikemesh.checkpoint.conversion import Converter
from spikemesh.checkpoint.io.hashing import CONTENT, HashFunction, TreeHash, read_chunks
from spikemesh.checkpoint.io.loader import open_checkpoint
from spikemesh.checkpoint.io.source import Checkpoint
from spikemesh.utils.progress import Progress

PathLike = str | Path


class MergeContext(ExitStack):
    """The open files and run-time settings of one merge. Leaving the `with` block closes the files.

    Args:
        num_threads: Number of threads. None chooses a number based on the available cores.
        converter: Before the merge is planned, converts files that cannot be merged as stored, such as quantized ones.
    """

    def __init__(self, progress: Progress, num_threads: int | None, converter: Converter) -> None:
        super().__init__()
        self.converter = converter
        self.progress = progress
        self.num_threads = num_threads
        self.start_time = time.perf_counter()

    def open(self, path: Path) -> Checkpoint:
        """Open a checkpoint and keep it open until the context exits."""
        return self.enter_context(closing(open_checkpoint(path)))

    def compute_hash(self, checkpoint: Checkpoint, function: HashFunction = CONTENT) -> str:
        """Read all tensors of a checkpoint, and return their hash, by default the one that identifies it in a merge."""
        tree = TreeHash(checkpoint.tensors, function)
        read_chunks(checkpoint, lambda t, start, data: tree.add(t.name, start, data), self.progress, self.num_threads)
        return tree.hexdigest()

"""The interface that the three kinds of merge have in common.

A *job* is a merge whose inputs have been opened and checked:

- `FullMergeJob` merges full checkpoints.
- `AdapterMergeJob` adds LoRA adapters to a base model.
- `StackJob` *stacks* LoRA adapters, which means that it combines them into one adapter.

The code that previews, repeats or verifies a merge uses only the `Job` protocol, so it works for all three kinds.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from fractions import Fraction
from pathlib import Path
from typing import Literal, Protocol, TypeVar

from spikemesh.checkpoint.file_index import FileIndex
from spikemesh.checkpoint.full.conversion import Converter, refuse_compact_files
from spikemesh.checkpoint.hf.auxiliary_files import AuxSelection
from spikemesh.checkpoint.hf.tensor_names import Renaming
from spikemesh.checkpoint.hf.vocab_alignment import AlignmentReport
from spikemesh.checkpoint.hf.vocabulary import TokenConflicts
from spikemesh.checkpoint.io.hashing import CHECKSUM, CONTENT, HashKind, hash_checkpoint, hash_sample
from spikemesh.checkpoint.io.loader import open_checkpoint
from spikemesh.checkpoint.io.source import Checkpoint, TensorInfo
from spikemesh.checkpoint.io.tiles import Bytes
from spikemesh.errors import InvalidData
from spikemesh.progress import SILENT, Progress

PathLike = str | Path
Report_co = TypeVar("Report_co", covariant=True)


class Job(Protocol[Report_co]):
    """A merge that is ready to be previewed, written or recomputed."""

    @property
    def outputs(self) -> Sequence[TensorInfo]:
        """The name, dtype and shape of every tensor that the merge produces."""

    def preview(self, spec: OutputSpec) -> Preview:
        """Describe what `write` would do, without computing or writing the output."""

    def write(self, spec: OutputSpec) -> Report_co:
        """Run the merge and write the output atomically."""

    def recompute(self, sink: Sink) -> Mapping[str, str]:
        """Run the merge without writing a file, and send the output tensors to `sink`.

        Return the metadata that `write` would store in the file.
        """


class Sink(Protocol):
    """A receiver of output bytes. Worker threads call it concurrently and in any order."""

    def get_page_offset(self, name: str, start: int) -> int:
        """Return the memory alignment that the sink prefers for the `data` of `write(name, start, data)`.

        The result is the preferred number of bytes between a memory page boundary and the start of `data`. A sink that
        writes to a file can use direct I/O for data with this alignment, which avoids a copy. Other sinks return 0.
        """

    def write(self, name: str, start: int, data: Bytes) -> None:
        """Receive the bytes of tensor `name` from byte offset `start`. `data` is valid only during the call."""


class JobContext(ExitStack):
    """The open files and run-time settings of one job. Leaving the `with` block closes the files.

    The context also holds the *file index*, a local cache of the paths and hashes of checkpoints.

    Args:
        num_threads: Number of worker threads. None chooses a number based on the available cores.
        dry_run: If true, `compute_hash` hashes only a small sample of a checkpoint instead of reading all of it.
        converter: Converts the sources of a full merge before it is planned.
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
            digest = hash_checkpoint(checkpoint, kind, self.progress)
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


@dataclass(frozen=True, kw_only=True)
class OutputSpec:
    """Where and how to write the output of a merge."""

    out: Path
    aux_from: PathLike | None = None
    """The folder to copy the config and tokenizer from. By default they come from the base model or from an input."""
    shard_bytes: int | None = None
    """Maximum size of a shard. None writes a single weight file."""
    force: bool = False
    """Whether to overwrite an existing output."""


@dataclass(frozen=True, kw_only=True)
class PlannedTensor:
    """One output tensor in a dry run."""

    name: str
    dtype: str
    """The safetensors name of its dtype."""
    shape: tuple[int, ...]
    action: str
    """How the tensor is produced, such as "merged", "copied" or "kept from the base"."""
    sources: tuple[str, ...]
    """Paths of the files that contribute to it."""


@dataclass(frozen=True, kw_only=True)
class Preview:
    """The result of a dry run. Fields that are not described here have the same meaning as in `MergeReport`."""

    kind: Literal["full", "lora", "stack"]
    """Whether the job merges full checkpoints, adds adapters to a base, or stacks adapters into one."""
    method: str
    dtype: str = "keep"
    base: Path | None = None
    weights: Mapping[str, Fraction]
    """The merge coefficient of each checkpoint or adapter, by path."""
    copies: Mapping[str, str]
    """Maps the path of each input that looks like a duplicate to the path of the input that it duplicates.

    A dry run compares only a sample of their bytes, so the real merge may find that the two inputs differ.
    """
    aux_files: AuxSelection
    tensors: Sequence[PlannedTensor] = ()
    """The output tensors. Empty when stacking."""
    result_bytes: int = 0
    """Total size of the output tensors. Not computed (0) when stacking."""
    renamed: Mapping[str, Renaming] = field(default_factory=dict)
    warnings: tuple[str, ...] = ()
    excluded: tuple[str, ...] = ()
    ignored: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    alignment: AlignmentReport | None = None
    token_conflicts: TokenConflicts | None = None
    rank: int = 0
    """Stacking only: the largest rank of any module in the new adapter."""
    num_modules: int = 0
    """Stacking only: the number of modules that the new adapter changes."""

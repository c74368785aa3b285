"""The files in which a worker saves its optimizer state, so that it can resume after a crash or a stop.

A file is named `<rollback id>-<seq>.safetensors`. `seq` is the sequence number of the worker's update that the state
follows. `RoundManager` saves the next state before it publishes that update, and deletes the previous one afterward, so
a crash always leaves the state of the last published update. The rollback id changes whenever the admin rolls the run
back, so a state that was computed from discarded weights is never found again.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path

from spikemesh.errors import InvalidData, StoreError, check_format
from spikemesh.swarm.codec import Tensors, iter_tensor_file_parts, open_vectors
from spikemesh.swarm.codec.checksum import append_checksum, verify_file
from spikemesh.swarm.codec.tensors import read_file_metadata
from spikemesh.utils.coordinates import Vector, is_finite
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import open_reader, read_at, remove_file

FORMAT = 1
"""The file's metadata states this number. That of the first format may be missing."""


class SavedStates:
    """The states in `folder` that belong to one rollback id, by sequence number."""

    def __init__(self, folder: Path, rollback_id: int) -> None:
        self._folder = folder
        self._rollback_id = rollback_id

    def get_path(self, seq: int | str) -> Path:
        return self._folder / f"{self._rollback_id:x}-{seq}.safetensors"

    def find_first(self, min_seq: int) -> int:
        """Return the lowest saved sequence number from `min_seq` on, or `min_seq` if there is none."""
        saved = (path.stem.partition("-")[2] for path in self._folder.glob(self.get_path("*").name))
        return min((int(seq) for seq in saved if seq.isdecimal() and int(seq) >= min_seq), default=min_seq)

    def save(self, seq: int, state: Tensors, *, keep: int | None) -> None:
        """Save `state` durably, reading its tensors in the given order.

        All others but `keep` are deleted first, so the folder never holds more than two.
        """
        self.delete_others(keep)
        parts = append_checksum(iter_tensor_file_parts(state, {"format": str(FORMAT)}, keep_order=True))
        write_file_atomic(self.get_path(seq), parts, cache=False)

    def delete_others(self, seq: int | None) -> None:
        """Delete all states but that of `seq`, if it is given."""
        kept = set() if seq is None else {self.get_path(seq)}
        with os_errors("cleaning up", self._folder):
            for path in set(self._folder.glob("*.safetensors")) - kept:
                remove_file(path, missing_ok=True)


@contextlib.contextmanager
def open_state(path: Path) -> Iterator[Mapping[str, Vector]]:
    """Open a saved state, whose vectors stay on disk.

    Raises:
        InvalidData: If it is damaged.
        StoreError: If it has another format. Training must not go on, because that would replace the file.
    """
    num_bytes = verify_file(path)
    with os_errors("reading", path), open_reader(path) as file:
        read = partial(read_at, file.fileno())
        number = read_file_metadata(read, num_bytes).get("format", "1")
        if not number.isdecimal():
            raise InvalidData(f"its format is not a number: {number!r:.80}")
        check_format(path, int(number), FORMAT, StoreError)
        state = open_vectors(read, num_bytes)
        if not all(map(is_finite, state.values())):
            raise InvalidData("it contains NaN or infinity")
        yield state

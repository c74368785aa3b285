"""The demo's progress, saved in `demo.json` so that the demo can resume after Ctrl-C."""

from __future__ import annotations

from pathlib import Path

import msgspec

from spikemesh.errors import SpikemeshError, StoreCorrupt
from spikemesh.run.config.node_config import decode_path, encode_path
from spikemesh.utils.files import write_file_atomic


class DemoState(msgspec.Struct, kw_only=True):
    """The options that a demo was started with, and its progress.

    Attributes:
        data: The dataset's encoded path, or "" for Python's standard library.
        num_rounds: The number of rounds chosen for this machine, or 0 if it has not been chosen yet.
        full_rounds: The preset's number of rounds.
        num_events: How many of the scheduled events (the kill, the restart and the late join) have happened.
        wall_s: The running time before the demo was last interrupted.
    """

    seed: int
    data: str = ""
    num_rounds: int = 0
    full_rounds: int = 0
    num_events: int = 0
    wall_s: float = 0.0

    @property
    def data_path(self) -> Path | None:
        return decode_path(self.data) if self.data else None

    @classmethod
    def load(cls, folder: Path, *, seed: int, data: Path | None, full: bool) -> DemoState:
        """Load the state of the demo in `folder`, or return a fresh state if there is none.

        Raises:
            SpikemeshError: If the saved demo contradicts the options. If `data` is None, any saved dataset is accepted.
        """
        path = folder / "demo.json"
        dataset = encode_path(data) if data else ""
        if not path.exists():
            return cls(seed=seed, data=dataset)
        try:
            state = msgspec.json.decode(path.read_bytes(), type=cls)
        except msgspec.MsgspecError as error:
            raise StoreCorrupt(f"{path} is corrupt ({error}). Add --fresh to start over.") from error
        if state.seed != seed:
            conflict = f"with seed {state.seed}, not {seed}"
        elif dataset and state.data != dataset:
            conflict = f"that trains on {state.data or 'the default dataset'}, not on {dataset}"
        elif full and state.num_rounds < state.full_rounds:
            conflict = f"shortened to {state.num_rounds} of {state.full_rounds} rounds, which cannot be extended"
        else:
            return state
        raise SpikemeshError(f"{folder} holds a demo {conflict}. Add --fresh to start over, or use another --folder.")

    def save(self, folder: Path) -> None:
        write_file_atomic(folder / "demo.json", msgspec.json.encode(self))

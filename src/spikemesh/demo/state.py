"""The demo's progress, saved in `demo.json` so that the demo can resume after Ctrl-C."""

from __future__ import annotations

from pathlib import Path

import msgspec

from spikemesh.errors import SpikemeshError, StoreCorrupt
from spikemesh.files import write_file_atomic
from spikemesh.report.schema import Event, HistoryPoint, RunLength


class DemoState(msgspec.Struct, kw_only=True):
    """The demo's progress. Times are in seconds, on a clock that runs only while the volunteers are running.

    Attributes:
        swarm_seconds: How long the volunteers have been running.
        train_start_s: When the first training step finished.
        train_end_s: When the last volunteer finished training.
        killed: Whether the demo has already killed and restarted one volunteer, which it does once on purpose.
        late: Whether the extra volunteer that joins partway through has been started.
        trained: Whether all volunteers have finished and agree on the weights.
        length: The number of rounds chosen for this machine, or None if it has not been chosen yet.
        history: Periodic samples of the volunteers' statistics, for the report's plots.
    """

    seed: int
    command: str
    swarm_seconds: float = 0.0
    train_start_s: float | None = None
    train_end_s: float | None = None
    killed: bool = False
    late: bool = False
    trained: bool = False
    length: RunLength | None = None
    events: list[Event] = []
    history: list[HistoryPoint] = []

    def add_event(self, text: str) -> None:
        """Record an event at the current time."""
        self.events.append(Event(t_s=self.swarm_seconds, text=text))

    @classmethod
    def load(cls, folder: Path, *, seed: int, command: str) -> DemoState:
        """Load the state of the demo in `folder`, or return a fresh state if there is none."""
        path = folder / "demo.json"
        if not path.exists():
            return cls(seed=seed, command=command)
        try:
            state = msgspec.json.decode(path.read_bytes(), type=cls)
        except msgspec.MsgspecError as error:
            raise StoreCorrupt(f"{path} is corrupt ({error}). Add --fresh to start over.") from error
        if state.seed != seed:
            raise SpikemeshError(
                f"{folder} holds a demo with seed {state.seed}, not {seed}. Use another --folder or --fresh."
            )
        return state

    def save(self, folder: Path) -> None:
        write_file_atomic(folder / "demo.json", msgspec.json.encode(self))

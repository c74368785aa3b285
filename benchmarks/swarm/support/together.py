"""Let the real processes of a benchmark begin their first round at the same time."""

from __future__ import annotations

import time
from collections.abc import Sequence

from benchmarks.model.support.processes import wait_until
from spikemesh.run.pause import Pause, write_pause
from spikemesh.ui.demo.processes import NodeProcess


def start_together(volunteers: Sequence[NodeProcess]) -> None:
    """Start the processes, of which the first has the run, and let them begin their first round at the same time."""
    for index, volunteer in enumerate(volunteers):
        volunteer.folder.path.mkdir(exist_ok=True)
        (volunteer.folder.path / "lock").touch()  # Otherwise `join` refuses a folder that contains files.
        write_pause(volunteer.folder.path, Pause(time.time()))
        volunteer.start(volunteers[0].wait_for_ticket() if index else str(volunteer.folder.path))
    wait_until(volunteers, lambda: all(map(_is_paused, volunteers)))
    for volunteer in volunteers:
        write_pause(volunteer.folder.path, None)


def _is_paused(volunteer: NodeProcess) -> bool:
    statistics = volunteer.statistics()
    return bool(statistics and statistics.worker and statistics.worker.state == "paused")

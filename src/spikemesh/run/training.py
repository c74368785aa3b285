"""What a node needs from the code that trains with it. `spikemesh.diloco` implements this."""

from __future__ import annotations

from typing import Protocol

from spikemesh.run.monitor.statistics import DatasetStatistics, WorkerStatistics


class Worker(Protocol):
    """The part of a node that trains. Its methods run in the node's event loop."""

    async def run(self) -> None:
        """Train until the run is complete. If canceled, save the training state first."""

    async def wait_for_rollback(self) -> None:
        """After `run`, wait until there is something to train again."""

    def statistics(self) -> WorkerStatistics: ...

    @property
    def dataset(self) -> DatasetStatistics | None:
        """How much of its dataset the worker has seen, or None if it does not know its dataset."""

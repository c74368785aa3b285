"""Turn changes in a node's statistics into events: warnings, pauses and a periodic progress line.

`str(event)` is the log line, and events with `is_important` are shown to the user by default.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import ClassVar

from spikemesh.advice import Remedy, Task
from spikemesh.run.monitor import health
from spikemesh.run.monitor.explanations import explain
from spikemesh.run.monitor.pause_reasons import PauseReason
from spikemesh.run.monitor.statistics import NodeStatistics, WorkerStatistics
from spikemesh.run.pause import describe_pause, get_pause_remedies
from spikemesh.swarm.events import Event
from spikemesh.swarm.roles import Role
from spikemesh.utils.units import format_bytes, format_count, format_duration, format_loss, format_loss_value

POLLS_PER_PROGRESS_UPDATE = 120
"""The node calls `AlertMonitor.poll` twice a second, so this gives one progress line per minute."""


class ProgressUpdate(Event, frozen=True):
    """A periodic summary of training progress and network activity."""

    is_important: ClassVar[bool] = True
    parts: tuple[str, ...]
    """The phrases of the summary, most important first."""

    @classmethod
    def from_statistics(cls, stats: NodeStatistics) -> ProgressUpdate:
        return cls(parts=tuple(_describe_progress(stats)))

    def describe(self) -> str:
        return ", ".join(self.parts)


class TrainingPaused(Event, frozen=True):
    """Training was paused. The node keeps serving its peers."""

    is_important: ClassVar[bool] = True
    reason: PauseReason
    folder: str
    time_s: float

    def describe(self) -> str:
        return f"training is paused {describe_pause(self.reason, self.time_s)}. The node keeps serving its peers"

    def get_remedies(self) -> Sequence[Remedy]:
        return get_pause_remedies(self.reason, self.folder)


class TrainingResumed(Event, frozen=True):
    """Training resumed after a pause."""

    is_important: ClassVar[bool] = True

    def describe(self) -> str:
        return "training resumed"


class UpdateRetracted(Event, frozen=True):
    """The admin has retracted one of this node's updates."""

    is_important: ClassVar[bool] = True
    id: str

    def describe(self) -> str:
        return f"the admin has retracted your update {self.id[:10]}"


class UpdatesRemoved(Event, frozen=True):
    """The admin has retracted updates or rolled the run back."""

    is_important: ClassVar[bool] = True
    num_removed: int
    """The number of all updates that have been removed from the run so far."""

    def describe(self) -> str:
        return f"the admin has removed updates from the model; {self.num_removed} in all"

    def get_remedies(self) -> Sequence[Remedy]:
        return [Remedy("list them", Task.LOG)]


class SealerRoleChanged(Event, frozen=True):
    """The admin has named this node as a sealer, or has removed it."""

    is_important: ClassVar[bool] = True
    is_sealer: bool
    needs_text: bool = False
    """Whether it now validates guests on text of its own."""

    @property
    def subject(self) -> str:
        return str(self.is_sealer)

    def describe(self) -> str:
        if self.is_sealer:
            return "the admin has named this node as a sealer. Keep it running, because the run relies on its sealers"
        return "this node is no longer a sealer"

    def get_remedies(self) -> Sequence[Remedy]:
        if not self.needs_text:
            return ()
        return [Remedy("if its dataset differs from the run's, give it text to validate guests on", eval_data=...)]


class HealthAlert(Event, frozen=True):
    """The node or its run has a new problem, which the type of `warning` identifies."""

    is_important: ClassVar[bool] = True
    warning: health.Alert

    @property
    def subject(self) -> str:
        return repr(self.warning)

    def describe(self) -> str:
        return explain(self.warning).problem

    def get_remedies(self) -> Sequence[Remedy]:
        return explain(self.warning).remedies


class AlertMonitor:
    """Compares successive statistics of the node in `folder`, and reports each new condition once.

    `last_role` is the role that the node had when it last stopped, if it has run before.
    """

    def __init__(self, folder: Path, last_role: Role | None = None) -> None:
        self._folder = folder
        self._role = last_role
        self._notices: list[health.Notice] = []
        self._was_paused = False
        self._problem_types: set[type[health.Problem]] = set()
        self._excluded = frozenset[str]()
        self._num_removed: int | None = None
        self._num_polls = 0

    def poll(self, stats: NodeStatistics) -> Iterator[Event]:
        """Yield an event for each change since the previous call."""
        yield from self._poll_removals(stats)
        yield from self._poll_role(stats)
        yield from self._poll_problems(stats)
        yield from self._poll_notices(stats)
        yield from self._poll_pause(stats)
        self._num_polls += 1
        if self._num_polls % POLLS_PER_PROGRESS_UPDATE == 0:
            yield ProgressUpdate.from_statistics(stats)

    def _poll_removals(self, stats: NodeStatistics) -> Iterator[Event]:
        for update_id in stats.retracted_updates:
            if update_id not in self._excluded:
                yield UpdateRetracted(id=update_id)
        self._excluded = frozenset(stats.retracted_updates)
        num_removed = stats.num_records - stats.num_updates
        if self._num_removed is not None and num_removed > self._num_removed:
            yield UpdatesRemoved(num_removed=num_removed)
        self._num_removed = num_removed

    def _poll_role(self, stats: NodeStatistics) -> Iterator[Event]:
        was_sealer = self._role == "sealer"
        is_sealer = stats.role == "sealer"
        if self._role is not None and is_sealer != was_sealer:
            needs_text = is_sealer and stats.sealing.validates_guests and not stats.is_attached
            yield SealerRoleChanged(is_sealer=is_sealer, needs_text=needs_text)
        self._role = stats.role

    def _poll_notices(self, stats: NodeStatistics) -> Iterator[Event]:
        notices = health.find_notices(stats)
        for notice in notices:
            if notice not in self._notices:
                yield HealthAlert(warning=notice)
        self._notices = notices

    def _poll_problems(self, stats: NodeStatistics) -> Iterator[Event]:
        """Announce the new problems for which the node emits no event of its own."""
        problems = health.find_problems(stats)
        new_problems = [problem for problem in problems if type(problem) not in self._problem_types]
        self._problem_types = {type(problem) for problem in problems}
        for problem in new_problems:
            if isinstance(problem, health.Alert):
                yield HealthAlert(warning=problem)

    def _poll_pause(self, stats: NodeStatistics) -> Iterator[Event]:
        activity = health.find_activity(stats)
        was_paused = self._was_paused
        self._was_paused = isinstance(activity, health.Paused)
        if isinstance(activity, health.Paused) and not was_paused:
            yield TrainingPaused(reason=activity.reason, folder=str(self._folder), time_s=stats.time_s)
        elif was_paused and not self._was_paused:
            yield TrainingResumed()


def _describe_round(worker: WorkerStatistics) -> str:
    if worker.num_rounds is None:
        return f"round {worker.round + 1}"
    # After its last round, a worker is still training until it has evaluated the model.
    return f"round {min(worker.round + 1, worker.num_rounds)} of {worker.num_rounds}"


def _describe_progress(stats: NodeStatistics) -> Iterator[str]:
    if (worker := stats.worker) is not None:
        state = worker.state
        if worker.pause_reason is not None:
            state = f"paused {describe_pause(worker.pause_reason, stats.time_s)}"
        yield _describe_round(worker) if worker.state == "training" else state
        if worker.state == "training" and worker.eta_s is not None:
            yield f"{format_duration(worker.eta_s)} left"
    if stats.exit_in_s is not None:
        yield f"stopping in {format_duration(stats.exit_in_s)}"
    if worker is not None:
        if worker.loss_nats is not None:
            summary = f"loss {format_loss(worker.loss_nats, is_attached=stats.is_attached)}"
            if worker.merged_loss_nats is not None:
                summary += f" (held-out {format_loss_value(worker.merged_loss_nats, is_attached=stats.is_attached)})"
            yield summary
        if worker.state == "training" and worker.tokens_per_s:
            yield f"{worker.tokens_per_s:.0f} tokens/s"
    yield format_count(stats.num_peers, "peer")
    yield format_count(stats.num_updates, "update")
    yield f"{format_bytes(stats.sent_bytes)} sent, {format_bytes(stats.received_bytes)} received"

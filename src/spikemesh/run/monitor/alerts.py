"""What a node's statistics have to tell: how it gets on, now and then, and what has gone wrong since the last look."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import ClassVar

from spikemesh.node import Event, NodeStatistics
from spikemesh.run.config.parsing import quote_path
from spikemesh.run.pause import read_pause
from spikemesh.units import format_bytes, format_duration

MIN_SPIKE_RATE = 0.01
"""Spikes per neuron and token. A start has 0.2; where hardly anything fires, hardly anything learns."""

MIN_FREE_BYTES = 1_000_000_000

POLLS_PER_PROGRESS_UPDATE = 120
"""A node looks twice a second, and says once a minute how it gets on."""


class ProgressUpdate(Event, frozen=True):
    """How the node gets on."""

    is_important: ClassVar[bool] = True
    parts: tuple[str, ...]
    """What matters most comes first."""

    @classmethod
    def from_statistics(cls, stats: NodeStatistics) -> ProgressUpdate:
        return cls(parts=tuple(_describe_progress(stats)))

    def __str__(self) -> str:
        return ", ".join(self.parts)


class TrainingPaused(Event, frozen=True):
    """Training pauses; the node goes on serving others."""

    is_important: ClassVar[bool] = True
    reason: str
    folder: str
    """Of a node that was told to; empty where it pauses and goes on by itself."""

    def __str__(self) -> str:
        then = f"; `spikemesh resume {quote_path(self.folder)}` goes on" if self.folder else ""
        return f"training is paused {self.reason}{then}. Others are served meanwhile"


class TrainingResumed(Event, frozen=True):
    """Training goes on after a pause."""

    is_important: ClassVar[bool] = True

    def __str__(self) -> str:
        return "training goes on"


class ContributionExcluded(Event, frozen=True):
    """An own contribution that counts for nothing."""

    is_important: ClassVar[bool] = True
    description: str

    def __str__(self) -> str:
        seq, _, reason = self.description.partition(": ")
        return f"your contribution {seq} does not count: {reason}"


class EquivocationDetected(Event, frozen=True):
    """An author gave one number to two contributions."""

    is_important: ClassVar[bool] = True

    def __str__(self) -> str:
        return f"{self.peer[:10]} signed two contributions under one number: neither counts, here or anywhere"


class LowSpikeRate(Event, frozen=True):
    """Neurons hardly fire any more."""

    is_important: ClassVar[bool] = True
    rate: float

    def __str__(self) -> str:
        return (
            f"spikes die out: {self.rate:.4f} per neuron and token, and what does not fire does not learn. A lower "
            "train.learning_rate in a new run helps, which can go on from this one (`spikemesh init --from`)"
        )


class LowDiskSpace(Event, frozen=True):
    """The disk of the node's folder."""

    is_important: ClassVar[bool] = True
    free_bytes: int

    def __str__(self) -> str:
        return f"the disk is nearly full: {format_bytes(self.free_bytes)} are left. Free some, or keep less (--keep-gb)"


class AlertMonitor:
    """Compares each look with the one before, of the node in `folder`."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._pause_reason = folder, ""
        self._excluded, self._equivocating = frozenset[str](), frozenset[str]()
        self._has_low_spike_rate = self._has_low_disk_space = False
        self._num_polls = 0

    def poll(self, stats: NodeStatistics, free_bytes: int) -> Iterator[Event]:
        """What is new, with `free_bytes` left on the disk."""
        yield from (
            ContributionExcluded(description=what)
            for what in stats.excluded_contributions
            if what not in self._excluded
        )
        yield from (
            EquivocationDetected(peer=author)
            for author in stats.equivocating_authors
            if author not in self._equivocating
        )
        self._excluded, self._equivocating = (
            frozenset(stats.excluded_contributions),
            frozenset(stats.equivocating_authors),
        )
        reason, previous_reason = stats.volunteer.pause_reason if stats.volunteer else "", self._pause_reason
        self._pause_reason = reason
        if reason and not previous_reason:
            is_manual = read_pause(self._folder, stats.time_s) is not None
            yield TrainingPaused(reason=reason, folder=str(self._folder) if is_manual else "")
        elif previous_reason and not reason:
            yield TrainingResumed()
        rate = stats.volunteer.spike_rate if stats.volunteer else None
        had_low_spike_rate, self._has_low_spike_rate = (
            self._has_low_spike_rate,
            rate is not None and rate < MIN_SPIKE_RATE,
        )
        if rate is not None and self._has_low_spike_rate and not had_low_spike_rate:
            yield LowSpikeRate(rate=rate)
        had_low_disk_space, self._has_low_disk_space = self._has_low_disk_space, free_bytes < MIN_FREE_BYTES
        if self._has_low_disk_space and not had_low_disk_space:
            yield LowDiskSpace(free_bytes=free_bytes)
        self._num_polls += 1
        if self._num_polls % POLLS_PER_PROGRESS_UPDATE == 0:
            yield ProgressUpdate.from_statistics(stats)


def _describe_progress(stats: NodeStatistics) -> Iterator[str]:
    if (volunteer := stats.volunteer) is not None:
        yield (
            f"round {volunteer.round + 1} of {volunteer.num_rounds}"
            if volunteer.state == "training"
            else f"{volunteer.state} {volunteer.pause_reason}".strip()
        )
        if volunteer.state == "training" and volunteer.eta_s is not None:
            yield f"{format_duration(volunteer.eta_s)} left"
    if stats.exit_in_s is not None:
        yield f"leaves in {format_duration(stats.exit_in_s)}"
    if volunteer is not None:
        if volunteer.loss_nats is not None:
            yield f"loss {volunteer.loss_nats:.3f}" + (
                f" (merged {volunteer.merged_loss_nats:.3f})" if volunteer.merged_loss_nats is not None else ""
            )
        if volunteer.state == "training" and volunteer.tokens_per_s:
            yield f"{volunteer.tokens_per_s:.0f} tokens/s"
    yield "1 peer" if stats.num_peers == 1 else f"{stats.num_peers} peers"
    yield f"{stats.num_contributions} contributions"
    yield f"{format_bytes(stats.sent_bytes)} sent, {format_bytes(stats.received_bytes)} received"

"""Diagnose a node's health from its statistics.

The dashboard, `spikemesh status` and the alerts of a running node all use this diagnosis. It consists of data only.
`ui/display/health.py` puts it into words.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from spikemesh.swarm.node.pauses import PauseReason
from spikemesh.swarm.node.statistics import NodeStatistics, Role, WorkerStatistics

STALE_AFTER_S = 60.0
"""The age at which statistics are stale. A running node saves them twice per second, except while it starts."""

MIN_SPIKE_RATE = 0.01
"""Warn below this many spikes per neuron per token, because silent neurons do not learn. New models start at 0.2."""

MIN_FREE_BYTES = 1_000_000_000
FULL_BUDGET_FRACTION = 0.9


class _State(msgspec.Struct, frozen=True):
    """The base of the states below."""


# States of a node that does not report


class NeverStarted(_State, frozen=True):
    """The node is not running, and has never saved statistics."""


class Starting(_State, frozen=True):
    """The node is running for the first time, and has not saved statistics yet."""


class Stopped(_State, frozen=True):
    """The node is not running. It last reported `age_s` seconds ago."""

    age_s: float
    is_clean: bool
    """Whether it shut down properly."""
    is_done: bool
    """Whether it had finished training."""
    is_attached: bool
    """Whether the run trains its users' own model."""
    was_training: bool


class Unresponsive(_State, frozen=True):
    """The node is running, but last reported `age_s` seconds ago. A negative age means that the clock was set back."""

    age_s: float


# Problems of a running node


class DiskNearlyFull(_State, frozen=True):
    free_bytes: int


class FilesLost(_State, frozen=True):
    paths: tuple[str, ...]


class NoLongerMember(_State, frozen=True):
    role: Role
    """Either "banned" or "revoked"."""


class PeersDiverged(_State, frozen=True):
    num_peers: int


class BucketUnreachable(_State, frozen=True):
    url: str
    error: str


class NoPeerReachable(_State, frozen=True):
    """The node has no bucket, and reaches none of the peers that it should have."""


class BudgetNearlyFull(_State, frozen=True):
    """Updates that are not sealed yet fill most of the disk budget."""


class RelayDown(_State, frozen=True):
    relays: str


class LossNotFinite(_State, frozen=True):
    """The latest training step had a loss of NaN or infinity."""


class UpdateNotMerged(_State, frozen=True):
    reason: str


class NeuronsSilent(_State, frozen=True):
    spike_rate: float


class LossRisen(_State, frozen=True):
    """The merged model's held-out loss has risen sharply, and has not recovered."""


# What a node without problems is doing


class Following(_State, frozen=True):
    """The node exchanges updates and does not train."""

    num_peers: int
    has_bucket: bool


class AboutToTrain(_State, frozen=True):
    """The node is preparing its first training step."""


class Training(_State, frozen=True):
    num_peers: int
    has_bucket: bool
    num_updates: int
    num_own_updates: int


class Paused(_State, frozen=True):
    reason: PauseReason


class Finished(_State, frozen=True):
    """The node has finished training, and keeps serving its peers."""

    is_attached: bool


Problem = (
    DiskNearlyFull
    | FilesLost
    | NoLongerMember
    | PeersDiverged
    | BucketUnreachable
    | NoPeerReachable
    | BudgetNearlyFull
    | RelayDown
    | LossNotFinite
    | UpdateNotMerged
    | NeuronsSilent
    | LossRisen
)
Activity = Following | AboutToTrain | Training | Paused | Finished
Health = NeverStarted | Starting | Stopped | Unresponsive | Problem | Activity


def diagnose(
    stats: NodeStatistics | None,
    *,
    is_running: bool,
    now_s: float,
    has_stopped_cleanly: bool = False,
) -> Health:
    """Return the node's most serious problem, or else what it is doing."""
    if stats is None:
        return Starting() if is_running else NeverStarted()
    age_s = now_s - stats.time_s
    if not is_running:
        return Stopped(
            age_s=age_s,
            is_clean=has_stopped_cleanly,
            is_done=stats.worker is not None and stats.worker.state == "done",
            is_attached=stats.is_attached,
            was_training=stats.worker is not None,
        )
    if abs(age_s) >= STALE_AFTER_S:
        return Unresponsive(age_s)
    problems = find_problems(stats)
    return problems[0] if problems else find_activity(stats)


def find_problems(stats: NodeStatistics) -> list[Problem]:
    """Return the problems of a running node, most serious first."""
    problems = list(_iter_node_problems(stats))
    if stats.worker is not None:
        problems.extend(_iter_training_problems(stats.worker))
    return problems


def _iter_node_problems(stats: NodeStatistics) -> Iterator[Problem]:
    if stats.free_bytes is not None and stats.free_bytes < MIN_FREE_BYTES:
        yield DiskNearlyFull(stats.free_bytes)
    if stats.lost_files:
        yield FilesLost(stats.lost_files)
    if stats.role in ("banned", "revoked"):
        yield NoLongerMember(stats.role)
    if stats.num_diverged:
        yield PeersDiverged(stats.num_diverged)
    for bucket in stats.buckets:
        if bucket.error:
            yield BucketUnreachable(bucket.url, bucket.error)
    expects_peers = bool(stats.peers) or stats.role != "sealer"
    if expects_peers and not stats.num_peers and not stats.buckets:
        yield NoPeerReachable()
    if stats.budget_bytes and stats.unsealed_bytes > FULL_BUDGET_FRACTION * stats.budget_bytes:
        yield BudgetNearlyFull()
    if stats.unreachable_relay:
        yield RelayDown(stats.unreachable_relay)


def _iter_training_problems(worker: WorkerStatistics) -> Iterator[Problem]:
    if not worker.is_loss_finite:
        yield LossNotFinite()
    if worker.has_recent_unpublished:
        yield UpdateNotMerged(worker.unpublished_reason)
    if worker.spike_rate is not None and worker.spike_rate < MIN_SPIKE_RATE:
        yield NeuronsSilent(worker.spike_rate)
    if worker.regressions and worker.merged_loss_nats is not None:
        latest = worker.regressions[-1]
        if worker.merged_loss_nats >= latest.loss_after_nats:
            yield LossRisen()


def find_activity(stats: NodeStatistics) -> Activity:
    """Return what a running node is doing, whether or not it has problems."""
    worker = stats.worker
    if worker is None:
        return Following(num_peers=stats.num_peers, has_bucket=bool(stats.buckets))
    if worker.state == "done":
        return Finished(is_attached=stats.is_attached)
    if worker.pause_reason is not None:
        return Paused(worker.pause_reason)
    if worker.state == "starting":
        return AboutToTrain()
    return Training(
        num_peers=stats.num_peers,
        has_bucket=bool(stats.buckets),
        num_updates=stats.num_updates,
        num_own_updates=stats.num_own_updates,
    )

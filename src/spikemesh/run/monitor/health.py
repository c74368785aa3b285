"""Diagnose a node's health from its statistics.

The dashboard, `spikemesh status` and the alerts of a running node all use this diagnosis. It consists of data only.
`explanations.py` and `ui/display/health.py` put it into words.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from spikemesh.run.monitor.pause_reasons import PauseReason
from spikemesh.run.monitor.statistics import AuditFinding, NodeStatistics, Regression, WorkerStatistics
from spikemesh.swarm.roles import Role

STALE_AFTER_S = 60.0
"""The age at which statistics are stale. A running node saves them twice per second, except while it starts."""

MIN_SPIKE_RATE = 0.01
"""Warn if a smaller fraction of the neurons fires, because silent neurons do not learn. New blocks start at 0.2."""

MIN_FREE_BYTES = 1_000_000_000
FULL_BUDGET_FRACTION = 0.9

MIN_UNANSWERED = 2
"""No sealer is reachable once this many attempts to greet one have failed. A sealer that restarts may miss one."""

DELIVERY_S = 300.0
"""The time that a small manifest may take to arrive. Through a remote bucket, each hop takes up to a minute."""

SNAPSHOT_PARAMETERS_PER_S = 250_000
"""The speed at which a slow connection, of about 8 Mbit/s, downloads a model."""


class _State(msgspec.Struct, frozen=True, tag=True):
    """The superclass of the states below."""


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


class BudgetLeft(_State, frozen=True):
    """The free part of the disk budget, and how long it will last. `time_s` is None if no updates are arriving."""

    fraction: float
    time_s: float | None


class NoSealerReachable(_State, frozen=True):
    silent_s: float
    budget: BudgetLeft


class SealOverdue(_State, frozen=True):
    """The tail has been large enough to be sealed for `due_s` seconds, which is longer than any sealer waits."""

    due_s: float
    budget: BudgetLeft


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
    """The merged model's held-out loss is clearly worse than its best."""

    regression: Regression
    is_attached: bool


# Notices, which are for the admin. They may last for long, so they are shown next to what the node is doing.


class WrongSum(_State, frozen=True):
    signer: str


class NoSealer(_State, frozen=True):
    """Rival decisions have removed all sealers."""


class OnlyOneSealer(_State, frozen=True):
    """The run has several members, but depends on the node of one."""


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


AnnouncedProblem = DiskNearlyFull | NoLongerMember | NoSealerReachable | SealOverdue | NeuronsSilent | LossRisen
QuietProblem = (
    FilesLost
    | PeersDiverged
    | BucketUnreachable
    | NoPeerReachable
    | BudgetNearlyFull
    | RelayDown
    | LossNotFinite
    | UpdateNotMerged
)
"""The problems that get no alert in the log, usually because the node emits an event of its own for them."""
Problem = AnnouncedProblem | QuietProblem
Notice = WrongSum | AuditFinding | NoSealer | OnlyOneSealer
Alert = AnnouncedProblem | Notice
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


def find_warnings(stats: NodeStatistics, *, is_running: bool) -> list[Problem | Notice]:
    """Return the problems and then the notices. Of a stopped node's problems, only those of its model still matter."""
    lasting = FilesLost | LossRisen
    problems = [problem for problem in find_problems(stats) if is_running or isinstance(problem, lasting)]
    return [*problems, *find_notices(stats)]


def find_notices(stats: NodeStatistics) -> list[Notice]:
    """Return what the run's admin should act on, most serious first."""
    sealing = stats.sealing
    notices: list[Notice] = []
    if sealing.wrong_sum_signer:
        notices.append(WrongSum(sealing.wrong_sum_signer))
    if sealing.has_other_members and not sealing.contacts:
        notices.append(NoSealer())
    notices += list_findings(stats)
    if len(sealing.contacts) == 1 and sealing.has_other_members:
        notices.append(OnlyOneSealer())
    return notices


def list_findings(stats: NodeStatistics) -> list[AuditFinding]:
    """Return the findings of the audit, except for a new history reset whose model may still be on its way."""
    download_s = DELIVERY_S + stats.num_parameters / SNAPSHOT_PARAMETERS_PER_S
    is_late = stats.sealing.reset_pending_s > download_s
    return [found for found in stats.sealing.findings if is_late or found.finding != "reset_pending"]


def find_missing_seal(stats: NodeStatistics) -> NoSealerReachable | SealOverdue | None:
    """Return why this node expects no seal, or None if it does."""
    sealing = stats.sealing
    free_bytes = max(0, stats.budget_bytes - stats.unsealed_bytes)
    budget = BudgetLeft(free_bytes / max(1, stats.budget_bytes), sealing.budget_left_s)
    is_done = stats.worker is not None and stats.worker.state == "done"
    # A sealer that uses a bucket need not answer greetings, so only a missing seal shows that it is gone.
    if sealing.num_unanswered >= MIN_UNANSWERED and not stats.buckets and not is_done:
        return NoSealerReachable(sealing.silent_s, budget)
    if sealing.due_s > sealing.turns_s + DELIVERY_S and not sealing.is_catching_up:
        return SealOverdue(sealing.due_s, budget)
    return None


def find_problems(stats: NodeStatistics) -> list[Problem]:
    """Return the problems of a running node, most serious first."""
    problems = list(_iter_node_problems(stats))
    if stats.worker is not None:
        problems.extend(_iter_training_problems(stats.worker))
        regression = stats.worker.regression
        if regression is not None and regression.num_removed == stats.num_records - stats.num_updates:
            problems.append(LossRisen(regression, stats.is_attached))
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
    missing_seal = find_missing_seal(stats)
    if missing_seal is not None:
        yield missing_seal
    elif stats.budget_bytes and stats.unsealed_bytes > FULL_BUDGET_FRACTION * stats.budget_bytes:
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

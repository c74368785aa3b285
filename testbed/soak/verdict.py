"""Judge what a soak has observed. What must count follows from the soak's own logs, and not from any node's state."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple

from spikemesh.swarm.crdt import Update
from testbed.soak.schedule import NUM_FRAGMENTS

MIN_JUDGED_S = 1800.0
"""In a shorter soak, caches are still filling, and growth is reported without a limit."""

MAX_MEMORY_GROWTH_BYTES = 5_000_000
MAX_FILES_GROWTH = 2
MAX_THREADS_GROWTH = 4
"""A bounded thread pool starts its last threads only at its busiest moment, which can come late."""

MAX_DISK_BYTES_PER_UPDATE = 1500
"""The history grows with each update by design, but by far less than a delta."""

MAX_OVER_BUDGET_BYTES = 1_000_000
"""The budget does not cover the initial weights, the chunks and the state file."""


@dataclass(frozen=True, kw_only=True)
class Sample:
    """What the witness holds at one moment. `is_active` says whether it uses guests' work and has sealed last."""

    time_s: float
    num_updates: int
    is_active: bool
    disk_bytes: int
    memory_bytes: int
    num_files: int
    num_threads: int


class Aggregate(NamedTuple):
    """An aggregate, and the guests' fragments that its aggregator has put into it."""

    body: Update
    fragments: Sequence[Update]


class Fork(NamedTuple):
    """The ids of the updates that one key has signed on two disks, neither of which had those of the other."""

    first: Set[bytes]
    second: Set[bytes]


@dataclass(frozen=True, kw_only=True)
class Observations:
    """The state at the end of a soak.

    Attributes:
        attempted: The updates that members' trainers have handed to their nodes, and all aggregates.
        acknowledged: Those for which the node has answered that they count.
        forbidden: Those that a ban or a rollback must have removed.
        submitted: The guests' fragments, without those that a ban or a rollback has ruled out.
        aggregates: The aggregates in the model, without those of discarded branches.
        num_crashes: How often a process was killed or has stopped on a full disk.
        counted: The updates in the model of each node.
        weighted: The updates whose share is not 0.
        forks: The times at which a key has signed two histories.
        digests: The digests in each node's memory and folder, and that of the sum of the logged deltas.
        alarms: Tracebacks, wrong sums and other signs of a bug that the nodes have logged.
        over_budget_bytes: By how much the largest store of blobs, without the history, exceeds the disk budget.
    """

    attempted: Set[bytes]
    acknowledged: Set[bytes]
    forbidden: Set[bytes]
    submitted: Sequence[Update]
    aggregates: Sequence[Aggregate]
    num_crashes: int
    counted: Mapping[str, Set[bytes]]
    weighted: Set[bytes]
    forks: Sequence[Fork]
    digests: Mapping[str, str]
    alarms: Sequence[str]
    over_budget_bytes: int
    samples: Sequence[Sample]


@dataclass(frozen=True)
class Figure:
    """A result, which must not exceed `limit` if there is one."""

    name: str
    value: float
    unit: str
    limit: float | None
    note: str

    @property
    def holds(self) -> bool:
        return self.limit is None or self.value <= self.limit


def judge(seen: Observations) -> list[Figure]:
    required = seen.acknowledged - seen.forbidden
    undecided = seen.attempted - seen.acknowledged - seen.forbidden
    lost = set().union(*(required - counted for counted in seen.counted.values()))
    wrong = set().union(*seen.counted.values()) - required - undecided
    num_doubled = sum(bool(fork.first & seen.weighted and fork.second & seen.weighted) for fork in seen.forks)
    sources = f"in the memory and the folders of {len(seen.counted)} nodes, and from the sum of the logged deltas"
    return [
        Figure("digests", len(set(seen.digests.values())), "digests", 1, sources),
        Figure("acknowledged", len(seen.acknowledged), "updates", None, "updates of members, and aggregates"),
        Figure("must_count", len(required), "updates", None, "acknowledged, and neither banned nor rolled back"),
        Figure("lost", len(lost), "updates", 0, "must count, and are missing on some node"),
        Figure("wrongly_counted", len(wrong), "updates", 0, "banned, rolled back or unknown, and count on some node"),
        Figure("forks", len(seen.forks), "forks", None, "a key has signed two histories"),
        Figure("counted_twice", num_doubled, "forks", 0, "updates of both histories have a share"),
        Figure("undecided", len(undecided), "updates", seen.num_crashes, "never acknowledged; at most one per crash"),
        Figure("alarms", len(seen.alarms), "lines", 0, "tracebacks, wrong sums and diverged peers in the nodes' logs"),
        Figure("over_budget", seen.over_budget_bytes, "bytes", MAX_OVER_BUDGET_BYTES, "blobs other than the history"),
        *judge_credit(seen.submitted, seen.aggregates),
        *judge_growth(seen.samples),
    ]


def judge_credit(submitted: Sequence[Update], aggregates: Sequence[Aggregate]) -> list[Figure]:
    """Compare the guests' journals with the fragments that the aggregates hold, and with their entries.

    A guest lets only one aggregator download a fragment, so none may count twice.
    """
    made = set(submitted)
    holders = defaultdict(list)
    for aggregate in aggregates:
        for fragment in aggregate.fragments:
            holders[fragment].append(aggregate.body)
    num_twice = sum(len(bodies) > 1 for bodies in holders.values())

    listed = {(entry.key, entry.seq) for each in aggregates for entry in each.body.aggregate if entry.num_updates}
    num_wrong = len(holders.keys() - made) + len(listed - {(update.signer, update.seq) for update in made})
    used_share = len(holders.keys() & made) / len(made)
    return [
        Figure("guests.submitted", len(made), "fragments", None, "not after a ban, or on a model that was rolled back"),
        Figure("guests.used", used_share, "fraction", None, "of these, in an aggregate that still counts"),
        Figure("guests.wrongly_credited", num_wrong, "fragments", 0, "banned, rolled back or unknown"),
        Figure("guests.credited_twice", num_twice, "fragments", 0, "by one aggregator, or by two"),
        Figure("guests.unearned", _count_unearned_tokens(aggregates), "tokens", 0, "listed, but in no aggregate"),
    ]


def _count_unearned_tokens(aggregates: Sequence[Aggregate]) -> int:
    """Return by how much the entries exceed the mean claim of a round's fragments, in all rounds together."""
    claimed = Counter[tuple[bytes, int, bytes]]()  # By aggregator, round and guest.
    listed = Counter[tuple[bytes, int, bytes]]()
    for body, fragments in aggregates:
        for fragment in fragments:
            claimed[body.signer, body.round, fragment.signer] += fragment.num_tokens
        for entry in body.aggregate:
            listed[body.signer, body.round, entry.key] += entry.num_tokens
    earned = Counter({key: math.ceil(num_tokens / NUM_FRAGMENTS) for key, num_tokens in claimed.items()})
    return (listed - earned).total()


def judge_growth(samples: Sequence[Sample]) -> list[Figure]:
    """Compare the last quarter of the samples with the second. The first is left to warming up."""
    quarter = len(samples) // 4
    early = samples[quarter : 2 * quarter]
    late = samples[-quarter:]
    is_judged = samples[-1].time_s - samples[0].time_s >= MIN_JUDGED_S

    def compare(name: str, value: float, unit: str, limit: float | None, what: str) -> Figure:
        note = f"{what}, of a sealer that never restarts, from the second quarter to the last"
        if is_judged:
            return Figure(f"growth.{name}", value, unit, limit, note)
        return Figure(f"growth.{name}", value, unit, None, f"{note}; not judged in so short a soak")

    early_bytes = median(sample.memory_bytes for sample in early)
    memory = median(sample.memory_bytes for sample in late) - early_bytes
    num_updates = median(sample.num_updates for sample in late) - median(sample.num_updates for sample in early)
    disk = median(sample.disk_bytes for sample in late) - median(sample.disk_bytes for sample in early)
    # Connections and thread pools come and go, but a leak raises the minimum.
    files = min(sample.num_files for sample in late) - min(sample.num_files for sample in early)
    threads = min(sample.num_threads for sample in late) - min(sample.num_threads for sample in early)
    num_idle = sum(not any(sample.is_active for sample in window) for window in (early, late))
    return [
        Figure("memory", early_bytes, "bytes", None, "median anonymous memory of that sealer in the second quarter"),
        compare("memory", memory, "bytes", MAX_MEMORY_GROWTH_BYTES, "median anonymous memory"),
        compare("memory_per_update", memory / max(1, num_updates), "bytes", None, "median anonymous memory"),
        compare("disk_per_update", disk / max(1, num_updates), "bytes", MAX_DISK_BYTES_PER_UPDATE, "median used space"),
        compare("open_files", files, "files", MAX_FILES_GROWTH, "fewest open files"),
        compare("threads", threads, "threads", MAX_THREADS_GROWTH, "fewest threads"),
        Figure(
            "idle_quarters",
            num_idle,
            "quarters",
            0 if is_judged else None,
            "of these two, without its seal or aggregate",
        ),
    ]

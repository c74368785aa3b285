"""The statistics of a guest and of a sealer in a public run, and the notices that follow from them.

A sealer sends a guest only a code for why an update was not used. This module puts it into words, so a guest never
shows text from another node.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from spikemesh.errors import advise_upgrade
from spikemesh.notices import Code, Notice
from spikemesh.utils.units import format_count, format_duration

MIN_UNUSED_IN_A_ROW = 3
"""A guest is told once this many of its updates in a row were not used. Fewer can happen to any honest guest."""

QUIET_OBSTACLE_S = 30.0
"""A guest is told that no sealer takes its updates only after this long, because a sealer may just be restarting."""


class GuestStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """What has become of this guest's updates. The counts of submitted and unused updates start with the node."""

    num_credited_updates: int = 0
    """The number of this guest's updates in the run's pools."""
    num_credited_tokens: int = 0
    is_established: bool = False
    """Whether the newest pool that lists this guest says that it is free of the limits on new keys."""
    num_submitted: int = 0
    num_unused: int = 0
    num_unused_in_a_row: int = 0
    last_reason: str = ""
    """Why the last unused update was not used. It is a key of `REASONS`."""
    obstacle: str = ""
    """Why this guest cannot hand over updates now. It is empty, or a key of `OBSTACLES`."""
    hindered_s: float = 0.0
    """For how long there has been an obstacle."""


class ScreenedGuest(msgspec.Struct, frozen=True, kw_only=True):
    """A guest whose updates this sealer has rejected since it started. Its name is untrusted text."""

    id: str
    name: str
    reputation: float
    num_rejected: int
    reason: str
    """Why the last of them was rejected. It is a key of `REASONS`."""
    is_current: bool = True
    """Whether that was the guest's latest update."""


class PoolingStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """How this sealer pools its guests' updates."""

    num_guests: int = 0
    """The number of guests whose reputation this sealer knows, including those of other sealers."""
    num_established: int = 0
    num_queued: int = 0
    """The number of updates that are being downloaded, or wait for the next pool."""
    num_pools: int = 0
    """The number of this sealer's pools in the model."""
    num_withheld: int = 0
    """The number of updates that this sealer has discarded with their whole pool since it started."""
    screened: tuple[ScreenedGuest, ...] = ()
    """Some guests whose updates were rejected. The current cases come first, and then the most frequent ones."""
    outage: str | None = None
    """Why this sealer cannot screen updates now, or None if it can."""


class Reason(NamedTuple):
    """Why an update was not used or taken, as a clause that follows "because", and what the guest can do."""

    cause: str
    hint: str


REASONS = {
    "banned": Reason("the admin has banned this node", "Ask the run's admin why."),
    "rolled back": Reason(
        "the model that it was trained on has been discarded",
        "Training continues on the current model. If this goes on, check that this node reaches its peers.",
    ),
    "finished": Reason("the run's budget is spent", "Stop the node, unless the admin is going to raise the budget."),
    "invalid": Reason("it breaks the run's rules", f"Do not change the run's settings. {advise_upgrade()}"),
    "empty": Reason(
        "it changes almost nothing, compared with the other guests' updates",
        "This machine may be too slow for this run. Check its speed with `spikemesh doctor`.",
    ),
    "oversized": Reason(
        "it is many times as large as the other guests' updates",
        "That can happen once after an outage. If it repeats, check this machine with `spikemesh doctor`.",
    ),
    "copy": Reason(
        "it repeats an update that the run already has",
        "Run only one node with this folder's key, or replace the key with `spikemesh config FOLDER --new-identity`.",
    ),
    "low reputation": Reason(
        "this node's recent updates do not lower the loss on the sealer's data",
        "If the run's validation loss has stopped falling, nothing is wrong with this node. Otherwise, train on the "
        "run's own dataset, and run `spikemesh doctor`. A few good updates restore this node's reputation.",
    ),
    "new key limit": Reason(
        "this node is new, and new guests together get only a small share of each pool",
        "Keep the node running. Its updates still earn reputation, and they all count once it is established.",
    ),
    "harmful": Reason(
        "the pool raised the loss with it, and not without it",
        "This node counts as new again. Train on the run's own dataset and settings, and run `spikemesh doctor`.",
    ),
    "withheld": Reason(
        "the sealer could not check or publish the pool that it was in", "If this goes on, tell the run's admin."
    ),
    "lost": Reason(
        "a sealer has taken it, but no pool with it has arrived",
        "The sealer may have stopped. If this goes on, check your network, and tell the run's admin.",
    ),
}
"""The words for each `Rejection`."""

OBSTACLES = {
    "unreachable": Reason(
        "no sealer answers",
        "Check your network, and ask the run's admin whether a sealer is running. A bucket does not carry a guest's "
        "updates.",
    ),
    "full": Reason("no sealer has a place for another guest", "Keep the node running. It applies again in each round."),
    "undelivered": Reason(
        "no sealer has finished downloading this guest's last update",
        "The sealers may be busy, or your upload may be too slow. If you have limited it, raise the limit "
        "(--max-mbit).",
    ),
}
"""The words for each `Obstacle`."""


def describe_guest_pause(obstacle: str) -> Notice:
    """Return why a guest waits that has trained as much as one update may hold."""
    reason = OBSTACLES[obstacle]
    hint = f"Its work is kept, and training resumes by itself. {reason.hint}"
    text = f"training is paused because {reason.cause}"
    return Notice.warning(Code.PAUSED_FOR_SEALER, text, hint=hint, obstacle=obstacle)


def iter_guest_problems(guest: GuestStatistics) -> Iterator[Notice]:
    """Yield a notice if this guest's work does not count."""
    reason = REASONS.get(guest.last_reason)
    obstacle = OBSTACLES.get(guest.obstacle)
    if obstacle and guest.hindered_s > QUIET_OBSTACLE_S:
        yield Notice.warning(
            Code.NO_SEALER_FOR_GUEST,
            f"this guest has been unable to hand over its work for {format_duration(guest.hindered_s)}, because "
            f"{obstacle.cause}",
            hint=f"The work is kept for its next update, and training pauses once that is full. {obstacle.hint}",
            obstacle=guest.obstacle,
            hindered_s=guest.hindered_s,
        )
    # An honest node never sends an invalid update by chance, so one is enough.
    elif reason and guest.num_unused_in_a_row >= (1 if guest.last_reason == "invalid" else MIN_UNUSED_IN_A_ROW):
        make_notice = Notice.info if guest.last_reason in ("new key limit", "finished") else Notice.warning
        yield make_notice(
            Code.UPDATES_NOT_USED,
            f"your last {format_count(guest.num_unused_in_a_row, 'update')} did not count, most recently because "
            f"{reason.cause}",
            hint=reason.hint,
            reason=guest.last_reason,
            num_in_a_row=guest.num_unused_in_a_row,
        )


def iter_pooling_problems(pooling: PoolingStatistics) -> Iterator[Notice]:
    """Yield a notice if this sealer cannot serve its guests."""
    if pooling.outage is not None:
        yield Notice.warning(
            Code.POOLING_PAUSED,
            "this sealer cannot screen its guests' updates, so they go to the other sealers, if there are any",
            hint=f"It tries again every minute. The error was: {pooling.outage}",
        )

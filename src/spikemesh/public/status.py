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
from spikemesh.utils.units import format_count

MIN_UNUSED_IN_A_ROW = 3
"""A guest is told once this many of its updates in a row were not used. Fewer can happen to any honest guest."""

MIN_USED_SHARE = 0.8
MIN_RECENT_UNUSED = 6
"""A sealer warns if it has used less than this share of its recent updates, and at least this many were not used."""


class GuestStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """What has become of this guest's updates, over the whole run."""

    num_credited_updates: int = 0
    """The number of this guest's updates in the run's aggregates."""
    num_credited_tokens: int = 0
    is_established: bool = False
    """Whether the newest aggregate that lists this guest says that it is free of the limits on new keys."""
    num_submitted: int = 0
    num_pending: int = 0
    """The number of updates that are on their way to a sealer, or wait for its next aggregate."""
    credit_in_s: float | None = None
    """The time within which the next credit is expected. None if the guest has no round, or waits for a sealer."""
    num_unused: int = 0
    num_unused_in_a_row: int = 0
    last_reason: str = ""
    """Why the last unused update was not used, as a key of `REASONS`. "finished" is cleared if the run resumes."""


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


class AggregatorStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """How this sealer aggregates its guests' updates."""

    num_guests: int = 0
    """The number of guests whose reputation this sealer knows, including those of other sealers."""
    num_established: int = 0
    link: str = ""
    """The speeds that this sealer assumes for its connection, as DOWN/UP in Mbit/s."""
    num_slots: int = 0
    """The number of guests that this connection carries."""
    num_taken_slots: int = 0
    num_waiting: int = 0
    """The numbers of guests that have a slot, and that have asked for one in vain during the last round."""
    num_queued: int = 0
    """The number of updates that are being downloaded, or wait for the next aggregate."""
    num_aggregates: int = 0
    """The number of this sealer's aggregates in the model."""
    round_s: float = 0.0
    """The length of this sealer's rounds."""
    round_left_s: float = 0.0
    num_recent: int = 0
    """The number of updates that this sealer has judged in its last 16 rounds."""
    num_recent_used: int = 0
    is_recent_established: bool = False
    """Whether those numbers cover only established guests. They do if any were active."""
    main_reason: str = ""
    """The most frequent reason why those updates were not used. It is empty, or a key of `REASONS`."""
    screened: tuple[ScreenedGuest, ...] = ()
    """Some guests whose updates were rejected. The current cases come first, and then the most frequent ones."""
    outage: str | None = None
    """Why this sealer cannot screen updates now, or None if it can."""

    @property
    def used_share(self) -> float | None:
        """The share of the recent updates that were used, or None if there were none."""
        return self.num_recent_used / self.num_recent if self.num_recent else None

    def describe_use(self) -> str:
        guests = "established guests" if self.is_recent_established else "new guests"
        text = f"{self.used_share or 0:.0%} of {format_count(self.num_recent, 'recent update')} from {guests}"
        return f"{text} (main cause: {self.main_reason})" if self.main_reason else text


class Reason(NamedTuple):
    """Why an update was not used or taken, as a clause that follows "because", and what the guest can do."""

    cause: str
    hint: str


REASONS = {
    "banned": Reason("the admin has banned this node", "Ask the run's admin why."),
    "rolled back": Reason(
        "the model that it was trained on has been discarded",
        "Training continues on the current model. If this continues, check that this node reaches its peers.",
    ),
    "finished": Reason("the run's budget is spent", "Stop the node, unless the admin is going to raise the budget."),
    "invalid": Reason("it breaks the run's rules", f"Do not change the run's settings. {advise_upgrade()}"),
    "copy": Reason(
        "it repeats an update that the run already has",
        "If this continues, check that no other node trains on the same text with the same seed.",
    ),
    "low reputation": Reason(
        "this node's recent updates do not lower the loss on the sealer's data",
        "If the run's validation loss has stopped falling, nothing is wrong with this node. Otherwise, train on the "
        "run's own dataset, and run `spikemesh doctor`. A few good updates restore this node's reputation.",
    ),
    "new key limit": Reason(
        "this node is new, and new guests together get only a small share of each aggregate",
        "Keep the node running. Its updates still earn reputation, and they all count once it is established.",
    ),
    "scaled down": Reason(
        "the sealer scaled it to less than a quarter. It is far larger than those of other guests, resembles them, or "
        "scores lower",
        "A card that is many times faster than the others is better used as a member, so ask the run's admin for an "
        "invite. Otherwise, train on the run's own dataset, and run `spikemesh doctor`.",
    ),
    "harmful": Reason(
        "the aggregate raised the loss with it, and not without it",
        "This node counts as new again. Train on the run's own dataset and settings, and run `spikemesh doctor`.",
    ),
    "withheld": Reason(
        "the sealer withheld the whole aggregate. Usually the admin has just banned another node or removed updates. "
        "More rarely, the aggregate failed the sealer's checks",
        "If this continues, tell the run's admin. The sealer's log has the cause.",
    ),
    "lost": Reason(
        "a sealer has taken it, but no aggregate with it has arrived",
        "The sealer may have stopped. If this continues, check your network, and tell the run's admin.",
    ),
}
"""The words for each `Rejection`."""

OBSTACLES = {
    "unreachable": Reason(
        "no sealer answers",
        "Check your network, and ask the run's admin whether a sealer is running, and what its status says. A bucket "
        "does not carry a guest's updates.",
    ),
    "full": Reason("no sealer has a slot for another guest", "Keep the node running. It applies again in each round."),
    "behind": Reason(
        "this node is still downloading the newest aggregates",
        "If this repeats, your connection or the sealer's is too slow. The run's admin can make the rounds longer.",
    ),
    "undelivered": Reason(
        "no sealer has finished downloading this guest's last update",
        "The sealers may be busy, or your upload may be too slow. If you have limited it, raise the limit "
        "(--max-mbit).",
    ),
    "unused": Reason("no sealer uses this guest's updates", "It then trains a few rounds, to see whether they count."),
}
"""The words for each `Obstacle`."""


def describe_guest_pause(obstacle: str) -> Notice:
    """Return why a guest is paused."""
    reason = OBSTACLES[obstacle]
    hint = f"Training resumes by itself. {reason.hint}"
    text = f"training is paused because {reason.cause}"
    return Notice.warning(Code.PAUSED_FOR_AGGREGATOR, text, hint=hint, obstacle=obstacle)


def iter_guest_problems(guest: GuestStatistics) -> Iterator[Notice]:
    """Yield a notice if this guest's work does not count."""
    reason = REASONS.get(guest.last_reason)
    # An honest node never sends an invalid update by chance, so one is enough.
    if reason and guest.num_unused_in_a_row >= (1 if guest.last_reason == "invalid" else MIN_UNUSED_IN_A_ROW):
        make_notice = Notice.info if guest.last_reason in ("new key limit", "finished") else Notice.warning
        yield make_notice(
            Code.UPDATES_NOT_USED,
            f"your last {format_count(guest.num_unused_in_a_row, 'update')} did not count, most recently because "
            f"{reason.cause}",
            hint=reason.hint,
            reason=guest.last_reason,
            num_in_a_row=guest.num_unused_in_a_row,
        )


def is_much_unused(aggregator: AggregatorStatistics) -> bool:
    """Return whether a sealer has left more of the recent updates unused than chance explains."""
    num_unused = aggregator.num_recent - aggregator.num_recent_used
    return num_unused >= MIN_RECENT_UNUSED and aggregator.num_recent_used < MIN_USED_SHARE * aggregator.num_recent


def iter_aggregator_problems(aggregator: AggregatorStatistics) -> Iterator[Notice]:
    """Yield a notice if this sealer cannot serve its guests, or leaves much of their work unused."""
    if aggregator.outage is not None:
        yield Notice.warning(
            Code.AGGREGATION_PAUSED,
            "this sealer cannot screen its guests' updates, so they go to the other sealers, if there are any",
            hint=f"It tries again every minute. The error was: {aggregator.outage}",
        )
    if aggregator.num_waiting and aggregator.num_taken_slots >= aggregator.num_slots:
        yield Notice.info(
            Code.GUESTS_WAITING,
            f"guests are waiting, because a connection of {aggregator.link} Mbit/s carries only {aggregator.num_slots}",
            hint="If yours is faster, start this node with --link DOWN/UP, and check --max-mbit. Longer rounds or "
            "another sealer also add slots. With the run's options, `spikemesh plan --public` says how many.",
            num_slots=aggregator.num_slots,
        )
    if is_much_unused(aggregator) and aggregator.main_reason != "new key limit":  # That limit ends by itself.
        yield Notice.warning(
            Code.GUEST_WORK_UNUSED,
            f"this sealer has used only {aggregator.describe_use()}",
            hint="If other sealers use more, check this one's text (--eval-data), and run `spikemesh doctor`. "
            "Otherwise check that the validation loss still falls, and see whom `spikemesh status FOLDER` lists "
            "as screened out.",
            share=aggregator.used_share,
            reason=aggregator.main_reason,
        )

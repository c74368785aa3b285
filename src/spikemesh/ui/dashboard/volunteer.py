"""What the dashboard's first view tells a volunteer. It must be clear without the glossary.

The node's notices are precise, and use the project's terms. They stay in the page's details.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from spikemesh.notices import Code, Notice
from spikemesh.run.admin.applicants import format_key_code
from spikemesh.run.admin.credits import rank_workers
from spikemesh.run.admin.history import Member
from spikemesh.run.config.parsing import format_timestamp
from spikemesh.run.monitor.public_statistics import AggregatorStatistics, TokenSum
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.run.pause import Pause


class Activity(msgspec.Struct, frozen=True):
    """One sentence on what the PC is doing and why, and what its owner can do. Commands are in backticks."""

    text: str
    advice: str = ""
    is_working: bool = False

    def fill_in(self, fields: Mapping[str, object]) -> Activity:
        """Replace the names in braces."""
        return Activity(self.text.format_map(fields), self.advice.format_map(fields))


class Credit(msgspec.Struct, frozen=True):
    """A worker's tokens in the model, their share of all workers' tokens, and its rank from 1, if it has one."""

    num_tokens: int = 0
    share: float = 0.0
    rank: int | None = None
    num_ranked: int = 0


class Tokens(msgspec.Struct, frozen=True, kw_only=True):
    """Where the trained tokens of this PC are, or those of all volunteers on the organizer's."""

    heading: str
    num_trained: int
    num_credited: int
    num_pending: int
    unused: tuple[tuple[int, str], ...]
    """Pairs of tokens and a reason."""
    used_share: float | None = None
    """On the organizer's PC, the share of the recent tokens that it has used."""


BY_ITSELF = "Leave spikemesh running. It goes on by itself."
ASK_ORGANIZER = "The details below say more. If you think that this is a mistake, ask the organizer."

STARTING = Activity("Your PC is getting ready to train.")
NO_SLOT = Activity("Your PC is waiting for its turn, because the organizer can take no more PCs right now.", BY_ITSELF)
SEND_CODE = "Send the organizer this code"
NO_APPROVAL = Activity(
    "Your PC is waiting for the organizer's approval.",
    "{request} and leave spikemesh running. It starts by itself once it is approved. Your code: `{code}`",
)
NO_ORGANIZER = Activity(
    "Your PC is waiting, because it cannot reach the organizer's computer.",
    f"That computer may be asleep, or your network may be down. {BY_ITSELF}",
)
OTHER_VERSION = Activity(
    "Your PC cannot take part, because the organizer uses another version of spikemesh.",
    "Stop spikemesh, and repeat the install command on the organizer's page.",
)

STEPS_OF_STARTING = {
    Code.REQUESTING_RUN: Activity("Your PC is contacting the organizer's computer."),
    Code.WAITING_FOR_RUN: NO_ORGANIZER,
    Code.OTHER_VERSION: OTHER_VERSION,
    Code.WAITING_FOR_SLOT: NO_SLOT,
    Code.WAITING_FOR_INVITE: NO_APPROVAL,
    Code.DOWNLOADING_INITIAL_WEIGHTS: Activity("Your PC is downloading the model, so that it can train it."),
    Code.NODE_STARTED: STARTING,
}
"""A starting node has no statistics yet, so its newest event of these kinds says what it does."""

OBSTACLES = {
    "unreachable": NO_ORGANIZER,
    "other version": OTHER_VERSION,
    "full": NO_SLOT,
    "behind": Activity("Your PC is downloading the others' latest work, before it trains on.", BY_ITSELF),
    "undelivered": Activity("Your PC is sending its latest work to the organizer, before it trains on.", BY_ITSELF),
    "unused": Activity(
        "Your PC is taking a break, because the organizer's computer has not used its latest work.",
        "It tries again by itself. The details below say why the work was not used.",
    ),
}
"""Why a guest waits for its aggregator, by the field "obstacle" of the notice."""

PAUSES = {
    Code.PAUSED_OUTSIDE_HOURS: Activity("Your PC is waiting until {next_start}, because of the hours that you chose."),
    Code.PAUSED_ON_BATTERY: Activity(
        "Your PC is not training, because it runs on its battery.", "Plug it in to go on."
    ),
    Code.PAUSED_WHILE_BUSY: Activity(
        "Your PC is not training, because a game or another program needs it.", "It goes on a minute after that ends."
    ),
    Code.PAUSED_FOR_MEMORY: Activity(
        "Your PC is not training, because other programs need the memory of its graphics card.", BY_ITSELF
    ),
    Code.GPU_LOST: Activity("Your PC is waiting for its graphics card, which has stopped responding.", BY_ITSELF),
    Code.PAUSED_FOR_DATA: Activity("Your PC is waiting for the text that the model learns from.", BY_ITSELF),
    Code.PAUSED_FOR_HARM: Activity(
        "Your PC is not training, because something has gone wrong with the model, which the organizer must repair.",
        BY_ITSELF,
    ),
    Code.PAUSED_BUDGET_FULL: Activity(
        "Your PC is waiting for the organizer's computer, because the disk space that it may use is full.", BY_ITSELF
    ),
    Code.PAUSED_NOT_MEMBER: Activity("Your PC is not training, because it has no permission to.", ASK_ORGANIZER),
    Code.PAUSED_FOR_CONSENT: Activity(
        "Your PC is waiting for your consent, because taking part now needs more disk space or traffic.",
        "The details below have the new figures, and the command with which you agree.",
    ),
    Code.RESTING: Activity(
        "Your PC stays offline until {until}, because it has reached your limit of traffic for this month.",
        "It goes on at once if you raise the limit.",
    ),
    Code.CATCHING_UP_AFTER_DAMAGE: Activity(
        "Your PC is downloading the model again, because its own copy was damaged.", BY_ITSELF
    ),
}
"""Why a node does not train. A text may name the fields of the notice."""

UNUSED = {
    "banned": "the organizer has banned the PC",
    "rolled back": "the organizer went back to an earlier model while they were on their way",
    "finished": "the model was finished before they arrived",
    "invalid": "they were not sent as the rules require",
    "copy": "they had been sent before",
    "low reputation": "they did not seem to improve the model",
    "harmful": "they made the model worse",
    "withheld": "the organizer's computer could not add them to the model at that moment",
    "lost": "they were sent but never credited, usually because the organizer's computer stopped",
    "removed": "the model that had them was replaced by one without them",
    "over the limit": "the organizer has shortened the training, so that less counts at a time",
    "discarded": "the PC started over from the shared model before it had sent them",
    "not saved": "spikemesh ended before it could save them",
}
"""Why tokens were not used, by their `Rejection`."""


def describe_activity(
    stats: NodeStatistics | None, health: Notice, starting: Activity | None, pause: Pause | None, *, is_worker: bool
) -> Activity:
    """Say what a node is doing.

    Args:
        health: The result of `diagnose`.
        starting: The result of `describe_start`, if the node has such an event that is newer than its statistics.
        pause: The pause that the owner has asked for, if any.
        is_worker: Whether the node's options let it train.
    """
    if health.code is Code.CRASHED:
        return Activity("Your PC is not helping, because spikemesh has stopped unexpectedly.", health.hint)
    if health.code in (Code.STOPPED, Code.NEVER_STARTED):
        return Activity("Your PC is not helping, because spikemesh is not running.", health.hint)
    if health.code is Code.RESTING:
        return _describe_pause(health)
    if starting is not None:
        return starting
    if stats is None:
        return STARTING
    if health.code is Code.UNRESPONSIVE:
        return Activity("Your PC is getting ready to train, or is stuck.", "If this lasts, restart spikemesh.")
    if stats.hold is not None:
        return _describe_pause(stats.hold)
    if health.code is Code.NO_LONGER_MEMBER:
        return PAUSES[Code.PAUSED_NOT_MEMBER]

    worker = stats.worker
    if stats.progress >= 1:
        return Activity("Your PC has nothing left to train, because the model is finished.", "Thank you for helping!")
    if worker is None and stats.role == "aggregator":
        return _describe_collecting(stats.aggregator)
    if worker is None and not (is_worker and stats.can_generate and stats.role != "follower"):
        return Activity("Your PC is passing the others' work on, and does not train the model itself.")
    if pause is not None and worker is not None and worker.state == "training":
        return Activity("Your PC is finishing a last step, because you have paused it.")
    if pause is not None:
        advice = "It still receives the others' work."
        if pause.for_s is not None:
            advice += f" The pause ends at {format_timestamp(pause.since_s + pause.for_s, stats.time_s)}."
        return Activity("Your PC is not training, because you have paused it.", advice)
    if worker is None:
        return STARTING
    if worker.pause_reason is not None and worker.pause_reason.code is not Code.PAUSED_ON_REQUEST:
        return _describe_pause(worker.pause_reason)
    if worker.state != "training":
        return STARTING
    if health.code is Code.UPDATES_NOT_USED:
        return Activity("Your PC is training, but its latest work was not used.", "The details below say why.")
    return Activity("Your PC is training the model, so that it learns to write better.", is_working=True)


def _describe_collecting(aggregator: AggregatorStatistics | None) -> Activity:
    if aggregator is None or aggregator.outage is not None:
        return Activity("Your PC cannot add the volunteers' work to the model right now.")
    if aggregator.is_idle:
        return Activity(
            "Nobody is training, so the model is not learning.", "Share your link, and leave spikemesh running."
        )
    if aggregator.is_much_unused:
        amount = "much" if aggregator.num_recent_used_tokens else "all"
        return Activity(f"Volunteers are training, but {amount} of their recent work has gone unused.")
    return Activity("Your PC is collecting the volunteers' work, and adding it to the model.", is_working=True)


def describe_tokens(stats: NodeStatistics) -> Tokens | None:
    """Return the sum of a guest or of an aggregator's guests, once they have trained."""
    tokens: TokenSum | None = stats.guest if stats.aggregator is None else stats.aggregator.tokens
    if tokens is None or not tokens.num_trained_tokens:
        return None
    return Tokens(
        heading="Your tokens" if stats.aggregator is None else "The volunteers' tokens",
        num_trained=tokens.num_trained_tokens,
        num_credited=tokens.num_credited_tokens,
        num_pending=tokens.num_pending_tokens,
        unused=tuple((count, UNUSED.get(reason, reason)) for reason, count in tokens.unused_tokens.items()),
        used_share=None if stats.aggregator is None else stats.aggregator.used_share,
    )


def describe_start(code: Code, key: str, request: str = "") -> Activity:
    """Say what a node with this public key does after an event in `STEPS_OF_STARTING`."""
    return STEPS_OF_STARTING[code].fill_in({"code": format_key_code(key), "request": request or SEND_CODE})


def _describe_pause(reason: Notice) -> Activity:
    if reason.code is Code.WAITING_FOR_INVITE:
        return describe_start(reason.code, reason.fields["key"], reason.fields["request"])
    if reason.code is Code.PAUSED_FOR_AGGREGATOR:
        return OBSTACLES[reason.fields["obstacle"]]
    activity = PAUSES.get(reason.code, Activity("Your PC is not training at the moment.", "The details below say why."))
    return activity.fill_in(reason.fields)


def measure_credit(members: Sequence[Member], key: str) -> Credit:
    """Return what the worker with this key, in hex, has contributed. Its rank is that on the run's public page."""
    ranked = [member.key for member in rank_workers(members)]
    num_tokens = sum(member.num_tokens for member in members if member.key == key)
    total_tokens = sum(member.num_tokens for member in members)
    rank = ranked.index(key) + 1 if key in ranked else None
    return Credit(num_tokens, num_tokens / max(1, total_tokens), rank, len(ranked))

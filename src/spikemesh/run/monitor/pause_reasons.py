"""The reasons for which training can be paused. `spikemesh.run.pause` puts them into words."""

from __future__ import annotations

from typing import Literal

import msgspec


class _Reason(msgspec.Struct, frozen=True, tag_field="cause"):
    """The superclass of the reasons below. In JSON, "cause" tells them apart."""


class Requested(_Reason, frozen=True, tag="requested"):
    """The user paused training at Unix time `since_s`, for `for_s` seconds or else until they resume it."""

    since_s: float
    for_s: float | None = None


class OutsideHours(_Reason, frozen=True, tag="outside_hours"):
    """The node trains only during certain hours. They begin again at the local time `next_start`, such as "22:00"."""

    next_start: str


class MachineBusy(_Reason, frozen=True, tag="machine_busy"):
    """The node trains only while other programs leave the CPU idle."""


class NotMember(_Reason, frozen=True, tag="not_member"):
    """The node's role does not allow it to publish updates."""

    role: Literal["follower", "invited", "revoked", "banned"]


class BudgetFull(_Reason, frozen=True, tag="budget_full"):
    """The node's disk budget is full of updates that have not been sealed yet."""


class AwaitingVerdict(_Reason, frozen=True, tag="awaiting_verdict"):
    """This guest waits for a sealer to validate its last update. `answer` is that node's own explanation."""

    is_sealer_reachable: bool
    answer: str = ""


PauseReason = Requested | OutsideHours | MachineBusy | NotMember | BudgetFull | AwaitingVerdict


def find_role_pause(role: str) -> NotMember | None:
    """Return the reason why a node with this role cannot train, or None if it can."""
    match role:
        case "follower" | "invited" | "revoked" | "banned":
            return NotMember(role)
    return None

"""Select the guests that `spikemesh admin ban-guests` bans.

Only keys that an aggregate has credited can be selected. A key that has proved nothing looks like any volunteer who
waits, and costs nothing to replace, so the admin closes the run to those instead.
"""

from __future__ import annotations

from fnmatch import fnmatchcase
from itertools import takewhile
from typing import NamedTuple

from spikemesh.run.admin.history import Member, list_members
from spikemesh.swarm.crdt import RecordSet
from spikemesh.swarm.crdt.credit import Credit, add_up_credit


class GuestFilter(NamedTuple):
    """The conditions that a guest must all meet. None does not restrict anything.

    Attributes:
        name: A pattern with the wildcards of a shell. Letter case does not matter.
        fewer_tokens: The guest's credit is below this.
        since_s: All its credit is in aggregates that were signed at this Unix time or later.
        only_failed: Whether it must have lost its standing, through useless or harmful updates.
    """

    name: str | None = None
    fewer_tokens: int | None = None
    since_s: float | None = None
    only_failed: bool = False

    def matches(self, guest: Member, recent: Credit) -> bool:
        """Return whether a guest meets all conditions, given its `recent` credit from `since_s` on."""
        if self.name is not None and not fnmatchcase(guest.name.casefold(), self.name.casefold()):
            return False
        if self.fewer_tokens is not None and guest.num_tokens >= self.fewer_tokens:
            return False
        if self.since_s is not None and not 0 < guest.num_updates <= recent.num_updates:
            return False
        return not (self.only_failed and guest.standing == "established")


def select_guests(records: RecordSet, conditions: GuestFilter) -> tuple[bytes, ...]:
    """Return the keys of the guests that meet the `conditions`, except those that are invited or already banned."""
    recent: dict[bytes, Credit] = {}
    since_s = conditions.since_s
    if since_s is not None:
        # A member's clock may be wrong, so only the aggregators' clocks say where to stop.
        bodies = (record.body for record in records.iter_newest(len(records)) if record.share)
        aggregates = (body for body in bodies if body.aggregate is not None)
        recent = add_up_credit(takewhile(lambda body: body.time_s >= since_s, aggregates))

    keys = []
    for member in list_members(records):
        key = bytes.fromhex(member.key)
        is_stranger = member.role == "guest" and key not in records.roster.invited_guests
        if is_stranger and conditions.matches(member, recent.get(key, Credit())):
            keys.append(key)
    return tuple(keys)

"""Select the guests that `spikemesh admin ban-guests` bans.

Only keys that an aggregate has credited can be selected, and the approvals that the open door has given. Any other key
looks like any volunteer who waits.
"""

from __future__ import annotations

from fnmatch import fnmatchcase
from itertools import takewhile
from typing import NamedTuple

from spikemesh.errors import ModerationError
from spikemesh.run.admin.history import Member, list_members
from spikemesh.swarm.crdt import RecordSet, Settings
from spikemesh.swarm.crdt.credit import Credit, add_up_credit
from spikemesh.swarm.crdt.guest_list import Approval, derive_code
from spikemesh.swarm.crdt.moderation import BanGuests, Steer
from spikemesh.utils.units import ID_DIGITS


class GuestFilter(NamedTuple):
    """The conditions that a guest must all meet. None does not restrict anything.

    Attributes:
        name: A pattern with the wildcards of a shell. Letter case does not matter.
        fewer_tokens: The guest's credit is below this.
        since_s: All its credit is in aggregates that were signed at this Unix time or later.
        only_failed: Whether it must have lost its standing, through useless or harmful updates.
        only_open_door: Whether it must have come in while the run was open.
    """

    name: str | None = None
    fewer_tokens: int | None = None
    since_s: float | None = None
    only_failed: bool = False
    only_open_door: bool = False

    def matches(self, guest: Member, recent: Credit) -> bool:
        """Return whether a guest meets all conditions, given its `recent` credit from `since_s` on."""
        if self.name is not None and not fnmatchcase(guest.name.casefold(), self.name.casefold()):
            return False
        if self.fewer_tokens is not None and guest.num_tokens >= self.fewer_tokens:
            return False
        if self.since_s is not None and not 0 < guest.num_updates <= recent.num_updates:
            return False
        if self.only_open_door and not guest.is_from_open_door:
            return False
        return not (self.only_failed and guest.standing == "established")


def select_guests(records: RecordSet, conditions: GuestFilter, *, retract: bool) -> BanGuests:
    """Return the ban of the guests that meet the `conditions`. It spares those whom the admin has invited by name."""
    recent: dict[bytes, Credit] = {}
    since_s = conditions.since_s
    if since_s is not None:
        # A member's clock may be wrong, so only the aggregators' clocks say where to stop.
        bodies = (record.body for record in records.iter_newest(len(records)) if record.share)
        aggregates = (body for body in bodies if body.aggregate is not None)
        recent = add_up_credit(takewhile(lambda body: body.time_s >= since_s, aggregates))

    guest_list = records.roster.guest_list
    keys = []
    for member in list_members(records):
        key = bytes.fromhex(member.key)
        is_stranger = member.role == "guest" and not guest_list.approvals.get(derive_code(key), Approval(b"")).name
        if is_stranger and conditions.matches(member, recent.get(key, Credit())):
            keys.append(key)

    codes = set[bytes]()
    if conditions == GuestFilter(only_open_door=True):  # Nothing else is known of a guest without credit.
        codes = {code for code, approval in guest_list.approvals.items() if approval.opening is not None}
    return BanGuests(tuple(keys), retract, tuple(codes - guest_list.withdrawn - set(map(derive_code, keys))))


def lift_limit(records: RecordSet, key: bytes, *, undo: bool) -> Steer:
    """Return the action after which the guest `key` counts for all its tokens, or with `undo` no longer does."""
    keys = set(records.roster.settings.unlimited_guests or ())
    name = key.hex()[:ID_DIGITS]
    if undo != (key in keys):
        raise ModerationError(f"the limit of {name} is {'not' if undo else 'already'} lifted, so nothing was changed.")
    if not undo and (not records.roster.genesis.is_public or records.is_member(key)):
        raise ModerationError(f"{name} is no guest, so its tokens have no such limit.")
    return Steer(Settings(unlimited_guests=tuple(sorted(keys ^ {key}))))

"""Who may be a guest of a public run: approvals, vouchers and the door. See docs/design/admission.md.

The admin's decisions name keys by their codes, so a key can be approved before any node has heard of it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

import msgspec
from blake3 import blake3

CODE_BYTES = 9
"""To take over any of 4,096 posted codes, an attacker must try 2**60 keys, which takes a gaming GPU a million days."""

MAX_CARRIED_VOUCHERS = 4096
MAX_APPLY_AT_CHARS = 200
MAX_PCS = 1000
"""The most PCs that one voucher, or one limited opening of the door, admits."""


def derive_code(key: bytes) -> bytes:
    """Return the short hash by which the admin approves a public key."""
    return blake3(b"spikemesh/4 code\0" + key).digest(CODE_BYTES)


class Approval(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Lets the key with this code be a guest.

    Attributes:
        name: The name under which the admin can withdraw it, or "".
        voucher: The code of the voucher that the key has shown, or b"".
        opening: If the key has come through the open door, the number of the steering that opened it, or 0 for the
            genesis.
    """

    code: bytes
    name: str = ""
    voucher: bytes = b""
    opening: int | None = None


class Voucher(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The first `num_pcs` nodes that show a `Proof` by the key with this code get an approval.

    That key is the secret of a personal link, which has a `name`, or a guest's key from an earlier run.
    """

    code: bytes
    num_pcs: int = 1
    name: str = ""


class GuestChanges(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """The part of a decision that says who may be a guest. `withdrawn` has the codes of approvals and vouchers."""

    approvals: tuple[Approval, ...] = ()
    vouchers: tuple[Voucher, ...] = ()
    withdrawn: tuple[bytes, ...] = ()


class Door(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Whether keys may come in without having been approved.

    Attributes:
        max_guests: The most keys that this opening admits. Each gets an approval, so that all nodes can count them.
        until_s: The Unix time at which it ends. Only an opening with `max_guests` has one.
    """

    is_open: bool = False
    max_guests: int | None = None
    until_s: int | None = None

    @property
    def admits_all(self) -> bool:
        return self.is_open and self.max_guests is None


class AdmissionRules(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Whom a public run admits at its start.

    Attributes:
        is_open: Whether it admits everybody.
        apply_at: Where volunteers should post their codes, such as the URL of a forum's thread.
        vouchers: One for each approved guest of the run that this one continues.
    """

    is_open: bool = False
    apply_at: str = ""
    vouchers: tuple[Voucher, ...] = ()


class Opening(NamedTuple):
    """A state of the door, and the number of the steering that has set it."""

    number: int
    door: Door


class GuestList:
    """The combined effect of all decisions on who may be a guest.

    Args:
        withdrawn: The codes of the approvals and vouchers that have been withdrawn, and those of the banned keys.
        openings: Each state that the door has had, oldest first.

    Attributes:
        approvals: The approvals by code, including the withdrawn ones.
        vouchers: The same for the vouchers.
        withdrawn: The codes that are out for good. They include those that a withdrawn voucher has admitted.
        door: The current state of the door.
        opening: The number of the newest steering that has opened the door, or None if it was never open.
    """

    def __init__(
        self,
        approvals: Iterable[Approval],
        vouchers: Iterable[Voucher],
        withdrawn: Iterable[bytes],
        openings: list[Opening],
    ) -> None:
        # An approval by hand replaces one from the door or from a voucher.
        weakest_first = sorted(approvals, key=lambda approval: (approval.opening is None, not approval.voucher))
        self.approvals = {approval.code: approval for approval in weakest_first}
        self.vouchers = {voucher.code: voucher for voucher in vouchers}
        named = frozenset(withdrawn)
        self.withdrawn = named | {code for code, approval in self.approvals.items() if approval.voucher in named}
        self.door = openings[-1].door
        self.opening = max((number for number, door in openings if door.is_open), default=None)
        uses = {(approval.code, approval.voucher or approval.opening) for approval in weakest_first}
        self._num_uses = Counter(source for _, source in uses)

    def count_uses(self, source: bytes | int | None) -> int:
        """Return how many keys the voucher with this code, or the opening with this number, has ever admitted."""
        return self._num_uses[source]

    def has_room(self, now_s: float, num_unsigned: int = 0) -> bool:
        """Return whether the door admits another key at this Unix time, after `num_unsigned` that have just come in."""
        door = self.door
        if door.max_guests is not None and self.count_uses(self.opening) + num_unsigned >= door.max_guests:
            return False
        return door.is_open and (door.until_s is None or now_s < door.until_s)

    def find_approval(self, key: bytes) -> Approval | None:
        """Return the approval of a key, unless it has none or has lost it."""
        code = derive_code(key)
        return None if code in self.withdrawn else self.approvals.get(code)

    def is_approved(self, key: bytes) -> bool:
        """Return whether the admin has chosen this key, by its code or by a voucher, and not only let it in."""
        approval = self.find_approval(key)
        return approval is not None and approval.opening is None

    def list_unused_carried(self) -> list[bytes]:
        """Return the codes of the guests from an earlier run that have not come to this one."""
        return [code for code, voucher in self.vouchers.items() if not voucher.name and not self.count_uses(code)]

    def find_named(self, name: str) -> Approval | Voucher | None:
        """Return the approval or the personal link with this name, even if it is withdrawn."""
        entries: list[Approval | Voucher] = [*self.approvals.values(), *self.vouchers.values()]
        return next((entry for entry in entries if name and entry.name == name), None)

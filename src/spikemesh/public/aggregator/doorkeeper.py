"""Decide whether a key that asks an aggregator may be its guest, and remember those that must wait for approval.

Vouchers and a limited opening admit a number of keys. Only an aggregator with the admin key counts those, by signing an
approval for each, so the count is the same on all nodes and survives a lost disk. See docs/design/admission.md.
"""

from __future__ import annotations

import asyncio
import contextlib

from spikemesh.errors import ModerationError
from spikemesh.public.limits import MIN_GRACE_S, get_round_s
from spikemesh.public.protocol import Submission
from spikemesh.run.admin.applicants import MAX_APPLICANTS, Applicant, WaitingList
from spikemesh.swarm.clock import give_up_after
from spikemesh.swarm.codec import is_valid_proof
from spikemesh.swarm.codec.codes import format_code
from spikemesh.swarm.codec.decisions import MAX_ROSTER_BYTES, count_roster_bytes
from spikemesh.swarm.crdt import Proof
from spikemesh.swarm.crdt.guest_list import Approval, derive_code
from spikemesh.swarm.crdt.moderation import Approve
from spikemesh.swarm.node import Node

MAX_AUTOMATIC_BYTES = MAX_ROSTER_BYTES // 4
"""Strangers cause approvals only while the decisions are smaller than this, so the admin has room to ban them."""

MIN_SIGNING_PERIOD_S = 10.0
"""Each decision makes nodes exchange their rosters, so approvals are signed at most this often, and once per round."""


class Doorkeeper:
    """Admits keys to one aggregator. Use it only in the event loop."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._start_time_s = node.clock.time_s()
        self._unsigned: dict[bytes, Approval] = {}  # By key. These keys are admitted already.
        self._has_unsigned = asyncio.Event()
        self._owners: dict[bytes, bytes] = {}  # The first key that has used each approval, by code.
        self._applicants: dict[bytes, Applicant] = {}
        self._heard_s: dict[bytes, float] = {}  # When each applicant last asked, the longest silent first.
        self._overflow_s: float | None = None

    def is_admitted(self, key: bytes) -> bool:
        """Return whether `key` may have a slot."""
        records = self._node.ledger.records
        if key in self._unsigned:
            return key not in records.roster.banned
        # Two keys of one owner can share a code, after 2**36 tries. That must not double their weight.
        approval = records.roster.guest_list.find_approval(key)
        if approval is not None and self._owners.setdefault(approval.code, key) != key:
            return False
        return records.admits_guest(key)

    def is_approved(self, key: bytes) -> bool:
        """Return whether `key` comes before those that the open door has let in."""
        if key in self._unsigned:
            return self._unsigned[key].opening is None
        return self._node.ledger.roster.guest_list.is_approved(key)

    def receive(self, key: bytes, submission: Submission) -> None:
        """Admit a key that asks for a slot if its voucher or the door allows that. Otherwise list it as waiting."""
        roster = self._node.ledger.roster
        code = derive_code(key)
        if code in roster.guest_list.withdrawn:
            return
        if not self.is_approved(key) and key not in self._unsigned and self._node.admin is not None:
            approval = self._redeem(key, submission.voucher)
            if approval is None and not self.is_admitted(key):
                approval = self._pass_door(code)
            if approval is not None and count_roster_bytes(roster) < MAX_AUTOMATIC_BYTES:
                self._unsigned[key] = approval
                self._has_unsigned.set()
        if self.is_admitted(key):
            self._forget(key)
        else:
            self._note_applicant(key, submission.name)

    def _redeem(self, key: bytes, proof: Proof | None) -> Approval | None:
        if proof is None:
            return None
        ledger = self._node.ledger
        guest_list = ledger.roster.guest_list
        code = derive_code(proof.invite)
        if proof.invite != ledger.genesis.admin:  # The admin's own PCs are not counted.
            voucher = guest_list.vouchers.get(code)
            if voucher is None or code in guest_list.withdrawn:
                return None
            if guest_list.count_uses(code) + self._count_unsigned(code) >= voucher.num_pcs:
                return None
        return Approval(derive_code(key), voucher=code) if is_valid_proof(proof, ledger.run_id, key) else None

    def _pass_door(self, code: bytes) -> Approval | None:
        guest_list = self._node.ledger.roster.guest_list
        if not guest_list.has_room(self._node.clock.time_s(), self._count_unsigned(guest_list.opening)):
            return None
        return Approval(code, opening=guest_list.opening)

    def _count_unsigned(self, source: bytes | int | None) -> int:
        return sum(source == (approval.voucher or approval.opening) for approval in self._unsigned.values())

    async def run(self) -> None:
        """Sign the approvals of the admitted keys until canceled. Call `sign` afterward."""
        while True:
            await self._has_unsigned.wait()
            await self.sign()
            await self._wait_for_next_batch()

    async def _wait_for_next_batch(self) -> None:
        """Wait for a round, or until the door changes. An admin who closes it may want to ban all who have come in."""
        ledger = self._node.ledger
        door = ledger.roster.guest_list.door
        async with give_up_after(max(MIN_SIGNING_PERIOD_S, get_round_s(ledger.records))):
            await self._node.admission.wait_for(lambda: ledger.roster.guest_list.door != door)

    async def sign(self) -> None:
        """Record the keys that were admitted since the last call, in one decision."""
        self._has_unsigned.clear()
        batch = dict(self._unsigned)
        if batch and self._node.admin is not None:
            with contextlib.suppress(ModerationError):  # The admin has approved or banned them all meanwhile.
                await self._node.admin.apply(Approve(tuple(batch.values())))
        for key in batch:
            del self._unsigned[key]

    # --- The waiting list

    @property
    def num_applicants(self) -> int:
        self._forget_silent()
        return len(self._applicants)

    def list_applicants(self) -> WaitingList:
        """Return the keys that wait for approval, those that have waited longest first."""
        self._forget_silent()
        overflow_s = self._overflow_s
        return WaitingList(
            applicants=tuple(applicant for key, applicant in self._applicants.items() if not self.is_admitted(key)),
            has_overflowed=overflow_s is not None and self._node.clock.monotonic_s() < overflow_s + MIN_GRACE_S,
            backlog_until_s=self._start_time_s + MIN_GRACE_S,
        )

    def _note_applicant(self, key: bytes, name: str) -> None:
        now_s = self._node.clock.monotonic_s()
        self._forget_silent()
        if key not in self._applicants:
            if len(self._applicants) >= MAX_APPLICANTS:  # A flood must not displace those who came before it.
                self._overflow_s = now_s
                return
            since_s = self._node.clock.time_s()
            self._applicants[key] = Applicant(code=format_code(derive_code(key)), name=name, since_s=since_s)
        self._heard_s.pop(key, None)
        self._heard_s[key] = now_s

    def _forget_silent(self) -> None:
        oldest_s = self._node.clock.monotonic_s() - MIN_GRACE_S
        while self._heard_s and self._heard_s[key := next(iter(self._heard_s))] < oldest_s:
            self._forget(key)

    def _forget(self, key: bytes) -> None:
        self._applicants.pop(key, None)
        self._heard_s.pop(key, None)

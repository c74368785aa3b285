"""Account for every token that a guest trains.

    training -> in the weights -> in a signed fragment -> credited
                      |                    |                 |
                      +--------------------+-----------------+--> not used, by reason

Tokens only move between these places, so their sum is what the guest has trained. Only the run's records give credit,
whatever an aggregator says. They list a guest once per round and do not name its fragments, so credit is an *advance*
until the fragments that it may be for are settled. What the advance does not cover by then is lost.

A token must reach the model in each of the F fragments, so everything here is counted in *parts* of 1/F tokens.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

import msgspec

from spikemesh.errors import StoreError
from spikemesh.public.guest.outbox import Outbox
from spikemesh.public.limits import get_max_update_tokens
from spikemesh.public.protocol import Rejection, TokenReport
from spikemesh.swarm.codec.canonical import encode, parse
from spikemesh.swarm.crdt import RecordSet, Update, derive_aggregate_key
from spikemesh.swarm.node import Node

ACCOUNT_KEY = "tokens"


class FragmentId(NamedTuple):
    seq: int
    fragment: int


class _Signed(msgspec.Struct, kw_only=True):
    """A fragment whose fate is unknown.

    Attributes:
        awaited_seq: This aggregate of `aggregator`, or an earlier one, will hold the fragment.
        delivered_s: The `Clock.boottime_s` since which its credit is awaited, or None while it is in the outbox.
    """

    id: FragmentId
    num_parts: int
    rollback_id: int
    aggregator: bytes | None = None
    awaited_seq: int = 0
    delivered_s: float | None = None


class _Balances(msgspec.Struct, kw_only=True):
    """What is saved. `advance` is in both `credited` and `signed`, and `unused` has the newest reason last."""

    key: bytes
    rollback_id: int
    in_weights: int = 0
    signed: list[_Signed] = []
    credited: int = 0
    advance: int = 0
    unused: dict[Rejection, int] = {}


_DECODER = msgspec.msgpack.Decoder(_Balances)


class TokenAccount:
    """Where a guest's tokens are. Any thread may call the methods.

    A folder without an account, or with one for another key, begins with its credit and its outbox.

    Args:
        on_outcome: Is called for each fragment with its aggregator, if it has one, and why it was not used or None.
    """

    def __init__(
        self, node: Node, outbox: Outbox, on_outcome: Callable[[bytes | None, Rejection | None], None]
    ) -> None:
        self._node = node
        self._outbox = outbox
        self._on_outcome = on_outcome
        self._num_fragments = node.ledger.genesis.num_fragments
        self._lock = threading.RLock()

        records = node.ledger.records
        saved = node.ledger.store.get_value(ACCOUNT_KEY)
        balances = parse(_DECODER, saved, "account of tokens") if saved else None
        if balances is None or balances.key != node.id:
            balances = _Balances(
                key=node.id, rollback_id=records.manifest.body.rollback_id, credited=self._count_credit(records)
            )
        self._balances = balances

        # The outbox is saved first, so it may be ahead.
        unsent = {_identify(record.body): record.body for record in outbox.unsent if record.body.signer == node.id}
        for signed in balances.signed:
            signed.delivered_s = None if unsent.pop(signed.id, None) else node.clock.boottime_s()
        for update in unsent.values():
            if update.seq > records.find_max_seq(node.id):  # Otherwise the credit may have it already.
                self.sign(update)

    # --- Training

    def train(self, num_tokens: int) -> None:
        with self._lock:
            self._balances.in_weights += num_tokens * self._num_fragments

    def check_weights(self, num_parts: int, rollback_id: int, reason: Rejection) -> None:
        """Note that the weights hold `num_parts` that are not sent. Any others are gone, by a rollback or `reason`."""
        with self._lock:
            balances = self._balances
            if rollback_id != balances.rollback_id:
                reason = Rejection.ROLLED_BACK
            self._add_unused(reason, balances.in_weights - num_parts)
            balances.in_weights = num_parts
            balances.rollback_id = rollback_id

    # --- Fragments

    def sign(self, update: Update) -> None:
        """Move the tokens of a new fragment out of the weights."""
        with self._lock:
            balances = self._balances
            balances.in_weights = max(0, balances.in_weights - update.num_tokens)
            signed = _Signed(id=_identify(update), num_parts=update.num_tokens, rollback_id=update.rollback_id)
            balances.signed.append(signed)

    def expect(self, update: Update, aggregator: bytes, awaited_seq: int) -> None:
        """Note that the aggregate `awaited_seq` of `aggregator`, or an earlier one, will hold a fragment."""
        with self._lock:
            for signed in self._find(_identify(update)):
                signed.aggregator = aggregator
                signed.awaited_seq = awaited_seq

    def note_delivery(self, update: Update) -> None:
        with self._lock:
            for signed in self._find(_identify(update)):
                signed.delivered_s = self._node.clock.boottime_s()

    def keep_waiting(self, aggregator: bytes) -> None:
        """Note that `aggregator` is still busy with the newest round, so the patience for that begins again."""
        with self._lock:
            delivered = [signed for signed in self._balances.signed if signed.delivered_s is not None]
            for signed in delivered[-self._num_fragments :]:
                if signed.aggregator == aggregator:
                    signed.delivered_s = self._node.clock.boottime_s()

    def reject(self, fragment: FragmentId, reason: Rejection) -> None:
        """Note that a fragment is not used. Receipts repeat their outcomes, and each counts only once."""
        with self._lock:
            for signed in self._find(fragment):
                self._balances.signed.remove(signed)
                self._add_unused(reason, signed.num_parts)
                self._on_outcome(signed.aggregator, reason)

    def settle(self, records: RecordSet, patience_s: float) -> None:
        """Decide about each delivered fragment whose credit should be in `records`, or that has waited `patience_s`."""
        with self._lock:
            balances = self._balances
            self._read_credit(self._node.ledger.records)
            delivered = [signed for signed in balances.signed if signed.delivered_s is not None]
            listed_seq = records.find_max_seq(balances.key)
            due = [signed for signed in delivered if signed.id.seq <= listed_seq]
            if sum(signed.num_parts for signed in due) >= balances.advance + self._num_fragments:
                due = []  # The advance does not cover all of them.
            oldest_s = self._node.clock.boottime_s() - patience_s
            for signed in delivered:
                assert signed.delivered_s is not None
                is_over = _is_listed(signed, records) or balances.key in records.roster.banned
                if signed in due or is_over or signed.delivered_s < oldest_s:
                    self._close(signed, records)

    def _close(self, signed: _Signed, records: RecordSet) -> None:
        balances = self._balances
        balances.signed.remove(signed)
        num_claimed = min(signed.num_parts, get_max_update_tokens(records))
        self._add_unused(Rejection.OVER_LIMIT, signed.num_parts - num_claimed)
        num_credited = min(num_claimed, balances.advance)
        balances.advance -= num_credited
        num_missing = num_claimed - num_credited
        # An aggregator lists whole tokens, and adds the rest to its next list.
        if num_missing < min(self._num_fragments, num_claimed):
            self._add_unused(Rejection.LOST, num_missing)
            self._on_outcome(signed.aggregator, None)
            return
        reason = self._find_obstacle(signed.rollback_id, records) or Rejection.LOST
        self._add_unused(reason, num_missing)
        self._on_outcome(signed.aggregator, reason if num_missing > num_credited else None)

    def _read_credit(self, records: RecordSet) -> None:
        balances = self._balances
        change = self._count_credit(records) - balances.credited
        balances.credited += change
        self._add_unused(Rejection.REMOVED, -change)

        listed_seq = records.find_max_seq(balances.key)
        num_listed = sum(signed.num_parts for signed in balances.signed if signed.id.seq <= listed_seq)
        advance = balances.advance + max(0, change)
        balances.advance = min(advance, num_listed)
        newest = self._outbox.newest
        if newest is None or newest.body.seq < listed_seq:  # This folder is older than the credit, like a backup.
            return
        # The rest is for tokens that were given up too soon.
        num_left = advance - balances.advance
        for reason in (Rejection.LOST, Rejection.REMOVED, *reversed(balances.unused)):
            if num_found := min(num_left, balances.unused.get(reason, 0)):
                balances.unused[reason] -= num_found
                num_left -= num_found

    def _count_credit(self, records: RecordSet) -> int:
        return records.count_credit(self._node.id).num_tokens * self._num_fragments

    def _add_unused(self, reason: Rejection, num_parts: int) -> None:
        if num_parts > 0:
            unused = self._balances.unused
            unused[reason] = unused.pop(reason, 0) + num_parts

    def _find(self, fragment: FragmentId) -> list[_Signed]:
        return [signed for signed in self._balances.signed if signed.id == fragment]

    def _find_obstacle(self, rollback_id: int, records: RecordSet) -> Rejection | None:
        """Return why the run takes no work that was done after this rollback, or None if it does."""
        if self._balances.key in records.roster.banned:
            return Rejection.BANNED
        if rollback_id != records.manifest.body.rollback_id:
            return Rejection.ROLLED_BACK
        return Rejection.FINISHED if records.is_budget_spent else None

    # --- Reading and saving

    def report(self) -> TokenReport:
        """Return the sum in whole tokens, with the credit that the node's records have now."""
        with self._lock:
            balances = self._balances
            records = self._node.ledger.records
            self._read_credit(records)
            unused = {Rejection.LOST: 0} | balances.unused  # It comes first, so that a rounding error stays invisible.
            num_pending = sum(signed.num_parts for signed in balances.signed) - balances.advance
            # This is not booked, because the work in the weights counts again if the admin raises the budget.
            if reason := self._find_obstacle(balances.rollback_id, records):
                unused[reason] = unused.get(reason, 0) + balances.in_weights
            else:
                num_pending += balances.in_weights

            unused_tokens = {}
            rest = 0
            for reason, num_parts in unused.items():
                unused_tokens[reason], rest = divmod(rest + num_parts, self._num_fragments)
            return TokenReport(
                num_trained=(balances.credited + num_pending + sum(unused.values())) // self._num_fragments,
                unused={reason: num_tokens for reason, num_tokens in unused_tokens.items() if num_tokens},
            )

    def list_unsettled(self) -> list[FragmentId]:
        """Return the signed fragments whose fate is unknown."""
        with self._lock:
            return [signed.id for signed in self._balances.signed]

    def list_unmerged(self, records: RecordSet) -> list[FragmentId]:
        """Return those of them that the weights of `records` lack."""
        # A later update of this guest settles a fragment too, in case its aggregator has gone.
        listed_seq = records.find_max_seq(self._node.id)
        with self._lock:
            recent = (signed for signed in self._balances.signed if signed.id.seq >= listed_seq)
            return [signed.id for signed in recent if not _has_arrived(signed, records)]

    def save(self) -> None:
        """Store the account durably. This blocks. After a crash, it lacks only what was trained since."""
        with self._lock:
            data = encode(self._balances)
        with suppress(StoreError):  # The outbox reports a full disk.
            self._node.ledger.store.set_value(ACCOUNT_KEY, data)


def _identify(update: Update) -> FragmentId:
    return FragmentId(update.seq, update.fragment)


def _has_arrived(signed: _Signed, records: RecordSet) -> bool:
    if signed.aggregator is None:
        return False
    return signed.awaited_seq <= records.find_max_seq(derive_aggregate_key(signed.aggregator))


def _is_listed(signed: _Signed, records: RecordSet) -> bool:
    """Return whether `records` have the aggregate that ends the round of a fragment, and so lists its credit."""
    latest = None if signed.aggregator is None else records.get_latest(derive_aggregate_key(signed.aggregator))
    if latest is None:
        return False
    last_list_seq = latest.seq if latest.ends_round else latest.seq - records.num_fragments
    return signed.awaited_seq <= last_list_seq

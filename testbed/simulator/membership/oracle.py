"""The rules of docs/design/membership.md, restated with plain sets and NumPy.

The oracle works out the effect of each command from the command itself, and never reads the decision that a node has
signed for it. It uses `crdt` only for its data types.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from spikemesh.swarm.crdt import Rank, Record, Replica, Update
from spikemesh.swarm.crdt.moderation import (
    Action,
    AddInvite,
    AddSealer,
    BanInvite,
    BanKey,
    RemoveSealer,
    Retract,
    Rollback,
)
from testbed.deltas import decode_delta, to_fixed_point
from testbed.simulator.fixtures import ADMIN_KEY, GENESIS, INVITE, NUM_COORDINATES, RUN_ID
from testbed.simulator.forgery import Sum, read_sum


@dataclass(frozen=True, kw_only=True, eq=False)
class View:
    """A copy of a node's state at one moment.

    Attributes:
        decisions: The ids of the decisions that it knows.
        reset: The id of the decision that holds the reset of its manifest.
        signer: The signer of its manifest.
        rank: The rank of its manifest.
        log: Its history, followed by the updates of its tail that count.
        tail: Its whole tail.
        counting: The ids of the updates that count, in log order.
        weights: Their weights, including their shares. tests/swarm/crdt/test_branches.py checks the shares.
        total: Its accumulator.
    """

    decisions: frozenset[bytes]
    reset: bytes
    signer: bytes
    rank: Rank
    rollback_id: int
    log: tuple[Record, ...]
    tail: tuple[Record, ...]
    counting: tuple[bytes, ...]
    weights: Mapping[bytes, int]
    total: Sum

    @classmethod
    def copy(cls, replica: Replica) -> View:
        records = replica.records
        body = records.manifest.body
        tail = tuple(records.tail.values())
        unsealed = sorted(tail, key=lambda record: record.body.clock)
        log = (*records.manifest.history, *unsealed)
        removed = {position for removal in body.removals for position in range(removal.start, removal.stop)}
        return cls(
            decisions=frozenset(records.roster.decisions),
            reset=body.reset.id,
            signer=body.signer,
            rank=records.manifest.rank,
            rollback_id=body.rollback_id,
            log=log,
            tail=tail,
            counting=tuple(record.id for position, record in enumerate(log) if position not in removed),
            weights={record.id: record.weight for record in records.iter_visible()},
            total=read_sum(replica),
        )

    def find_users(self, invite: bytes) -> set[bytes]:
        return {record.body.signer for record in self.log if _get_invite(record.body) == invite}


def identify_round(record: Record) -> tuple[bytes, int]:
    """Return a value that only the aggregates of one round share. A member's update is a round by itself."""
    update = record.body
    return (record.id, 0) if update.aggregate is None else (update.signer, update.round)


def _list_keys(update: Update) -> set[bytes]:
    """Return the signer, and the guests of an aggregate."""
    return {update.signer, *(entry.key for entry in update.aggregate or ())}


def _get_invite(update: Update) -> bytes:
    return b"" if update.proof is None else update.proof.invite


@dataclass(frozen=True, kw_only=True, eq=False)
class ExpectedReset:
    """What must hold for every manifest on a reset.

    Attributes:
        parent: The id of the reset that its signer was on.
        point: The restore point to which it returns, if any.
        kept: The ids of the updates that must count.
        removed: The ids of the updates that must not count.
        newly_removed: Those of them that counted on the signer's node until then, in log order.
        error: How much the sum that it starts from differs from the true sum.
    """

    parent: bytes | None = None
    point: View | None = None
    rollback_id: int = 0
    kept: frozenset[bytes] = frozenset()
    removed: frozenset[bytes] = frozenset()
    newly_removed: tuple[bytes, ...] = ()
    error: Sum = field(default_factory=lambda: np.zeros(NUM_COORDINATES, np.int64))


@dataclass(kw_only=True)
class Effect:
    """What one command of the admin does. `revoked` holds the keys that each revoked invite keeps."""

    created: set[bytes] = field(default_factory=set)
    revoked: dict[bytes, set[bytes]] = field(default_factory=dict)
    banned: set[bytes] = field(default_factory=set)
    named: set[bytes] = field(default_factory=set)
    removed_sealers: set[bytes] = field(default_factory=set)
    exempt: set[bytes] = field(default_factory=set)
    reset: ExpectedReset | None = None

    def excludes(self, update: Update) -> bool:
        if update.signer in self.banned:
            return True
        if update.aggregate is not None:
            return update.signer in self.removed_sealers
        kept = self.revoked.get(_get_invite(update))
        return kept is not None and update.signer not in kept


class Membership:
    """Who may do what, given the effects of some commands."""

    def __init__(self, effects: Iterable[Effect]) -> None:
        self._effects = list(effects)
        self.banned = {key for effect in self._effects for key in effect.banned}
        self.named = {key for effect in self._effects for key in effect.named}
        self.removed_sealers = {key for effect in self._effects for key in effect.removed_sealers}
        self.sealers = self.named - self.removed_sealers - self.banned
        kept_by_invite: dict[bytes, set[bytes]] = {}
        for effect in self._effects:
            for invite, kept in effect.revoked.items():
                kept_by_invite[invite] = kept_by_invite.get(invite, kept) & kept
        self.active_invites = {key for effect in self._effects for key in effect.created} - kept_by_invite.keys()
        self._without_invite = self.sealers.union(*kept_by_invite.values())

    def allows(self, record: Record) -> bool:
        """Return whether an update may be in the tail, as far as its signer is concerned."""
        update = record.body
        if update.aggregate is not None:
            is_welcome = update.signer in self.sealers
        else:
            is_welcome = update.signer in self._without_invite or _get_invite(update) in self.active_invites
        if is_welcome and update.signer not in self.banned:
            return True
        excluding = [effect for effect in self._effects if effect.excludes(update)]
        return bool(excluding) and all(record.id in effect.exempt for effect in excluding)


class Oracle:
    """Knows every update and every command of a history.

    Attributes:
        records: All signed updates, by id, whether or not they should count.
        deltas: Their encoded deltas, by hash.
        effects: The effect of each command, by the id of its decision.
    """

    def __init__(self) -> None:
        self.records: dict[bytes, Record] = {}
        self.deltas: dict[bytes, bytes] = {}
        self.effects = {RUN_ID: Effect(created={INVITE.id}, named={GENESIS.founder}, reset=ExpectedReset())}
        self._terms: dict[bytes, Sum] = {}

    def add_update(self, record: Record, delta: bytes) -> None:
        decoded = to_fixed_point(decode_delta(delta, num_coordinates=NUM_COORDINATES))
        term = np.zeros(NUM_COORDINATES, np.int64)
        term[decoded.indices] = decoded.values.astype(np.int64)
        self._terms[record.id] = term
        self.records[record.id] = record
        self.deltas[record.body.delta_hash] = delta

    def compute_sum(self, weights: Mapping[bytes, int]) -> Sum:
        total = np.zeros(NUM_COORDINATES, np.int64)
        for record_id, weight in weights.items():
            total += weight * self._terms[record_id]
        return total

    def compute_error(self, view: View) -> Sum:
        """Return the difference between a node's accumulator and the sum of the updates that count there."""
        return view.total - self.compute_sum({record_id: view.weights[record_id] for record_id in view.counting})

    def get_membership(self, decisions: Iterable[bytes]) -> Membership:
        return Membership(self.effects[decision] for decision in decisions)

    def get_reset(self, decision: bytes) -> ExpectedReset:
        reset = self.effects[decision].reset
        assert reset is not None
        return reset

    def list_lineage(self, decision: bytes | None) -> list[bytes]:
        """Return the id of a reset, followed by those of its ancestors."""
        lineage = []
        while decision is not None:
            lineage.append(decision)
            decision = self.get_reset(decision).parent
        return lineage

    def has_returned_before(self, view: View, rank: Rank) -> bool:
        """Return whether a model descends from a return to a restore point that is lower than the manifest `rank`."""
        older = self.list_lineage(rank.reset.id)
        for decision in self.list_lineage(view.reset):
            point = self.get_reset(decision).point
            if point is not None and decision not in older:
                return point.rank < rank or self.has_returned_before(point, rank)
        return False

    def add_command(self, action: Action | None, earlier: View | None, before: View, after: View) -> None:
        """Note a command that took the admin's node from `before` to `after`. `earlier` is a restore point."""
        (decision,) = after.decisions - before.decisions
        known = self.get_membership(before.decisions)
        effect, retracted_keys = self._apply_to_keys(action, before, known)
        kept = _list_kept(action, before, retracted_keys) if earlier is None else earlier.counting
        is_rollback = earlier is not None or isinstance(action, Rollback)
        if is_rollback or kept != before.counting or effect.removed_sealers:
            effect.removed_sealers |= known.removed_sealers
            effect.reset = ExpectedReset(
                parent=before.reset,
                point=earlier,
                rollback_id=after.rollback_id if is_rollback else before.rollback_id,  # A new one is a hash.
                kept=frozenset(kept),
                removed=frozenset(record.id for record in before.log).difference(kept),
                newly_removed=tuple(record_id for record_id in before.counting if record_id not in kept),
                error=self.compute_error(earlier or before),
            )
        unsealed = (record for record in before.tail if record.id in before.counting)
        effect.exempt = {record.id for record in unsealed if not _list_keys(record.body) & retracted_keys}
        self.effects[decision] = effect

    def _apply_to_keys(self, action: Action | None, before: View, known: Membership) -> tuple[Effect, set[bytes]]:
        """Return the effect on keys and invites, and the keys whose updates are retracted."""
        removable = known.named - self.effects[before.reset].removed_sealers
        match action:
            case AddInvite(_, key):
                return Effect(created={key}), set()
            case AddSealer(key):
                return Effect(named={key}), set()
            case RemoveSealer(key):
                return Effect(removed_sealers={key}), set()
            case BanKey(key, retract):
                users = {invite: before.find_users(invite) for invite in known.active_invites}
                revoked = {invite: keys - known.banned - {key} for invite, keys in users.items() if key in keys}
                effect = Effect(banned={key}, revoked=revoked, removed_sealers={key} & removable)
                return effect, {key} if retract else set()
            case BanInvite(name, retract):
                invite = ADMIN_KEY.derive_invite(name).id
                keys = before.find_users(invite) - (known.sealers & {GENESIS.founder})
                effect = Effect(revoked={invite: set()}, removed_sealers=keys & removable)
                return effect, keys if retract else set()
        return Effect(), set()


def _list_kept(action: Action | None, before: View, retracted_keys: set[bytes]) -> tuple[bytes, ...]:
    """Return the updates that still count after a command, which removes only whole rounds."""
    match action:
        case Rollback(first):
            named = set(before.counting[before.counting.index(first) :])
        case Retract(ids):
            named = set(ids)
        case _:
            named = _find_work(before.log, retracted_keys)
    rounds = {identify_round(record) for record in before.log if record.id in named}
    removed = {record.id for record in before.log if identify_round(record) in rounds}
    return tuple(record_id for record_id in before.counting if record_id not in removed)


def _find_work(log: Sequence[Record], keys: set[bytes]) -> set[bytes]:
    """Return the updates that name one of `keys`, and the aggregates that may hold their work without a list."""
    found = {record.id for record in log if _list_keys(record.body) & keys}
    for record in log:
        update = record.body
        if update.aggregate != ():
            continue
        lists = [other.body for other in log if other.body.aggregate and other.body.signer == update.signer]
        # A guest is assumed to have trained on if the round has no list, and the last list before it has the guest.
        last = max((body for body in lists if body.round <= update.round), key=lambda body: body.round, default=None)
        if last is not None and _list_keys(last) & keys:
            found.add(record.id)
    return found

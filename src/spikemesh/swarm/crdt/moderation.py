"""Turn a command of the admin (an `Action`) into the decision, and possibly the manifest, that carry it out.

`decide` is the entry point. Its input is a `RecordSet`: a node's roster, manifest and tail. Nodes are named by their
public keys.

A command that only affects keys or settings, such as an invite, results in one decision. If a command removes updates
or a sealer, its decision also holds a history reset, and comes with the first manifest on that reset. Removed updates
normally stay in the history, marked as retracted or rolled back. Aggregates are removed in whole rounds. See
docs/design/membership.md.

Everything here returns unsigned *drafts*. The draft of a manifest has its final history, but still the old sum and
buffers, because computing the new ones needs the deltas. `roles.admin` does that, and signs the result.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Set
from itertools import islice
from typing import NamedTuple

import msgspec
from blake3 import blake3
from msgspec.msgpack import encode
from msgspec.structs import replace

from spikemesh.errors import ModerationError
from spikemesh.swarm.crdt.guest_list import Approval, GuestChanges, Voucher, derive_code
from spikemesh.swarm.crdt.history import History
from spikemesh.swarm.crdt.manifest import Manifest, ManifestBody, Removal, hash_removals
from spikemesh.swarm.crdt.record_set import RecordSet
from spikemesh.swarm.crdt.records import FULL_SHARE
from spikemesh.swarm.crdt.roster import Decision, DecisionBody, HistoryReset, Invite, ResetKind, Revocation, Roster
from spikemesh.swarm.crdt.rounds import find_rounds
from spikemesh.swarm.crdt.sealing import HasDelta, append_tail, copy_shares, make_manifest, restore_rivals, seal
from spikemesh.swarm.crdt.settings import MAX_ROUND_GROWTH, Settings, Steering
from spikemesh.swarm.crdt.tallies import RemovalReason

MAX_EXEMPT = 256
"""A ban exempts at most this many unsealed updates, the oldest, so that a flood of them cannot inflate the roster."""

MAX_SAMPLED = 16
"""A history reset names this many of the updates that it removes, so that nodes can tell if they count again."""

MAX_ROUND_SPAN = 1024
"""The start of an aggregate's round is sought only this far back in the history, so that little of it is read."""


class AddInvite(msgspec.Struct, frozen=True, tag=True):
    """Create an invite with this name and public key."""

    name: str
    key: bytes


class Approve(msgspec.Struct, frozen=True, tag=True):
    """Let the nodes with these codes be guests of a public run. Those that are approved or withdrawn are skipped."""

    approvals: tuple[Approval, ...]


class AddVoucher(msgspec.Struct, frozen=True, tag=True):
    """Create a personal link to a public run."""

    voucher: Voucher


class AddSealer(msgspec.Struct, frozen=True, tag=True):
    """Let the node with this key seal. In a public run, that makes it an aggregator."""

    key: bytes


class RemoveSealer(msgspec.Struct, frozen=True, tag=True):
    """Remove a sealer permanently. The key stays a member if its invite makes it one."""

    key: bytes


class BanKey(msgspec.Struct, frozen=True, tag=True):
    """Ban a key, remove it as a sealer, and revoke its invites. Their other users stay members."""

    key: bytes
    retract: bool = False
    """Whether to also remove the key's updates, and each round of aggregates that it has signed or trained in."""


class BanGuests(msgspec.Struct, frozen=True, tag=True):
    """Ban many keys at once. None of them may be a member."""

    keys: tuple[bytes, ...]
    retract: bool = False
    """Whether to also remove each round of aggregates that one of them has trained in."""
    codes: tuple[bytes, ...] = ()
    """Approvals to withdraw. They stand for guests without credit, whose keys are unknown."""


class BanInvite(msgspec.Struct, frozen=True, tag=True):
    """Revoke an invite, and end the membership of all keys that have published under it, except the founder's.

    The name may also be that of an approval, or of a personal link. That withdraws it, with the PCs that have used it.
    """

    name: str
    retract: bool = False
    """Whether to also remove the earlier updates of these keys."""


class Retract(msgspec.Struct, frozen=True, tag=True):
    """Remove the updates with these record ids, and the other aggregates of their rounds."""

    ids: tuple[bytes, ...]


class Rollback(msgspec.Struct, frozen=True, tag=True):
    """Remove the update with this record id and all later ones, and invalidate the rounds in progress.

    A round of aggregates that loses a part loses its earlier parts too.
    """

    id: bytes


class Steer(msgspec.Struct, frozen=True, tag=True):
    """Change some of the run's settings."""

    changes: Settings


Action = (
    AddInvite
    | Approve
    | AddVoucher
    | AddSealer
    | RemoveSealer
    | BanKey
    | BanGuests
    | BanInvite
    | Retract
    | Rollback
    | Steer
)


class Draft(NamedTuple):
    """A decision, and the record set after it. That set has a new manifest only after a history reset."""

    decision: Decision
    records: RecordSet


class _Effects(NamedTuple):
    """What an action does to keys. `body` does not have a reset or exempt updates yet."""

    body: DecisionBody
    removed_sealers: frozenset[bytes] = frozenset()
    retracted_workers: frozenset[bytes] = frozenset()


def decide(records: RecordSet, action: Action, has_delta: HasDelta = lambda _: True) -> Draft:
    """Return the result of `action`. Removing updates or a sealer takes a history reset, which seals the tail.

    Removing a branch of a partition also restores the shares of its rivals, as far as `has_delta` allows.

    Raises:
        ModerationError: If the action names something that does not exist, has been done already, or would leave the
            run without a sealer.
    """
    effects = _find_effects(records, action)

    # Removals are ranges of positions in the history. Sealing the tail first gives every update a position.
    sealed = seal(records, records.roster.admin, has_delta).with_tallies_from(records.manifest)
    if isinstance(action, Rollback):
        first = _find_positions(sealed, action.id)[0]
        positions = _complete_rounds(sealed, range(first, len(sealed.history)))
        rolled_back = _remove(sealed, positions, "rolled back")
        rolled_back = restore_rivals(sealed, rolled_back, has_delta, records.num_fragments)
        return _draft_reset(records, effects, rolled_back, "rollback")
    positions = []
    if isinstance(action, Retract):
        named = [position for record_id in action.ids for position in _find_positions(sealed, record_id)]
        positions = _complete_rounds(sealed, named)
    elif effects.retracted_workers:
        positions = _find_work(sealed, records.roster, effects.retracted_workers)
    if positions or effects.removed_sealers:
        retracted = _remove(sealed, positions, "retracted")
        retracted = restore_rivals(sealed, retracted, has_delta, records.num_fragments)
        return _draft_reset(records, effects, retracted, "retraction")

    # The model stays as it is, so the current manifest remains in force, and the sealed draft is not used.
    decision = Decision.draft(_add_exemptions(records, effects.body, effects))
    return Draft(decision, records.with_decisions([decision]))


def decide_restore(records: RecordSet, earlier: RecordSet, action: Action | None = None) -> Draft:
    """Return a history reset in which exactly the visible updates of `earlier` count.

    This is a rollback that needs no deltas, because the admin's node has saved the sum of `earlier` in a restore point.
    Updates that were removed since then count again.

    Args:
        action: A further action, of which only the effects on keys apply, such as the removal of a sealer.
    """
    effects = _Effects(_start_decision(records)) if action is None else _find_effects(records, action)
    effects = effects._replace(body=replace(effects.body, restored=earlier.manifest.rank))
    wanted = append_tail(earlier, records.roster.admin)
    if effects.removed_sealers:
        # The sealer may have padded the history with any number of records, so drop everything after `earlier`.
        return _draft_reset(records, effects, wanted, "restore")
    # The later updates stay in the history, marked as rolled back, so that the log still shows them.
    restored = _replay(append_tail(records, records.roster.admin), wanted)
    return _draft_reset(records, effects, restored, "restore")


# --- Effects on keys and on settings


def _find_effects(records: RecordSet, action: Action) -> _Effects:
    body = _start_decision(records)
    match action:
        case AddInvite():
            effects = _Effects(_add_invite(records, body, action))
        case Approve():
            effects = _Effects(_approve(records, body, action))
        case AddVoucher():
            effects = _Effects(_add_voucher(records, body, action.voucher))
        case AddSealer():
            effects = _Effects(_add_sealer(records, body, action.key))
        case RemoveSealer():
            effects = _remove_sealer(records, body, action.key)
        case BanKey():
            effects = _ban_key(records, body, action)
        case BanGuests():
            effects = _ban_guests(records, body, action)
        case BanInvite():
            effects = _ban_invite(records, body, action)
        case Steer():
            effects = _Effects(_steer(records, body, action.changes))
        case Retract() | Rollback():
            effects = _Effects(body)
    sealers = records.roster.sealers
    if sealers and sealers <= effects.removed_sealers:
        title = records.roster.genesis.sealer_title
        raise ModerationError(
            f"this would leave the run without {title.with_article}.",
            hint=f"First name one with `{title.command} FOLDER KEY`.",
        )
    return effects


def _start_decision(records: RecordSet) -> DecisionBody:
    manifest = records.manifest.body
    return DecisionBody(run_id=manifest.run_id, seq=len(records.roster.decisions), num_updates=manifest.num_updates)


def _steer(records: RecordSet, body: DecisionBody, changes: Settings) -> DecisionBody:
    roster = records.roster
    genesis = roster.genesis
    if genesis.round_tokens is None:
        raise ModerationError("this run has no budget or other settings, because each worker's own script has them.")
    if changes.round_s is not None and not genesis.is_public:
        raise ModerationError("a private run counts its rounds in steps.", hint="Pass their number (--round-steps).")
    if changes.door is not None or changes.apply_at is not None:
        _require_guests(roster)
    if changes.door is not None:  # Afterward, nothing would tell which way these guests have come in.
        body = _record_implied_approvals(records, body)
    if changes.round_tokens is not None and changes.round_tokens > MAX_ROUND_GROWTH * genesis.round_tokens:
        raise ModerationError(f"a member's round can be at most {MAX_ROUND_GROWTH} times as long as at the start.")
    is_new_opening = changes.door is not None and changes.door.max_guests is not None
    if roster.settings.apply(changes) == roster.settings and not is_new_opening:
        raise ModerationError("the run already has these settings.")
    number = 1 + max((steering.number for _, steering in roster.steerings), default=0)
    return replace(body, num_tokens=records.num_merged_tokens, steering=Steering(number, changes))


def _add_invite(records: RecordSet, body: DecisionBody, action: AddInvite) -> DecisionBody:
    _require_new_name(records.roster, action.name)
    if action.key in records.roster.invites:
        raise ModerationError(f"the key of the invite {action.name!r} has been used already. Choose another name.")
    return replace(body, invites=(Invite(action.name, action.key),))


def _approve(records: RecordSet, body: DecisionBody, action: Approve) -> DecisionBody:
    roster = records.roster
    guest_list = roster.guest_list
    _require_guests(roster)
    approvals = {}
    for approval in action.approvals:
        if approval.name:
            _require_new_name(roster, approval.name)
        old = guest_list.approvals.get(approval.code)
        is_news = old is None or (old.opening is not None and approval.opening is None)
        if is_news and approval.code not in guest_list.withdrawn:
            approvals[approval.code] = approval
    if not approvals:
        raise ModerationError(
            "each of these codes is already approved, or has been banned or withdrawn, which is permanent.",
            hint="A node gets a new code with `spikemesh config ITS_FOLDER --new-identity`.",
        )
    return replace(body, guests=GuestChanges(approvals=tuple(approvals.values())))


def _record_implied_approvals(records: RecordSet, body: DecisionBody) -> DecisionBody:
    approvals = tuple(records.list_implied_approvals())
    return replace(body, guests=replace(body.guests or GuestChanges(), approvals=approvals)) if approvals else body


def _add_voucher(records: RecordSet, body: DecisionBody, voucher: Voucher) -> DecisionBody:
    _require_guests(records.roster)
    _require_new_name(records.roster, voucher.name)
    return replace(body, guests=GuestChanges(vouchers=(voucher,)))


def _require_guests(roster: Roster) -> None:
    if not roster.genesis.is_public:
        raise ModerationError("a private run has no guests.", hint="Invite a member with `spikemesh admin invite`.")


def _require_new_name(roster: Roster, name: str) -> None:
    if _find_invite(roster, name) is not None or roster.guest_list.find_named(name) is not None:
        raise ModerationError(f"the invite name {name!r} has been used already. Choose another name.")


def _find_invite(roster: Roster, name: str) -> Invite | None:
    return next((invite for invite in roster.invites.values() if invite.name == name), None)


def _add_sealer(records: RecordSet, body: DecisionBody, key: bytes) -> DecisionBody:
    roster = records.roster
    title = roster.genesis.sealer_title
    if key in roster.sealers:
        raise ModerationError(f"{key.hex()[:10]} is already {title.with_article}.")
    if key in roster.banned or key in roster.removed_sealers:
        raise ModerationError(
            f"{key.hex()[:10]} has been banned or removed as {title.with_article}, which is permanent.",
            hint="Have its owner give that node a new key with `spikemesh config ITS_FOLDER --new-identity`.",
        )
    return replace(body, sealers=(key,))


def _remove_sealer(records: RecordSet, body: DecisionBody, key: bytes) -> _Effects:
    if key not in _list_removable_sealers(records):
        title = records.roster.genesis.sealer_title
        raise ModerationError(
            f"{key.hex()[:10]} is not {title.with_article}.",
            hint=f"List the {title.plural} with `spikemesh admin members FOLDER`.",
        )
    return _Effects(body, removed_sealers=frozenset({key}))


def _list_removable_sealers(records: RecordSet) -> frozenset[bytes]:
    """Return the sealers that the current history reset has not removed.

    The admin key can sign two resets that do not know of each other, and only one wins. A sealer that only the loser
    removes is included, so that the admin can repeat that removal.
    """
    reset = records.roster.resets[records.manifest.body.reset]
    return records.roster.named_sealers.difference(reset.removed_sealers)


def _ban_key(records: RecordSet, body: DecisionBody, action: BanKey) -> _Effects:
    roster = records.roster
    keys = frozenset({action.key})
    removed_sealers = keys & _list_removable_sealers(records)
    if action.key in roster.banned and not (action.retract or removed_sealers):
        raise ModerationError(f"{action.key.hex()[:10]} is already banned.")

    # The banned person still has the invite, and could return with a new key. So revoke the invite too, but keep the
    # other keys that have published under it.
    revocations = []
    for invite in filter(roster.is_invite_active, records.find_invites(action.key)):
        kept = records.find_invite_users(invite) - roster.banned - keys
        revocations.append(Revocation(invite, tuple(sorted(kept))))
    body = replace(body, banned=(action.key,), revocations=tuple(revocations))
    return _Effects(body, removed_sealers, keys if action.retract else frozenset())


def _ban_guests(records: RecordSet, body: DecisionBody, action: BanGuests) -> _Effects:
    keys = frozenset(action.keys)
    if not keys and not action.codes:
        raise ModerationError(
            "no guest matches, so nothing was changed.",
            hint="List the guests with `spikemesh admin members FOLDER --all`. Keys without credit are in no list. "
            "If the run is open, keep those out with `spikemesh admin close FOLDER`.",
        )
    for key in filter(records.is_member, keys):
        raise ModerationError(f"{key.hex()[:10]} is a member, and can only be banned by its own key or invite.")
    body = replace(body, banned=tuple(sorted(keys)))
    if action.codes:
        body = replace(body, guests=GuestChanges(withdrawn=tuple(sorted(action.codes))))
    return _Effects(body, retracted_workers=keys if action.retract else frozenset())


def _ban_invite(records: RecordSet, body: DecisionBody, action: BanInvite) -> _Effects:
    roster = records.roster
    if (named := roster.guest_list.find_named(action.name)) is not None:
        approvals = roster.guest_list.approvals.values()
        codes = {approval.code for approval in approvals if named.code in (approval.code, approval.voucher)}
        guests = frozenset(key for key in records.guests if action.retract and derive_code(key) in codes)
        return _Effects(replace(body, guests=GuestChanges(withdrawn=(named.code,))), retracted_workers=guests)
    invite = _find_invite(roster, action.name)
    if invite is None:
        raise ModerationError(
            f"there is no invite named {action.name!r}.", hint="List the invites with `spikemesh admin members FOLDER`."
        )
    # The founder uses the default invite, and revoking that must not cost the admin its own node.
    founder = roster.decisions[body.run_id].body.sealers
    keys = frozenset(records.find_invite_users(invite.key) - roster.sealers.intersection(founder))
    body = replace(body, revocations=(Revocation(invite.key),))
    return _Effects(body, keys & _list_removable_sealers(records), keys if action.retract else frozenset())


def _add_exemptions(records: RecordSet, body: DecisionBody, effects: _Effects) -> DecisionBody:
    """Return `body` with exemptions for the unsealed updates that it excludes, unless it retracts them.

    Without them, a ban would make a harmful update vanish from the log before the admin could roll back to it. An
    aggregate with work of a banned guest counts in any case, but its exemption shows that the admin has seen it.
    """
    banned = frozenset(body.banned)
    unsealed = records.unsealed.values()
    affected = (record for record in unsealed if body.excludes(record.body) or record.body.involves(banned))
    exempt = (record.id for record in affected if not record.body.involves(effects.retracted_workers))
    return replace(body, exempt=tuple(islice(exempt, MAX_EXEMPT)))


# --- History resets


def _draft_reset(records: RecordSet, effects: _Effects, manifest: Manifest, kind: ResetKind) -> Draft:
    """Return the decision that prescribes the history and the removals of `manifest`, with its first manifest."""
    roster = records.roster
    remaining = RecordSet(roster, manifest)
    removed = records.iter_gained(remaining)
    reset = HistoryReset(
        number=1 + max(ref.number for ref in roster.resets),
        parent=records.manifest.body.reset,
        kind=kind,
        rollback_id=records.manifest.body.rollback_id,
        removals_hash=hash_removals(manifest.body.removals),
        history_hash=manifest.history.hash_prefix(len(manifest.history)),
        removed_sealers=tuple(sorted(effects.removed_sealers.union(roster.removed_sealers))),
        removed_sample=tuple(record.id for record in islice(removed, MAX_SAMPLED)),
    )
    if kind != "retraction":
        # A new rollback id invalidates the updates that are still being computed from the old weights. It is a hash and
        # not a counter, so that two machines with the admin key cannot pick the same id for different rollbacks.
        digest = blake3(encode(reset)).digest(6)  # A rollback id may have 48 bits.
        reset = replace(reset, rollback_id=int.from_bytes(digest, "big"))

    # The manifest names the decision by its id, so the decision must be complete first.
    body = replace(effects.body, num_updates=len(manifest.history), num_tokens=remaining.num_merged_tokens, reset=reset)
    if roster.guest_list.opening is None:  # A guest must not lose its admission together with its credit.
        body = _record_implied_approvals(records, body)
    decision = Decision.draft(_add_exemptions(records, body, effects))
    first = replace(manifest.body, reset=decision.reset_ref, rollback_id=reset.rollback_id)
    return Draft(decision, RecordSet(roster.insert([decision]), make_manifest(first, manifest.history)))


def _find_positions(manifest: Manifest, record_id: bytes) -> list[int]:
    """Return the positions of a sealed update. It has several only if a dishonest sealer has listed it repeatedly."""
    positions = manifest.history.find_id(record_id)
    if manifest.is_visible(record_id):
        return positions
    state = f"has already been {manifest.get_removal(positions[0])}" if positions else "is not in the model"
    raise ModerationError(
        f"update {record_id.hex()[:10]} {state}.", hint="List the updates with `spikemesh admin log FOLDER`."
    )


def _complete_rounds(manifest: Manifest, positions: Iterable[int]) -> list[int]:
    """Return the sealed ones of these positions, and those of the other aggregates of their rounds.

    The model would otherwise keep work whose tokens have returned to the budget, or the other way around.
    """
    sealed = {position for position in positions if manifest.get_removal(position) is None}
    start = max(0, min(sealed, default=len(manifest.history)) - MAX_ROUND_SPAN)
    rounds = find_rounds(manifest.history.iter_range(start, len(manifest.history)), start)
    return [position for round_ in rounds if not sealed.isdisjoint(round_.positions) for position in round_.positions]


def _find_work(manifest: Manifest, roster: Roster, keys: Set[bytes]) -> list[int]:
    """Return the sealed positions of the rounds that one of `keys` has signed, or has probably trained a part of."""
    involved = {entry.position for entry in manifest.iter_entries() if entry.record.body.involves(keys)}
    bans = (body for body in roster.iter_bodies() if not keys.isdisjoint(body.banned))
    ban_position = min((body.num_updates for body in bans), default=len(manifest.history))

    positions = []
    was_listed: dict[bytes, bool] = {}  # Whether each worker's last finished round involves a key.
    for round_ in find_rounds(manifest.history):
        is_listed = not involved.isdisjoint(round_.positions)
        # A guest is assumed to have trained on if no list can tell. That is also so if a ban has arrived between two
        # aggregates of a round, because its list then leaves the guest out.
        may_span_ban = len(round_.positions) > 1 and round_.positions[-1] >= ban_position
        is_unknown = may_span_ban or not round_.is_finished
        if is_listed or (is_unknown and was_listed.get(round_.worker)):
            positions += round_.positions
        if round_.is_finished:
            was_listed[round_.worker] = is_listed
    return [position for position in positions if manifest.get_removal(position) is None]


def _remove(manifest: Manifest, positions: Iterable[int], reason: RemovalReason) -> Manifest:
    """Mark these positions of the history as removed. Those that are already removed keep their reason."""
    new = (Removal(at, at + 1, reason) for at in set(positions) if manifest.get_removal(at) is None)
    ascending = sorted([*manifest.body.removals, *new], key=lambda removal: removal.start)
    return _with_removals(manifest.body, manifest.history, ascending)


def _replay(current: Manifest, wanted: Manifest) -> Manifest:
    """Return a draft in which exactly the updates of `wanted` count, and whose history extends `current`'s."""
    # Both histories start alike. After that, `wanted` may seal updates that `current` has elsewhere or not at all.
    num_common = current.history.count_common(wanted.history)
    later = {entry.record.id: entry.record for entry in wanted.iter_entries(num_common) if entry.removal is None}
    missing = [record for record in later.values() if not current.history.find_id(record.id)]

    def iter_removals() -> Iterator[Removal]:
        # In the common start, remove exactly what `wanted` removes.
        for removal in wanted.body.removals:
            if removal.start < num_common:
                yield replace(removal, stop=min(removal.stop, num_common))
        # After it, remove every update that `wanted` does not seal.
        for entry in current.iter_entries(num_common):
            if entry.record.id not in later:
                yield Removal(entry.position, entry.position + 1, entry.removal or "rolled back")

    # The saved sum has the shares of `wanted`, and a partition that has healed since may have changed them.
    history = current.history.extend(record.with_share(FULL_SHARE) for record in missing)
    body = replace(current.body, curve=wanted.body.curve)  # The current curve may be about other models.
    return copy_shares(_with_removals(body, history, iter_removals()), wanted)


def _with_removals(body: ManifestBody, history: History, ascending: Iterable[Removal]) -> Manifest:
    """Return a draft with these removals, after joining those that touch and have the same reason."""
    removals: list[Removal] = []
    for removal in ascending:
        start = removal.start
        if removals and removals[-1].stop == start and removals[-1].reason == removal.reason:
            start = removals.pop().start
        removals.append(Removal(start, removal.stop, removal.reason))
    return make_manifest(replace(body, removals=tuple(removals)), history)

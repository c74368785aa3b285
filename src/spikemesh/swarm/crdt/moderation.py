"""The admin's decisions, and the manifest that results from each. See docs/design/membership.md.

Every decision first seals the tail, which appends the updates that the admin's node has received to the history.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

import msgspec
from blake3 import blake3
from msgspec.msgpack import encode
from msgspec.structs import replace

from spikemesh.advice import Remedy, Task
from spikemesh.errors import ModerationError
from spikemesh.swarm.crdt.manifest import (
    PAGE_RECORDS,
    Invite,
    Manifest,
    ManifestBody,
    Removal,
    RemovalReason,
    SignedManifest,
    describe_page,
)
from spikemesh.swarm.crdt.record_set import RecordSet
from spikemesh.swarm.crdt.records import Record

MAX_NAMED_UPDATES = 8
"""The description of a lost retraction names at most this many updates."""


class Seal(msgspec.Struct, frozen=True, tag=True):
    """Only seal the tail, so that nodes can delete its deltas."""


class TakeOver(msgspec.Struct, frozen=True, tag=True):
    """Make the node with this public key the admin's node, and admit it."""

    node: bytes


class AddInvite(msgspec.Struct, frozen=True, tag=True):
    """Open an invite with this name and public key."""

    name: str
    key: bytes


class BanKey(msgspec.Struct, frozen=True, tag=True):
    """Ban a key, close its invites, and admit the other keys that have published under these invites by name."""

    key: bytes
    retract: bool = False
    """Whether to also remove the key's earlier updates."""


class BanInvite(msgspec.Struct, frozen=True, tag=True):
    """Close an invite, and end the membership of all keys that have published under it."""

    name: str
    retract: bool = False
    """Whether to also remove the earlier updates of these keys."""


class Retract(msgspec.Struct, frozen=True, tag=True):
    """Remove the updates with these record ids."""

    ids: tuple[bytes, ...]


class Rollback(msgspec.Struct, frozen=True, tag=True):
    """Remove the update with this record id and all later ones, and change the rollback id."""

    id: bytes


Decision = Seal | TakeOver | AddInvite | BanKey | BanInvite | Retract | Rollback


def decide(records: RecordSet, decision: Decision) -> Manifest:
    """Return a draft of the manifest that follows `records.manifest`.

    The draft is not signed, and it still has the old `chunks`.

    Raises:
        ModerationError: If the decision names an unknown invite or update, reuses the name of an invite, repeats the
            ban of a key or the removal of an update, or bans the admin's node.
    """
    sealed = _seal_tail(records)
    match decision:
        case Seal():
            body = sealed.body
        case TakeOver():
            body = _take_over(sealed, decision)
        case AddInvite():
            body = _add_invite(sealed.body, decision)
        case BanKey():
            body = _ban_key(sealed, decision)
        case BanInvite():
            body = _ban_invite(sealed, decision)
        case Retract():
            positions = [_find_position(sealed, record_id) for record_id in decision.ids]
            body = _remove(sealed, positions, "retracted")
        case Rollback():
            body = _roll_back(sealed, decision)
    return _make_draft(body, sealed.history)


def decide_restore(records: RecordSet, earlier: RecordSet) -> Manifest:
    """Return a draft of the next manifest, in which exactly the visible updates of `earlier` count.

    This is a rollback that needs no deltas, because the signer has the sum of `earlier`. Updates that were removed
    since then count again. Bans and invites stay as they are.
    """
    unknown = [record for record in earlier if record.id in earlier.visible and record.id not in records]
    draft = _seal_tail(records, unknown)
    reasons: dict[int, RemovalReason] = {}
    for position, record in enumerate(draft.history):
        if record.id not in earlier.visible:
            reasons[position] = draft.removed.get(record.id, "rolled back")
    body = replace(draft.body, removals=_join_into_ranges(reasons))
    return _make_draft(_change_rollback_id(body), draft.history)


def find_lost_decisions(own: Manifest, winner: Manifest) -> Iterator[str]:
    """Describe each decision that `own` contains and that `winner`, signed on another machine, does not."""
    yield from _find_lost_invite_decisions(own, winner)
    unbanned = own.banned - winner.banned - {winner.body.admin_node}
    for key in sorted(unbanned):
        yield f"the ban of key {key.hex()[:10]}"
    if _is_take_over_lost(own, winner):
        yield f"the take-over by node {own.body.admin_node.hex()[:10]}"
    yield from _find_lost_removals(own, winner)


def _find_lost_invite_decisions(own: Manifest, winner: Manifest) -> Iterator[str]:
    readmitting = _find_readmitting_invites(own, winner)
    for invite in own.body.invites:
        other = winner.invites.get(invite.key)
        if other is None and invite.is_open:
            yield f"the creation of invite {invite.name}"
        elif other is not None and not invite.is_open and (other.is_open or invite.key in readmitting):
            yield f"the ban of invite {invite.name}"


def _find_lost_removals(own: Manifest, winner: Manifest) -> Iterator[str]:
    for removal in own.body.removals:
        removed = own.history[removal.start : removal.stop]
        lost = [record.id.hex()[:10] for record in removed if record.id in winner.sealed or winner.admits(record)]
        if not lost:
            continue
        if removal.reason == "rolled back":
            yield f"the rollback to before update {lost[0]}"
        else:
            more = f" and {len(lost) - MAX_NAMED_UPDATES} more" if len(lost) > MAX_NAMED_UPDATES else ""
            yield f"the retraction of update {', '.join(lost[:MAX_NAMED_UPDATES])}{more}"


def _is_take_over_lost(own: Manifest, winner: Manifest) -> bool:
    """A take-over admits the node. Only a ban of its key or invite ends that, so a successor would show one of them."""
    node = own.body.admin_node
    if node in winner.admitted or node in winner.banned:
        return False
    users = find_invite_users(winner.history)
    closed = [invite.key for invite in winner.body.invites if not invite.is_open]
    return not any(node in users.get(invite_key, ()) for invite_key in closed)


def _find_readmitting_invites(own: Manifest, winner: Manifest) -> set[bytes]:
    """Return the invites of the keys that `winner` admits by name, although `own` has closed all of their invites."""
    keys = winner.admitted - own.admitted - own.banned - {winner.body.admin_node}
    if not keys:
        return set()
    users = find_invite_users(winner.history)
    closed = {invite.key for invite in own.body.invites if not invite.is_open}
    for invite, signers in users.items():
        if invite not in closed:
            keys = keys - signers
    return {invite for invite, signers in users.items() if signers & keys}


def _make_draft(body: ManifestBody, history: tuple[Record, ...]) -> Manifest:
    return Manifest(SignedManifest(b"", body, b""), history)


def _seal_tail(records: RecordSet, extra: Iterable[Record] = ()) -> Manifest:
    """Return a draft of the next revision, whose history ends with the tail and then with `extra`."""
    old = records.manifest.body
    history = (*records, *extra)
    num_full_pages = old.num_updates // PAGE_RECORDS
    pages = list(old.pages[:num_full_pages])
    for start in range(num_full_pages * PAGE_RECORDS, len(history), PAGE_RECORDS):
        pages.append(describe_page(history[start : start + PAGE_RECORDS]))
    body = replace(old, revision=old.revision + 1, num_updates=len(history), pages=tuple(pages))
    return _make_draft(body, history)


def _take_over(manifest: Manifest, decision: TakeOver) -> ManifestBody:
    node = decision.node
    admitted = sorted(manifest.admitted | {node})
    banned = sorted(manifest.banned - {node})
    return replace(manifest.body, admin_node=node, admitted=tuple(admitted), banned=tuple(banned))


def _roll_back(manifest: Manifest, decision: Rollback) -> ManifestBody:
    first = _find_position(manifest, decision.id)
    return _change_rollback_id(_remove(manifest, range(first, len(manifest.history)), "rolled back"))


def _change_rollback_id(body: ManifestBody) -> ManifestBody:
    # Two machines that share the admin key must not pick the same id for different rollbacks.
    digest = blake3(encode(body)).digest(6)
    return replace(body, rollback_id=int.from_bytes(digest, "big"))


def _add_invite(body: ManifestBody, decision: AddInvite) -> ManifestBody:
    if any(decision.name == invite.name or decision.key == invite.key for invite in body.invites):
        raise ModerationError(f"the invite name {decision.name!r} has been used already. Choose another name.")
    return replace(body, invites=(*body.invites, Invite(decision.name, decision.key)))


def _ban_key(manifest: Manifest, decision: BanKey) -> ManifestBody:
    key = decision.key
    users = find_invite_users(manifest.history)
    if key == manifest.body.admin_node:
        raise ModerationError(f"{key.hex()[:10]} is the admin's node, which cannot be banned.")
    if key in manifest.banned and not decision.retract:
        raise ModerationError(f"{key.hex()[:10]} is already banned.")
    closed = {invite.key for invite in manifest.body.invites if invite.is_open and key in users.get(invite.key, ())}
    others = {user for invite_key in closed for user in users[invite_key]}
    return replace(
        _retract_work(manifest, {key} if decision.retract else set()),
        invites=_close(manifest.body.invites, closed),
        admitted=tuple(sorted((manifest.admitted | others) - manifest.banned - {key})),
        banned=tuple(sorted(manifest.banned | {key})),
    )


def _ban_invite(manifest: Manifest, decision: BanInvite) -> ManifestBody:
    invite = next((invite for invite in manifest.body.invites if invite.name == decision.name), None)
    if invite is None:
        raise ModerationError(f"there is no invite named {decision.name!r}.", Remedy("list the invites", Task.MEMBERS))
    keys = find_invite_users(manifest.history).get(invite.key, set()) - {manifest.body.admin_node}
    return replace(
        _retract_work(manifest, keys if decision.retract else set()),
        invites=_close(manifest.body.invites, {invite.key}),
        admitted=tuple(sorted(manifest.admitted - keys)),
    )


def find_invite_users(records: Iterable[Record]) -> Mapping[bytes, set[bytes]]:
    """Return the signers that have published under each invite, by the invite's public key."""
    users: dict[bytes, set[bytes]] = {}
    for record in records:
        if record.body.proof is not None:
            users.setdefault(record.body.proof.invite, set()).add(record.body.signer)
    return users


def _close(invites: tuple[Invite, ...], keys: set[bytes]) -> tuple[Invite, ...]:
    return tuple(replace(invite, is_open=False) if invite.key in keys else invite for invite in invites)


def _retract_work(manifest: Manifest, keys: set[bytes]) -> ManifestBody:
    positions = [position for position, record in enumerate(manifest.history) if record.body.worker in keys]
    return _remove(manifest, positions, "retracted")


def _find_position(manifest: Manifest, record_id: bytes) -> int:
    if record_id not in manifest.sealed:
        state = (
            f"has already been {manifest.removed[record_id]}"
            if record_id in manifest.removed
            else "is not in the model"
        )
        raise ModerationError(f"update {record_id.hex()[:10]} {state}.", Remedy("list the updates", Task.LOG))
    return manifest.positions[record_id]


def _remove(manifest: Manifest, positions: Iterable[int], reason: RemovalReason) -> ManifestBody:
    """Mark these positions of the history as removed. Those that are already removed keep their reason."""
    reasons = dict.fromkeys(positions, reason)
    for record_id, old_reason in manifest.removed.items():
        reasons[manifest.positions[record_id]] = old_reason
    return replace(manifest.body, removals=_join_into_ranges(reasons))


def _join_into_ranges(reasons: Mapping[int, RemovalReason]) -> tuple[Removal, ...]:
    """Return one `Removal` for each run of consecutive positions that have the same reason."""
    removals: list[Removal] = []
    for position, reason in sorted(reasons.items()):
        start = position
        if removals and removals[-1].stop == position and removals[-1].reason == reason:
            start = removals.pop().start
        removals.append(Removal(start, position + 1, reason))
    return tuple(removals)

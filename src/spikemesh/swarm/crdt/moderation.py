"""The admin's decisions, and the manifest that results from each. See docs/design/membership.md.

Every decision first seals the tail, which appends the updates that the admin's node has received to the history.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

import msgspec
from blake3 import blake3
from msgspec.msgpack import encode
from msgspec.structs import replace

from spikemesh.errors import ModerationError
from spikemesh.swarm.crdt.manifest import (
    PAGE_RECORDS,
    Head,
    Invite,
    Manifest,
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
    """Remove the update with this record id and all later ones, and start a new epoch."""

    id: bytes


Decision = Seal | TakeOver | AddInvite | BanKey | BanInvite | Retract | Rollback


def decide(records: RecordSet, decision: Decision) -> Head:
    """Return a draft of the head that follows `records.head`.

    The draft is not signed, and it still has the old `chunks`.

    Raises:
        ModerationError: If the decision names an unknown invite or update, reuses the name of an invite, repeats the
            ban of a key or the removal of an update, or bans the admin's node.
    """
    sealed = _seal_tail(records)
    match decision:
        case Seal():
            manifest = sealed.manifest
        case TakeOver():
            manifest = _take_over(sealed, decision)
        case AddInvite():
            manifest = _add_invite(sealed.manifest, decision)
        case BanKey():
            manifest = _ban_key(sealed, decision)
        case BanInvite():
            manifest = _ban_invite(sealed, decision)
        case Retract():
            positions = [_find_position(sealed, record_id) for record_id in decision.ids]
            manifest = _remove(sealed, positions, "retracted")
        case Rollback():
            manifest = _roll_back(sealed, decision)
    return _make_draft(manifest, sealed.history)


def find_lost_decisions(own: Head, winner: Head) -> Iterator[str]:
    """Describe each decision that `own` contains and that `winner`, signed on another machine, does not."""
    yield from _find_lost_invite_decisions(own, winner)
    unbanned = own.banned - winner.banned - {winner.manifest.admin_node}
    for key in sorted(unbanned):
        yield f"the ban of key {key.hex()[:10]}"
    if _is_take_over_lost(own, winner):
        yield f"the take-over by node {own.manifest.admin_node.hex()[:10]}"
    yield from _find_lost_removals(own, winner)


def _find_lost_invite_decisions(own: Head, winner: Head) -> Iterator[str]:
    readmitting = _find_readmitting_invites(own, winner)
    for invite in own.manifest.invites:
        other = winner.invites.get(invite.key)
        if other is None and invite.is_open:
            yield f"the creation of invite {invite.name}"
        elif other is not None and not invite.is_open and (other.is_open or invite.key in readmitting):
            yield f"the ban of invite {invite.name}"


def _find_lost_removals(own: Head, winner: Head) -> Iterator[str]:
    for removal in own.manifest.removals:
        removed = own.history[removal.start : removal.stop]
        lost = [record.id.hex()[:10] for record in removed if record.id in winner.sealed or winner.admits(record)]
        if not lost:
            continue
        if removal.reason == "rolled back":
            yield f"the rollback to before update {lost[0]}"
        else:
            more = f" and {len(lost) - MAX_NAMED_UPDATES} more" if len(lost) > MAX_NAMED_UPDATES else ""
            yield f"the retraction of update {', '.join(lost[:MAX_NAMED_UPDATES])}{more}"


def _is_take_over_lost(own: Head, winner: Head) -> bool:
    """A take-over admits the node. Only a ban of its key or invite ends that, so a successor would show one of them."""
    node = own.manifest.admin_node
    if node in winner.admitted or node in winner.banned:
        return False
    users = find_invite_users(winner.history)
    closed = [invite.key for invite in winner.manifest.invites if not invite.is_open]
    return not any(node in users.get(invite_key, ()) for invite_key in closed)


def _find_readmitting_invites(own: Head, winner: Head) -> set[bytes]:
    """Return the invites of the keys that `winner` admits by name, although `own` has closed all of their invites."""
    keys = winner.admitted - own.admitted - own.banned - {winner.manifest.admin_node}
    if not keys:
        return set()
    users = find_invite_users(winner.history)
    closed = {invite.key for invite in own.manifest.invites if not invite.is_open}
    for invite, authors in users.items():
        if invite not in closed:
            keys = keys - authors
    return {invite for invite, authors in users.items() if authors & keys}


def _make_draft(manifest: Manifest, history: tuple[Record, ...]) -> Head:
    return Head(SignedManifest(b"", manifest, b""), history)


def _seal_tail(records: RecordSet) -> Head:
    """Return a draft of the next revision, whose history ends with the tail."""
    old = records.head.manifest
    history = tuple(records)
    num_full_pages = old.num_updates // PAGE_RECORDS
    pages = list(old.pages[:num_full_pages])
    for start in range(num_full_pages * PAGE_RECORDS, len(history), PAGE_RECORDS):
        pages.append(describe_page(history[start : start + PAGE_RECORDS]))
    manifest = replace(old, revision=old.revision + 1, num_updates=len(history), pages=tuple(pages))
    return _make_draft(manifest, history)


def _take_over(head: Head, decision: TakeOver) -> Manifest:
    node = decision.node
    admitted = sorted(head.admitted | {node})
    banned = sorted(head.banned - {node})
    return replace(head.manifest, admin_node=node, admitted=tuple(admitted), banned=tuple(banned))


def _roll_back(head: Head, decision: Rollback) -> Manifest:
    first = _find_position(head, decision.id)
    manifest = _remove(head, range(first, len(head.history)), "rolled back")
    # Two machines that share the admin key must not pick the same epoch for different rollbacks.
    digest = blake3(encode(manifest)).digest(6)
    return replace(manifest, epoch=int.from_bytes(digest, "big"))


def _add_invite(manifest: Manifest, decision: AddInvite) -> Manifest:
    if any(decision.name == invite.name or decision.key == invite.key for invite in manifest.invites):
        raise ModerationError(f"the invite name {decision.name!r} has been used already. Choose another name.")
    return replace(manifest, invites=(*manifest.invites, Invite(decision.name, decision.key)))


def _ban_key(head: Head, decision: BanKey) -> Manifest:
    key = decision.key
    users = find_invite_users(head.history)
    if key == head.manifest.admin_node:
        raise ModerationError(f"{key.hex()[:10]} is the admin's node, which cannot be banned.")
    if key in head.banned and not decision.retract:
        raise ModerationError(f"{key.hex()[:10]} is already banned.")
    closed = {invite.key for invite in head.manifest.invites if invite.is_open and key in users.get(invite.key, ())}
    others = {user for invite_key in closed for user in users[invite_key]}
    return replace(
        _retract_work(head, {key} if decision.retract else set()),
        invites=_close(head.manifest.invites, closed),
        admitted=tuple(sorted((head.admitted | others) - head.banned - {key})),
        banned=tuple(sorted(head.banned | {key})),
    )


def _ban_invite(head: Head, decision: BanInvite) -> Manifest:
    invite = next((invite for invite in head.manifest.invites if invite.name == decision.name), None)
    if invite is None:
        raise ModerationError(
            f"there is no invite named {decision.name!r}. `spikemesh admin members` lists the invites."
        )
    keys = find_invite_users(head.history).get(invite.key, set()) - {head.manifest.admin_node}
    return replace(
        _retract_work(head, keys if decision.retract else set()),
        invites=_close(head.manifest.invites, {invite.key}),
        admitted=tuple(sorted(head.admitted - keys)),
    )


def find_invite_users(records: Iterable[Record]) -> Mapping[bytes, set[bytes]]:
    """Return the authors that have published under each invite, by the invite's public key."""
    users: dict[bytes, set[bytes]] = {}
    for record in records:
        if record.body.proof is not None:
            users.setdefault(record.body.proof.invite, set()).add(record.body.author)
    return users


def _close(invites: tuple[Invite, ...], keys: set[bytes]) -> tuple[Invite, ...]:
    return tuple(replace(invite, is_open=False) if invite.key in keys else invite for invite in invites)


def _retract_work(head: Head, keys: set[bytes]) -> Manifest:
    positions = [position for position, record in enumerate(head.history) if record.body.credited in keys]
    return _remove(head, positions, "retracted")


def _find_position(head: Head, record_id: bytes) -> int:
    if record_id not in head.sealed:
        state = f"has already been {head.removed[record_id]}" if record_id in head.removed else "is not in the model"
        raise ModerationError(f"update {record_id.hex()[:10]} {state}. `spikemesh admin log` lists the updates.")
    return head.positions[record_id]


def _remove(head: Head, positions: Iterable[int], reason: RemovalReason) -> Manifest:
    """Mark these positions of the history as removed. Those that are already removed keep their reason."""
    reasons = dict.fromkeys(positions, reason)
    for record_id, old_reason in head.removed.items():
        reasons[head.positions[record_id]] = old_reason
    return replace(head.manifest, removals=_join_into_ranges(reasons))


def _join_into_ranges(reasons: Mapping[int, RemovalReason]) -> tuple[Removal, ...]:
    """Return one `Removal` for each run of consecutive positions that have the same reason."""
    removals: list[Removal] = []
    for position, reason in sorted(reasons.items()):
        start = position
        if removals and removals[-1].stop == position and removals[-1].reason == reason:
            start = removals.pop().start
        removals.append(Removal(start, position + 1, reason))
    return tuple(removals)

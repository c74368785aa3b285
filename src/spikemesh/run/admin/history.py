"""List a run's updates and members, and measure what updates did to the held-out loss. Nothing here writes a file.

This serves `spikemesh admin log` and `admin members`, and resolves the abbreviated ids and keys that the admin types.
It reads a node's folder, so the node need not run.

All facts come from the node's `RecordSet`: its records, its manifest and its roster. The manifest has a tally for each
worker, so members are listed from the tallies and the unsealed updates alone.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from itertools import groupby
from typing import Literal

import msgspec
import numpy as np

from spikemesh.errors import BlobMissing, ModelMismatch, ModerationError
from spikemesh.run.admin.outcome import GuestWork, list_guest_work
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import (
    MergedWeights,
    read_merged_weights,
    read_records,
    read_stored_delta,
)
from spikemesh.run.model_functions import ModelFunctions
from spikemesh.swarm.codec.codes import find_codes, format_code
from spikemesh.swarm.crdt import WEIGHT_ONE, AggregateEntry, RecordSet, Roster, Update
from spikemesh.swarm.crdt.guest_list import Approval, GuestList, Voucher, derive_code
from spikemesh.swarm.crdt.records import FULL_SHARE, derive_aggregate_key
from spikemesh.swarm.crdt.rounds import find_rounds
from spikemesh.swarm.crdt.tallies import Entry
from spikemesh.utils.progress import SILENT, Progress

MIN_PREFIX_DIGITS = 4

MemberRole = Literal["sealer", "aggregator", "member", "guest", "banned", "revoked"]
Standing = Literal["established", "new", "no longer established"]


class LogEntry(msgspec.Struct, frozen=True, kw_only=True):
    """One update of a member, or one round of aggregates. `spikemesh admin log --json` prints the same fields.

    Attributes:
        id: The id of the update or of the round's first aggregate, as 64 hex digits. Commands accept the first few.
        worker: The key of the node that trained the update, or of the aggregator that published it.
        name: That node's display name, which it chose itself.
        invite: The name of that node's invite, or "" if it has none.
        aggregates: The ids of the round's aggregates, one for each fragment of the model. Empty for a member's update.
        guests: The guests whose updates these aggregates add up, or None for a member's update. It is empty until the
            round has ended.
        state: "merged" if the update is part of the model, and otherwise "retracted" or "rolled back".
        time_s: Unix time of signing, by the signer's clock.
        round: The round of the worker or aggregator, by its own count.
        weight: The factor by which the update's delta is multiplied. After a partition, it includes the share of the
            update's branch.
        share: That share, from 0 to 1. With 0, the update's side of a partition has lost, and it does not count.
        num_bytes: The size of the deltas.
        num_tokens: The number of tokens that the worker reports having trained on.
        loss_change_nats: The held-out loss with this update minus the loss without it, if known.
        loss_source: Who measured the change: the "worker", who may lie, an "aggregator", or "this node" just now.
        loss_nats: The evaluation loss just after this update, if this node has measured it.
    """

    id: str
    worker: str
    name: str
    invite: str
    aggregates: tuple[str, ...] = ()
    guests: tuple[GuestWork, ...] | None
    state: Literal["merged", "retracted", "rolled back"]
    time_s: int
    round: int
    weight: float
    share: float
    num_bytes: int
    num_tokens: int
    loss_change_nats: float | None
    loss_source: Literal["worker", "aggregator", "this node"] | None
    loss_nats: float | None = None


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """A key that has contributed to a run, or that the admin has named as a sealer or banned.

    Attributes:
        key: The node's public key as 64 hex digits. Commands accept the first few digits.
        name: The node's display name, which it chose itself.
        invite: The name of the invite that it last used, or of a guest's approval or personal link, or "".
        role: "sealer" (in a public run "aggregator"), "member", "guest", "banned", or "revoked" if its invite is
            revoked.
        num_updates: The number of its updates that are part of the model, including those in aggregates.
        num_tokens: The number of tokens that it reports for these updates.
        num_removed: The number of its updates that were retracted or rolled back.
        num_unused: For a guest, how many of its updates were lost or rejected before the last one in an aggregate.
        last_time_s: Unix time of its last update, or else of its last aggregate, if any.
        reputation: For a guest, the moving average of its updates' scores, as the newest aggregate that lists it
            reports. It is near 0 for noise.
        standing: For a guest, whether its updates pass screening, or have done so before.
        code: For a guest, the code that its owner has posted.
        is_from_open_door: Whether it is a guest that came in while the run was open, and has not been approved since.
        is_above_limit: Whether it is a guest whose last round has counted only in part. See `Run.lift_limit`.
    """

    key: str
    name: str
    invite: str
    role: MemberRole
    num_updates: int
    num_tokens: int
    num_removed: int
    num_unused: int = 0
    last_time_s: int | None
    reputation: float | None = None
    standing: Standing | None = None
    code: str = ""
    is_from_open_door: bool = False
    is_above_limit: bool = False


class PersonalLink(msgspec.Struct, frozen=True, kw_only=True):
    """An active personal link, for `num_pcs` PCs of which `num_used` have joined."""

    name: str
    num_pcs: int
    num_used: int


class Members(msgspec.Struct, frozen=True, kw_only=True):
    """A run's members, those with the most updates first, its sealers' keys, and the names of its invites.

    `approved_codes` has the active approvals, including those of PCs that have not trained yet. Each code has the name
    of its approval or its personal link, or "".
    """

    members: tuple[Member, ...]
    sealers: tuple[str, ...]
    active_invites: tuple[str, ...]
    revoked_invites: tuple[str, ...]
    approved_codes: dict[str, str]
    links: tuple[PersonalLink, ...]


def read_members(folder: RunFolder) -> Members:
    """Return who contributes what, as far as the node in `folder` has received it."""
    records = read_records(folder.path)
    roster = records.roster
    guest_list = roster.guest_list
    named: list[Approval | Voucher] = [*guest_list.approvals.values(), *guest_list.vouchers.values()]
    revoked = [invite.name for invite in roster.invites.values() if invite.key in roster.revoked]
    revoked += [entry.name for entry in named if entry.name and entry.code in guest_list.withdrawn]
    return Members(
        members=list_members(records),
        sealers=tuple(key.hex() for key in records.sealers_in_turn),
        active_invites=tuple(invite.name for invite in roster.invites.values() if roster.is_invite_active(invite.key)),
        revoked_invites=tuple(revoked),
        approved_codes={
            format_code(code): _get_approval_name(guest_list, code)
            for code, approval in guest_list.approvals.items()
            if approval.opening is None and code not in guest_list.withdrawn
        },
        links=tuple(
            PersonalLink(name=link.name, num_pcs=link.num_pcs, num_used=guest_list.count_uses(code))
            for code, link in guest_list.vouchers.items()
            if link.name and code not in guest_list.withdrawn
        ),
    )


def _get_approval_name(guest_list: GuestList, code: bytes) -> str:
    approval = guest_list.approvals.get(code, Approval(code))
    return guest_list.vouchers.get(approval.voucher, approval).name


def list_members(records: RecordSet) -> tuple[Member, ...]:
    """Return the members and guests, those with the most updates first. This does not read the history."""
    roster = records.roster
    tallies = records.manifest.tallies
    unsealed = [record.body for record in records.unsealed.values()]
    sealed = [tally.latest for tally in tallies.workers.values()]
    publishers = [update.signer for update in (*sealed, *unsealed)]
    guests = (*tallies.guests, *records.guests)
    keys = dict.fromkeys((*sorted(roster.admitted), *sorted(roster.banned), *publishers, *guests))
    once_established = {key for key, tally in tallies.guests.items() if tally.was_established}
    once_established.update(
        entry.key for update in unsealed for entry in update.aggregate or () if entry.is_established
    )
    members = (_describe_member(records, key, was_established=key in once_established) for key in keys)
    return tuple(sorted(members, key=lambda member: -member.num_updates))


def _describe_member(records: RecordSet, key: bytes, *, was_established: bool) -> Member:
    tallies = records.list_tallies(key)
    last = records.get_latest(key)
    if last is None and tallies:  # All of its updates were removed.
        last = tallies[0].latest
    signed = last or records.get_latest(derive_aggregate_key(key))  # Not every aggregator trains.
    credit = records.count_credit(key)
    entry = None if last is None else last.find_entry(key)
    guest_list = records.roster.guest_list
    code = derive_code(key)
    approval = guest_list.approvals.get(code, Approval(code, opening=guest_list.opening))
    is_limited = key not in (records.roster.settings.unlimited_guests or ())
    return Member(
        key=key.hex(),
        name="" if signed is None else signed.name,
        invite=_get_approval_name(guest_list, code) or ("" if last is None else _get_invite_name(records.roster, last)),
        role=_find_role(records.roster, key, last),
        num_updates=credit.num_updates,
        num_tokens=credit.num_tokens,
        num_removed=sum(tally.num_removed for tally in tallies),
        num_unused=0 if entry is None else records.count_unused(key),
        last_time_s=None if signed is None else signed.time_s,
        reputation=None if entry is None else entry.reputation,
        standing=None if entry is None else _find_standing(entry, was_established=was_established),
        code="" if entry is None else format_code(code),
        is_from_open_door=entry is not None and approval.opening is not None,
        is_above_limit=is_limited and entry is not None and entry.num_excess_tokens > 0,
    )


def _find_standing(entry: AggregateEntry, *, was_established: bool) -> Standing:
    if entry.is_established:
        return "established"
    return "no longer established" if was_established else "new"


def _find_role(roster: Roster, key: bytes, last: Update | None) -> MemberRole:
    if key in roster.banned:
        return "banned"
    if key in roster.sealers:
        return roster.genesis.sealer_title.noun
    if roster.is_member(key, None if last is None else last.proof):
        return "member"
    if last is not None and last.aggregate is not None:
        return "guest"
    return "revoked"


def read_log(
    folder: RunFolder,
    model: ModelFunctions,
    *,
    limit: int | None = None,
    measure: bool = False,
    progress: Progress = SILENT,
) -> list[LogEntry]:
    """Return the newest `limit` updates or rounds of aggregates, oldest first. See `Run.log`."""
    if limit is not None and limit < 1:
        raise ValueError(f"limit must be at least 1, or None for all updates, got {limit}")
    merged = read_merged_weights(folder.path) if measure else None
    records = read_records(folder.path) if merged is None else merged.records
    rows = _list_rows(records, limit or len(records))
    entries = [_describe_row(records.roster, row) for row in rows]
    if merged is None:
        return entries

    # Undo the updates one by one, newest first, and evaluate the model after each.
    make_evaluator = model.for_run(merged.genesis).make_evaluator
    if make_evaluator is None:
        raise ModelMismatch("only your own code can measure the loss of this run's model.")
    evaluate = make_evaluator(merged.genesis, folder.read_config(), records.roster.settings)
    newest_first = [index for index in reversed(range(len(rows))) if entries[index].state == "merged"]
    progress.begin("measuring the evaluation loss", len(newest_first), "updates")
    loss_with = to_finite(evaluate(merged.theta))
    for index in newest_first:
        try:
            for _, record, _ in rows[index]:
                add_update_(folder, merged, record.body, -record.weight)
        except BlobMissing:  # The node has deleted this delta, so older updates cannot be measured either.
            break
        loss_without = to_finite(evaluate(merged.theta))
        entries[index] = msgspec.structs.replace(
            entries[index], loss_change_nats=loss_with - loss_without, loss_source="this node", loss_nats=loss_with
        )
        loss_with = loss_without
        progress.advance(1)
    return entries


def _list_rows(records: RecordSet, limit: int) -> list[list[Entry]]:
    """Return the records of each of the last `limit` rows of the log, in the order in which the rows begin."""
    # One more round is read for each aggregator, because the first one that is read may lack its start.
    num_read = (limit + len(records.roster.named_sealers)) * records.num_fragments
    entries = list(records.manifest.iter_entries(max(0, len(records) - num_read)))
    numbered = enumerate(records.unsealed.values(), len(records.manifest.history))
    entries += [Entry(position, record, None) for position, record in numbered]

    rows = []
    for round_ in find_rounds(entry.record for entry in entries):
        parts = {entries[index].record.id: entries[index] for index in round_.positions}
        # A round takes several rows if a removal or a partition has affected only a part of it.
        for _, alike in groupby(parts.values(), key=lambda entry: (entry.removal, entry.record.share)):
            rows.append(sorted(alike, key=lambda entry: entry.position))
    rows.sort(key=lambda row: row[0].position)
    return rows[-limit:]


def _describe_row(roster: Roster, row: list[Entry]) -> LogEntry:
    _, record, removal = row[0]
    body = record.body
    updates = [entry.record.body for entry in row]
    loss_changes = [update.loss_change for update in updates if update.loss_change is not None]
    loss_source: Literal["worker", "aggregator"] | None
    if not loss_changes:
        loss_source = None
    elif body.aggregate is None:
        loss_source = "worker"
    else:  # An aggregator measures the change before it publishes.
        loss_source = "aggregator"
    return LogEntry(
        id=record.id.hex(),
        worker=body.signer.hex(),
        name=body.name,
        invite=_get_invite_name(roster, body),
        aggregates=() if body.aggregate is None else tuple(entry.record.id.hex() for entry in row),
        guests=None if body.aggregate is None else list_guest_work(updates),
        state=removal or "merged",
        time_s=body.time_s,
        round=body.round,
        weight=record.weight / WEIGHT_ONE,
        share=record.share / FULL_SHARE,
        num_bytes=sum(update.delta_bytes for update in updates),
        num_tokens=sum(update.num_tokens for update in updates),
        loss_change_nats=to_finite(sum(loss_changes)) if loss_changes else None,
        loss_source=loss_source,
    )


def _get_invite_name(roster: Roster, body: Update) -> str:
    invite = None if body.proof is None else roster.invites.get(body.proof.invite)
    return "" if invite is None else invite.name


def add_update_(folder: RunFolder, merged: MergedWeights, body: Update, weight: int) -> None:
    """Add a weighted delta in float32. That is exact enough for a loss, and needs no second copy of the model."""
    delta = read_stored_delta(folder.path, body.delta_hash, merged.genesis).unpack()
    values = delta.dequantize(merged.genesis.fixed_point_exponent)
    merged.theta[delta.indices] += values * np.float32(weight / WEIGHT_ONE)


def to_finite(loss: float) -> float:
    """Replace the loss of a model that overflows, so that differences and JSON stay meaningful."""
    return loss if math.isfinite(loss) else float(np.finfo(np.float32).max)


def check_update_prefix(prefix: str) -> None:
    """Raise `ModerationError` if `prefix` cannot be the start of any update's id."""
    if len(prefix) < MIN_PREFIX_DIGITS or prefix.lower().strip("0123456789abcdef"):
        raise ModerationError(
            f"expected at least the first {MIN_PREFIX_DIGITS} hex digits of the update, got {prefix!r:.80}.",
            hint="List the updates with `spikemesh admin log FOLDER`.",
        )


def find_update(records: RecordSet, prefix: str) -> bytes:
    """Return the id of the only update whose id starts with the hex digits `prefix`."""
    return _find_by_prefix((record.id for record in records), prefix, "update", "spikemesh admin log FOLDER")


def find_key(folder: RunFolder, records: RecordSet, prefix: str) -> bytes:
    """Return the only key that starts with the hex digits `prefix`, of the run's workers and the node's member peers.

    A complete key need not be known. A guest with credit can also be named by its code.
    """
    members = list_members(records)
    for code in find_codes(prefix).codes:
        for key in records.guests:
            if derive_code(key) == code:
                return key
        raise ModerationError(
            f"no guest with credit has the code {format_code(code)}.",
            hint="Withdraw its approval with `spikemesh admin approve FOLDER CODE --withdraw`.",
        )
    if any(invite.name == prefix for invite in records.roster.invites.values()):
        raise ModerationError(
            f"{prefix!r} is the name of an invite and not a key.",
            hint="A node's status shows its key as `node`, and `spikemesh admin members FOLDER` lists the keys. "
            "To ban the invite's users, pass it as an invite (--invite).",
        )
    # A node could name itself after another's key, so anything that looks like a key is treated as one.
    is_hex = not prefix.lower().strip("0123456789abcdef")
    if not is_hex and (named := {member.key[:10] for member in members if member.name == prefix}):
        raise ModerationError(f"{prefix!r} is a node's name. Pass its key instead: {', '.join(sorted(named)[:5])}.")
    if prefix.lower() == records.manifest.body.run_id.hex():
        raise ModerationError("this is the id of the run, and not a key. A node's status shows its key as `node`.")
    if len(prefix) == 64 and is_hex:
        return bytes.fromhex(prefix)
    # Other peers are left out, because anyone can connect with a key that starts like a member's.
    peers = [key for key, proof in folder.read_peer_proofs().items() if records.roster.is_member(key, proof)]
    keys = [*records.roster.named_sealers, *peers, *(bytes.fromhex(member.key) for member in members)]
    if len(prefix) >= MIN_PREFIX_DIGITS and not any(key.hex().startswith(prefix.lower()) for key in keys):
        raise ModerationError(
            f"no keys start with {prefix!r:.80}, among the members that this node knows.",
            hint="List the keys with `spikemesh admin members FOLDER`, or pass all 64 digits, which the node's "
            "owner finds with `spikemesh status THEIR_FOLDER`.",
        )
    return _find_by_prefix(keys, prefix, "key", "spikemesh admin members FOLDER")


def _find_by_prefix(values: Iterable[bytes], prefix: str, noun: str, list_command: str) -> bytes:
    matches = list({value for value in values if value.hex().startswith(prefix.lower())})
    if len(prefix) < MIN_PREFIX_DIGITS:
        problem = f"expected at least the first {MIN_PREFIX_DIGITS} hex digits of the {noun}, got {prefix!r}"
    elif len(matches) != 1:
        problem = f"{len(matches) or 'no'} {noun}s start with {prefix!r:.80}"
    else:
        return matches[0]
    raise ModerationError(problem, hint=f"List the {noun}s with `{list_command}`.")

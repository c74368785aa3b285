"""Find the decisions that have not had their full effect, because they raced with a seal or with each other.

Each finding follows from the record set alone. Every node therefore reports it, and stops once the admin has acted.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from spikemesh.swarm.crdt.record_set import RecordSet
from spikemesh.swarm.crdt.roster import ResetKind


class _Finding(msgspec.Struct, frozen=True, tag_field="finding"):
    """The superclass of the findings below. Keys and ids are in hex."""


class ResetPending(_Finding, frozen=True, tag="reset_pending"):
    """The admin has signed a history reset, but no manifest on it has reached this node."""

    kind: ResetKind


class RemovalLost(_Finding, frozen=True, tag="removal_lost"):
    """A history reset that removed updates has lost to a rival. `update` is the first of them that still counts."""

    kind: ResetKind
    update: str


class SealerNotRemoved(_Finding, frozen=True, tag="sealer_not_removed"):
    """The current reset was signed without knowing that this sealer was banned or removed, and may contain its work."""

    key: str


class SealedAfterBan(_Finding, frozen=True, tag="sealed_after_ban"):
    """A sealer that did not know of a ban yet has sealed updates of this key. `update` is the last of them."""

    key: str
    update: str


Finding = ResetPending | RemovalLost | SealerNotRemoved | SealedAfterBan


def audit(records: RecordSet) -> Iterator[Finding]:
    """Yield all findings. This does not read the history."""
    roster = records.roster
    if roster.highest_reset > records.manifest.body.reset:
        yield ResetPending(roster.resets[roster.highest_reset].kind)
    else:
        yield from _find_lost_removals(records)
        yield from _find_remaining_sealers(records)
    yield from _find_late_updates(records)


def _find_lost_removals(records: RecordSet) -> Iterator[RemovalLost]:
    roster = records.roster
    lineage = set(roster.iter_lineage(records.manifest.body.reset))
    for ref, reset in roster.resets.items():
        if ref in lineage:
            continue
        counting = next(filter(records.is_visible, reset.removed_sample), None)
        if counting is not None:
            yield RemovalLost(reset.kind, counting.hex())


def _find_remaining_sealers(records: RecordSet) -> Iterator[SealerNotRemoved]:
    roster = records.roster
    unwanted = roster.named_sealers - roster.sealers
    removed = roster.resets[records.manifest.body.reset].removed_sealers
    for key in sorted(unwanted.difference(removed)):
        yield SealerNotRemoved(key.hex())


def _find_late_updates(records: RecordSet) -> Iterator[SealedAfterBan]:
    roster = records.roster
    bans = [body for body in roster.iter_bodies() if body.banned or body.revocations]
    for key, tally in records.manifest.tallies.workers.items():
        update = tally.latest
        is_welcome = key not in roster.banned if update.guest is not None else roster.is_member(key, update.proof)
        if is_welcome or not tally.num_updates:
            continue
        unaware = (ban for ban in bans if tally.last_position >= ban.num_updates and tally.last_id not in ban.exempt)
        is_sealer = key in roster.named_sealers  # It may have published under an invite that was revoked already.
        if any(key in ban.banned if is_sealer else ban.excludes(update) for ban in unaware):
            yield SealedAfterBan(key.hex(), tally.last_id.hex())

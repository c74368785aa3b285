"""Find the admin's decisions that have not had their full effect.

Nodes do not coordinate. A sealer may seal a key's update just before it learns that the key is banned, and two machines
with the admin key may each sign a history reset. Only the higher of two such rival resets takes effect. In both cases,
the admin must act again.

Each finding follows from the node's manifest and its roster. Every node therefore reports it, and stops once the admin
has acted. `SealingMonitor` calls `find_unmet_decisions`, and `health.py` words the warnings.
"""

from __future__ import annotations

from collections.abc import Iterator

from spikemesh.run.monitor.statistics import UnmetDecision
from spikemesh.swarm.crdt import DecisionBody, RecordSet
from spikemesh.swarm.crdt.tallies import Tally


def find_unmet_decisions(records: RecordSet) -> Iterator[UnmetDecision]:
    """Yield all findings. This does not read the history."""
    roster = records.roster
    # Until the manifest on the highest reset arrives, it is too early to say which removals have taken effect.
    if roster.highest_reset > records.manifest.body.reset:
        yield UnmetDecision(finding="reset_pending", kind=roster.resets[roster.highest_reset].kind)
    else:
        yield from _find_lost_removals(records)
        yield from _find_remaining_sealers(records)
    yield from _find_late_updates(records)
    yield from _find_late_aggregates(records)


def _find_lost_removals(records: RecordSet) -> Iterator[UnmetDecision]:
    """Yield the resets that have lost to a rival. Each lists a sample of the updates that it meant to remove."""
    roster = records.roster
    # A reset that the current one does not descend from has lost. That matters only if what it removed still counts.
    lineage = set(roster.iter_lineage(records.manifest.body.reset))
    for ref, reset in roster.resets.items():
        if ref in lineage:
            continue
        counting = next(filter(records.is_visible, reset.removed_sample), None)
        if counting is not None:
            yield UnmetDecision(finding="removal_lost", kind=reset.kind, update=counting.hex())


def _find_remaining_sealers(records: RecordSet) -> Iterator[UnmetDecision]:
    """Yield the sealers that some decision has banned or removed, but that the current reset does not list."""
    roster = records.roster
    unwanted = roster.named_sealers - roster.sealers
    removed = roster.resets[records.manifest.body.reset].removed_sealers
    for key in sorted(unwanted.difference(removed)):
        yield UnmetDecision(finding="sealer_not_removed", key=key.hex())


def _find_late_updates(records: RecordSet) -> Iterator[UnmetDecision]:
    """Yield the excluded workers whose last sealed update the admin had not seen when it excluded them."""
    roster = records.roster
    bans = [body for body in roster.iter_bodies() if body.banned or body.revocations]
    # A tally is the manifest's summary of one worker's sealed updates.
    for key, tally in records.manifest.tallies.workers.items():
        update = tally.latest
        if update.aggregate is not None or roster.is_member(key, update.proof) or not tally.num_updates:
            continue

        for ban in bans:
            if _has_seen(ban, tally):
                continue
            # A sealer needs no invite, so only a ban of its key excludes it, and not the revocation of its invite.
            is_excluded = key in ban.banned if key in roster.named_sealers else ban.excludes(update)
            if is_excluded:
                yield UnmetDecision(finding="sealed_after_ban", key=key.hex(), update=tally.last_id.hex())
                break


def _find_late_aggregates(records: RecordSet) -> Iterator[UnmetDecision]:
    """Yield the banned guests whose last sealed aggregate the admin had not seen, because it counts despite the ban."""
    roster = records.roster
    for key in sorted(roster.banned):
        tally = records.manifest.tallies.guests.get(key)
        if tally is None or not tally.num_records or key not in tally.latest.counts:
            continue
        if not all(_has_seen(ban, tally) for ban in roster.iter_bodies() if key in ban.banned):
            yield UnmetDecision(finding="sealed_after_ban", key=key.hex(), update=tally.last_id.hex())


def _has_seen(ban: DecisionBody, tally: Tally) -> bool:
    """Return whether the admin has kept a worker's last update on purpose: it was sealed before, or is exempt."""
    return tally.last_position < ban.num_updates or tally.last_id in ban.exempt

"""Ways to break one production rule. Each is a context manager that patches it, and some history must then fail."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from unittest.mock import ANY, patch

from msgspec.structs import replace

from spikemesh.run.monitor import unmet_decisions
from spikemesh.swarm.crdt import (
    Decision,
    Manifest,
    ManifestBody,
    Rank,
    Record,
    RecordSet,
    ResetRef,
    Roster,
    SignedManifest,
    Update,
    moderation,
    roster,
)
from spikemesh.swarm.roles import admin

_find_flaw = Roster.find_flaw
_admits = Roster.admits
_insert = Roster.insert
_with_manifest = RecordSet.with_manifest
_leaves_room_for = Manifest.leaves_room_for


def _rank_by_length(signed: SignedManifest) -> Rank:
    reset = signed.body.reset
    return Rank(ResetRef(signed.body.num_updates, reset.number, reset.id), 0, 0, signed.id)


def _order_reset_by_number(decision: Decision) -> ResetRef:
    return ResetRef(0, decision.body.reset.number, decision.id)


def _trust_any_signer(self: Roster, body: ManifestBody) -> str | None:
    signer = body.signer if body.signer in self.named_sealers else self.admin
    return _find_flaw(self, replace(body, signer=signer))


def _trust_any_rollback_id(self: Roster, body: ManifestBody) -> str | None:
    reset = self.resets.get(body.reset)
    return _find_flaw(self, body if reset is None else replace(body, rollback_id=reset.rollback_id))


def _unite_revocations(self: Roster) -> Mapping[bytes, frozenset[bytes]]:
    revoked: dict[bytes, frozenset[bytes]] = {}
    for body in self.iter_bodies():
        for revocation in body.revocations:
            revoked[revocation.invite] = revoked.get(revocation.invite, frozenset()).union(revocation.kept)
    return revoked


def _let_any_decision_exempt(self: Roster, record_id: bytes, update: Update) -> bool:
    return any(record_id in body.exempt for body in self.iter_bodies())


def _replace_rival_bans(self: Roster, decisions: Iterable[Decision]) -> Roster:
    """A new decision replaces a ban that was signed from the same state, as a newer manifest once did."""
    new = [decision for decision in decisions if decision.id not in self.decisions]
    if not new:
        return self
    rival_seqs = {decision.body.seq for decision in new}
    kept = {
        decision.id: decision
        for decision in self.decisions.values()
        if not (decision.body.banned and decision.body.reset is None and decision.body.seq in rival_seqs)
    }
    return _insert(Roster(self.genesis, kept), new)


def _keep_tail(self: RecordSet, decisions: Iterable[Decision]) -> RecordSet:
    return RecordSet(self.roster.insert(decisions), self.manifest, self.tail)


def _drop_losing_updates(self: RecordSet, manifest: Manifest, has_delta: object) -> RecordSet:
    return _with_manifest(self, manifest, lambda _: False)


def _forget_retracted_deltas(self: Manifest, record: Record) -> bool:
    positions = self.history.find_delta(record.body.delta_hash)
    if positions and all(self.get_removal(position) is not None for position in positions):
        record = Record(record.id, replace(record.body, delta_hash=bytes(32)), record.wire)
    return _leaves_room_for(self, record)


def _ignore_rollbacks(self: Manifest, record: Record) -> bool:
    body = replace(record.body, rollback_id=self.body.rollback_id)
    return _leaves_room_for(self, Record(record.id, body, record.wire))


def _admit_aggregates_of_removed_sealers(self: Roster, record: Record) -> bool:
    body = record.body
    if body.aggregate is not None and body.signer in self.removed_sealers:
        return body.signer not in self.banned
    return _admits(self, record)


def _refuse_aggregates_with_banned_guests(self: Roster, record: Record) -> bool:
    return _admits(self, record) and (record.body.aggregate is None or self.banned.isdisjoint(record.body.counts))


def _yield_each_listing(self: Manifest, other: Manifest) -> Iterator[Record]:
    for entry in self.iter_differences(other):
        if entry.removal is None:
            yield entry.record


def _find_nothing(records: RecordSet) -> tuple[()]:
    return ()


MUTATIONS = {
    "the length ranks before the reset": patch.object(SignedManifest, "rank", property(_rank_by_length)),
    "the order of resets ignores removed sealers": patch.object(
        Decision, "reset_ref", property(_order_reset_by_number)
    ),
    "no manifest is void": patch.object(Roster, "is_void", lambda self, body: False),
    "a void manifest keeps its rank": patch.object(RecordSet, "rank", property(lambda self: self.manifest.rank)),
    "the signer is not checked": patch.object(Roster, "find_flaw", _trust_any_signer),
    "the reset's removals are not checked": patch.object(roster, "hash_removals", lambda removals: ANY),
    "the reset's rollback id is not checked": patch.object(Roster, "find_flaw", _trust_any_rollback_id),
    "the reset's history is not checked": patch.object(Roster, "starts_with_reset", lambda self, manifest: True),
    "revocations are united": patch.object(Roster, "revoked", property(_unite_revocations)),
    "any decision may exempt an update": patch.object(Roster, "exempts", _let_any_decision_exempt),
    "decisions replace each other": patch.object(Roster, "insert", _replace_rival_bans),
    "a ban does not filter the tail": patch.object(RecordSet, "with_decisions", _keep_tail),
    "a guest's ban keeps the whole aggregate out": patch.object(
        Roster, "admits", _refuse_aggregates_with_banned_guests
    ),
    "a guest's aggregates are not retracted": patch.object(Update, "involves", lambda self, keys: self.signer in keys),
    "a part of a round is removed alone": patch.object(moderation, "_complete_rounds", lambda _, at: list(at)),
    "losing updates do not return": patch.object(RecordSet, "with_manifest", _drop_losing_updates),
    "a retracted delta may be replayed": patch.object(Manifest, "leaves_room_for", _forget_retracted_deltas),
    "updates from before a rollback count": patch.object(Manifest, "leaves_room_for", _ignore_rollbacks),
    "a removed sealer's aggregates count": patch.object(Roster, "admits", _admit_aggregates_of_removed_sealers),
    "an update that is listed twice counts twice": patch.object(Manifest, "iter_changed", _yield_each_listing),
    "a reset may build on a wrong sum": patch.object(admin, "check_reset", lambda *args, force: None),
    "any restore ends the report of a wrong sum": patch.object(Roster, "may_build_on", lambda *_: False),
    "a lost retraction is not reported": patch.object(unmet_decisions, "_find_lost_removals", _find_nothing),
    "a lost removal of a sealer is not reported": patch.object(
        unmet_decisions, "_find_remaining_sealers", _find_nothing
    ),
    "an update sealed after a ban is not reported": patch.object(unmet_decisions, "_find_late_updates", _find_nothing),
    "an aggregate sealed after a ban is not reported": patch.object(
        unmet_decisions, "_find_late_aggregates", _find_nothing
    ),
}

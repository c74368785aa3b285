"""The roster: all of the admin's decisions, and as a result who may publish and seal, and how the run trains.

A node asks its roster whether an update may count (`admits`) and whether a manifest is valid (`find_flaw`). Nodes are
named by their public keys, and a node's `Proof` shows that it holds an invite. A guest has none, so its work counts
only under an aggregator's signature.

Decisions form a grow-only set, and each has an effect that no other can undo. An admin who signs from old state, such
as a backup, therefore cannot reverse a ban, reactivate an invite or bring back a sealer. Such an admin can sign a
*rival* of a `HistoryReset` that it does not know, and the higher of the two wins. See docs/design/membership.md.
Only a `Steering` replaces earlier values, and of rival ones the higher number wins in the same way.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Literal, NamedTuple

import msgspec
from blake3 import blake3

from spikemesh.swarm.crdt.guest_list import (
    AdmissionRules,
    Approval,
    Door,
    GuestChanges,
    GuestList,
    Opening,
    derive_code,
)
from spikemesh.swarm.crdt.history import History
from spikemesh.swarm.crdt.manifest import Manifest, ManifestBody, Rank, ResetRef, hash_removals
from spikemesh.swarm.crdt.records import Genesis, Proof, Record, Update
from spikemesh.swarm.crdt.settings import Settings, Steering

DEFAULT_INVITE = "default"
"""The name of the invite that every run starts with."""

ResetKind = Literal["retraction", "rollback", "restore"]
"""A retraction removes chosen updates, or only a sealer. A rollback removes one update and all later ones. A restore
returns to an older model that the admin's node has saved."""


class Invite(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The name and public key of an invite. Until it is revoked, it admits everyone who has its private key."""

    name: str
    key: bytes


class Revocation(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Revokes the invite with this public key.

    A key that has used the invite stays a member only if every revocation of the invite lists it in `kept`.
    """

    invite: bytes
    kept: tuple[bytes, ...] = ()


class HistoryReset(msgspec.Struct, frozen=True, kw_only=True, array_like=True, forbid_unknown_fields=True):
    """The part of a decision that removes updates or a sealer. It fixes how all further manifests must start.

    A manifest is *on* the reset that it names. Any manifest on a higher reset outranks all those on a lower one, so no
    sealer can undo a removal by sealing a longer history.

    Attributes:
        number: One more than that of any reset that the admin's node knew.
        parent: The reset that the manifest of the admin's node was on.
        kind: What the reset does.
        rollback_id: The number that new updates must carry under this reset. A rollback or a restore changes it, which
            invalidates the updates that were trained on the discarded weights.
        removals_hash: The hash of the removed ranges of the history, which every manifest on this reset must list.
        history_hash: The hash of the first `DecisionBody.num_updates` records of each such manifest's history.
        removed_sealers: All sealers whose removal the admin's node knew of, ascending.
        removed_sample: The ids of the first few updates that the reset removes. If one of them counts again, a rival
            reset has undone this one.
    """

    number: int
    parent: ResetRef | None
    kind: ResetKind = "retraction"
    rollback_id: int = 0
    removals_hash: bytes
    history_hash: bytes
    removed_sealers: tuple[bytes, ...] = ()
    removed_sample: tuple[bytes, ...] = ()


class DecisionBody(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """The effects of one command of the admin.

    Attributes:
        run_id: Hash of the run's genesis.
        seq: The number of decisions that the signer knew. It only orders lists for display.
        num_updates: The length of the admin's history or, with a `reset`, of the history that the reset prescribes.
        num_tokens: The tokens in the model after a `reset` or at a `steering`. They only place marks on the curve.
        invites: The invites for members that it creates.
        guest_invites: Approvals by name and whole key. Only a decision from before version 4 has them.
        revocations: The invites that it revokes.
        banned: The keys that it bans.
        sealers: The keys that it names as sealers.
        exempt: The ids of unsealed updates that go on counting, although this decision excludes their signers. The
            admin has seen them, and may need one of them as the target of a rollback.
        reset: The new history reset, if the decision removes updates or a sealer.
        restored: If that reset is a restore, the rank of the manifest in its restore point.
        steering: The run's new settings, if the decision changes any.
        guests: The approvals and personal links that it gives or withdraws. They make nobody a member.
    """

    # With 16 fields, msgspec would write a longer header, and stored decisions would no longer be canonical.
    run_id: bytes
    seq: int
    num_updates: int
    num_tokens: int = 0
    invites: tuple[Invite, ...] = ()
    guest_invites: tuple[Invite, ...] = ()
    revocations: tuple[Revocation, ...] = ()
    banned: tuple[bytes, ...] = ()
    sealers: tuple[bytes, ...] = ()
    exempt: tuple[bytes, ...] = ()
    reset: HistoryReset | None = None
    restored: Rank | None = None
    steering: Steering | None = None
    guests: GuestChanges | None = None

    def excludes(self, update: Update) -> bool:
        """Return whether this decision bans an update's signer, revokes its invite, or removes it as an aggregator."""
        if update.signer in self.banned:
            return True
        if update.aggregate is not None:
            return self.reset is not None and update.signer in self.reset.removed_sealers
        invite = None if update.proof is None else update.proof.invite
        return any(
            revocation.invite == invite and update.signer not in revocation.kept for revocation in self.revocations
        )


class Decision(NamedTuple):
    """A decision whose signature has been verified. `id` is the hash of the encoded body, without the signature."""

    id: bytes
    body: DecisionBody
    wire: bytes

    @classmethod
    def draft(cls, body: DecisionBody) -> Decision:
        """Return a decision that is not signed yet, but already has its final id."""
        return cls(blake3(msgspec.msgpack.encode(body)).digest(), body, b"")

    @property
    def reset_ref(self) -> ResetRef:
        """The name of this decision's reset, which it must have."""
        reset = self.body.reset
        assert reset is not None
        return ResetRef(len(reset.removed_sealers), reset.number, self.id)


@dataclass(frozen=True, eq=False)
class Roster:
    """An immutable set of decisions, by id, in the run that `genesis` defines."""

    genesis: Genesis
    decisions: Mapping[bytes, Decision]

    @classmethod
    def initial(cls, genesis: Genesis, run_id: bytes) -> Roster:
        """Return the roster that the genesis implies: one unsigned decision, whose id is the run id."""
        reset = HistoryReset(
            number=0, parent=None, removals_hash=hash_removals(()), history_hash=History().hash_prefix(0)
        )
        body = DecisionBody(
            run_id=run_id,
            seq=0,
            num_updates=0,
            invites=(Invite(DEFAULT_INVITE, genesis.default_invite),),
            sealers=(genesis.founder,),
            reset=reset,
        )
        return cls(genesis, {run_id: Decision(run_id, body, b"")})

    def insert(self, decisions: Iterable[Decision]) -> Roster:
        """Return a roster that also has `decisions`, or this roster itself if it has them all."""
        new = {decision.id: decision for decision in decisions if decision.id not in self.decisions}
        return Roster(self.genesis, {**self.decisions, **new}) if new else self

    @property
    def admin(self) -> bytes:
        """The public key that signs the decisions."""
        return self.genesis.admin

    @cached_property
    def digest(self) -> bytes:
        return blake3(b"".join(sorted(self.decisions))).digest()

    @cached_property
    def signed(self) -> tuple[Decision, ...]:
        """The decisions that the genesis does not imply, oldest first."""
        return tuple(decision for decision in self._ordered if decision.wire)

    @cached_property
    def _ordered(self) -> list[Decision]:
        return sorted(self.decisions.values(), key=lambda decision: (decision.body.seq, decision.id))

    def iter_bodies(self) -> Iterator[DecisionBody]:
        """Yield the content of each decision, oldest first."""
        return (decision.body for decision in self._ordered)

    # --- Settings

    @cached_property
    def steerings(self) -> list[tuple[DecisionBody, Steering]]:
        """The decisions that change settings, ordered by their numbers and then by their ids. The last one wins."""
        if self.genesis.budget_tokens is None:  # The workers' own scripts control such a run.
            return []
        by_order = {}
        for decision_id, body, _ in self.decisions.values():
            if body.steering is not None:
                by_order[body.steering.number, decision_id] = (body, body.steering)
        return [by_order[order] for order in sorted(by_order)]

    @cached_property
    def settings(self) -> Settings:
        """The run's current settings."""
        settings = Settings.initial(self.genesis)
        for _, steering in self.steerings:
            settings = settings.apply(steering.changes)
        return settings

    @cached_property
    def max_round_tokens(self) -> int | None:
        """The most tokens that a member's update may claim. It never falls, so no decision disowns earlier work."""
        lengths = [self.genesis.round_tokens, *(steering.changes.round_tokens for _, steering in self.steerings)]
        return max((length for length in lengths if length is not None), default=None)

    # --- Members

    def is_member(self, key: bytes, proof: Proof | None) -> bool:
        """Return whether `key` may publish updates. The caller must have verified the signature in `proof`."""
        if key in self.banned:
            return False
        return key in self.admitted or (proof is not None and self.is_invite_active(proof.invite))

    def is_invite_active(self, invite_key: bytes) -> bool:
        return invite_key in self.invites and invite_key not in self.revoked

    def admits(self, record: Record) -> bool:
        """Return whether an unsealed update may count.

        An aggregate needs only a signer who is a sealer, so that the ban of one guest does not remove the others' work.
        """
        body = record.body
        if self._claims_too_much(body):
            return False
        is_admitted = self.is_member(body.signer, body.proof) if body.aggregate is None else body.signer in self.sealers
        return is_admitted or self.exempts(record.id, body)

    def _claims_too_much(self, update: Update) -> bool:
        """Return whether an update claims more than the run allows. Otherwise a single one could spend the budget."""
        if update.aggregate is not None:  # Its signer limits what each guest claims.
            return not self.genesis.is_public
        return self.max_round_tokens is not None and update.num_tokens > self.max_round_tokens

    def exempts(self, record_id: bytes, update: Update) -> bool:
        """Return whether every decision that excludes an update also exempts it.

        One exemption is not enough. An admin who repeats a ban from a backup could otherwise let an excluded update
        back in.
        """
        if record_id not in self._exempt_by_any:
            return False
        return all(record_id in body.exempt for body in self.iter_bodies() if body.excludes(update))

    @cached_property
    def invites(self) -> Mapping[bytes, Invite]:
        """The active and the revoked invites by public key, oldest first."""
        return {invite.key: invite for body in self.iter_bodies() for invite in body.invites}

    @cached_property
    def revoked(self) -> Mapping[bytes, frozenset[bytes]]:
        """The keys that stay members although their invite is revoked, by the invite's public key.

        If several decisions revoke one invite, only the keys that all of them keep stay, so that none can undo another.
        """
        revoked: dict[bytes, frozenset[bytes]] = {}
        for body in self.iter_bodies():
            for revocation in body.revocations:
                kept = frozenset(revocation.kept)
                revoked[revocation.invite] = kept & revoked.get(revocation.invite, kept)
        return revoked

    @cached_property
    def banned(self) -> frozenset[bytes]:
        return frozenset(key for body in self.iter_bodies() for key in body.banned)

    @cached_property
    def admitted(self) -> frozenset[bytes]:
        """The members that need no active invite: the sealers, and those that a revoked invite has kept."""
        return self.sealers.union(*self.revoked.values()) - self.banned

    @cached_property
    def _exempt_by_any(self) -> frozenset[bytes]:
        return frozenset(record_id for body in self.iter_bodies() for record_id in body.exempt)

    # --- Guests

    @cached_property
    def guest_list(self) -> GuestList:
        """Who may be a guest."""
        rules = self.genesis.admission or AdmissionRules()
        approvals: list[Approval] = []
        vouchers = list(rules.vouchers)
        withdrawn = [derive_code(key) for key in (*self.banned, *self.revoked)]
        for body in self.iter_bodies():
            approvals += (Approval(derive_code(invite.key), invite.name) for invite in body.guest_invites)
            if body.guests is not None:
                approvals += body.guests.approvals
                vouchers += body.guests.vouchers
                withdrawn += body.guests.withdrawn
        openings = [Opening(0, Door(is_open=rules.is_open))]
        for _, steering in self.steerings:
            if steering.changes.door is not None:
                openings.append(Opening(steering.number, steering.changes.door))
        return GuestList(approvals, vouchers, withdrawn, openings)

    # --- Sealers and resets

    @cached_property
    def named_sealers(self) -> frozenset[bytes]:
        """All keys that were ever named as sealers."""
        return frozenset(key for body in self.iter_bodies() for key in body.sealers)

    @cached_property
    def removed_sealers(self) -> Mapping[bytes, ResetRef]:
        """The lowest reset that removes a sealer, by the sealer's key."""
        highest_first = sorted(self.resets, reverse=True)
        return {key: ref for ref in highest_first for key in self.resets[ref].removed_sealers}

    @cached_property
    def sealers(self) -> frozenset[bytes]:
        """The keys whose nodes sign manifests. In a public run, these nodes are the aggregators."""
        return self.named_sealers - self.removed_sealers.keys() - self.banned

    @cached_property
    def resets(self) -> Mapping[ResetRef, HistoryReset]:
        """All resets, oldest first."""
        return {
            decision.reset_ref: decision.body.reset for decision in self._ordered if decision.body.reset is not None
        }

    @cached_property
    def highest_reset(self) -> ResetRef:
        return max(self.resets)

    def iter_lineage(self, ref: ResetRef | None) -> Iterator[ResetRef]:
        """Yield a history reset, and then its ancestors."""
        while ref is not None and ref in self.resets:
            yield ref
            ref = self.resets[ref].parent

    def may_build_on(self, rank: Rank, earlier: Rank) -> bool:
        """Return whether the sum of the manifest with `rank` may hold an error that the manifest `earlier` had.

        Each sum is computed from a lower manifest's, except that a restore takes the sum of its restore point.
        """
        known = set(self.iter_lineage(earlier.reset))
        while rank >= earlier:
            newer = (self.decisions[ref.id].body for ref in self.iter_lineage(rank.reset) if ref not in known)
            restored = next((body.restored for body in newer if body.restored is not None), None)
            if restored is None:
                return True
            rank = restored
        return False

    def is_void(self, body: ManifestBody) -> bool:
        """Return whether a manifest is *void*: its signer was removed as a sealer by its reset, or by a lower one.

        The sealer's manifests from before its removal stay valid, and are only outranked. Voiding them too would leave
        a newcomer nothing to adopt if the admin's node went offline before anyone had the manifest that follows the
        removal.
        """
        removal = self.removed_sealers.get(body.signer)
        return removal is not None and body.reset >= removal

    def find_flaw(self, body: ManifestBody) -> str | None:
        """Return why a manifest is invalid, or None.

        This does not need the manifest's history. Once that is downloaded, `starts_with_reset` checks it.
        """
        if body.signer != self.admin and body.signer not in self.named_sealers:
            return f"its signer {body.signer.hex()[:10]} is not {self.genesis.sealer_title.with_article}"
        if self.is_void(body):
            return f"its signer {body.signer.hex()[:10]} has been removed as {self.genesis.sealer_title.with_article}"
        reset = self.resets.get(body.reset)
        if reset is None:
            return "the admin has not signed its reset"
        if body.rollback_id != reset.rollback_id or hash_removals(body.removals) != reset.removals_hash:
            return "it removes other updates than its reset does"
        return None

    def starts_with_reset(self, manifest: Manifest) -> bool:
        """Return whether a manifest's history starts as its reset prescribes. `find_flaw` must have accepted it."""
        ref = manifest.body.reset
        length = self.decisions[ref.id].body.num_updates
        if len(manifest.history) < length:
            return False
        return manifest.history.hash_prefix(length) == self.resets[ref].history_hash

"""The manifest: the admin's signed statement of who may contribute and which updates count.

Manifests are never merged, because each one states the complete result of all decisions so far.

See docs/design/membership.md.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Literal

import msgspec
from blake3 import blake3

from spikemesh.swarm.crdt.records import Genesis, Proof, Record, Update
from spikemesh.utils.coordinates import count_chunks

DEFAULT_INVITE = "default"
"""The name of the invite that every run starts with."""

PAGE_RECORDS = 256
"""The history is stored and transferred in pages of this many records. Only the last page may have fewer."""

RemovalReason = Literal["retracted", "rolled back"]


class Invite(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The name and public key of an invite. While it is open, it admits everyone who has its private key."""

    name: str
    key: bytes
    is_open: bool = True


class BlobRef(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The BLAKE3 hash and the size of a blob, such as a page of the history."""

    hash: bytes
    num_bytes: int

    @classmethod
    def describe(cls, data: bytes) -> BlobRef:
        return cls(blake3(data).digest(), len(data))


class Removal(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Marks the updates `history[start:stop]` as removed from the model."""

    start: int
    stop: int
    reason: RemovalReason


class ManifestBody(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The content of a manifest.

    Attributes:
        run_id: Hash of the run's genesis.
        revision: One more than the revision of the manifest that this one replaces.
        rollback_id: Changes with each rollback. An update outside the history counts only if it has this value.
        admin_node: Public key of the admin's node, which seals the tail and validates the updates of guests.
        invites: All invites that were ever created, oldest first.
        admitted: Keys that need no invite, ascending.
        banned: Keys that may not contribute even with an invite, ascending.
        num_updates: Length of the history.
        pages: The pages of the history, in order.
        removals: Disjoint ranges of the history, ascending.
        chunks: The compressed chunks of the *sealed accumulator*, which is the sum of the sealed updates. A chunk of
            zeros has no bytes.
    """

    run_id: bytes
    revision: int
    rollback_id: int
    admin_node: bytes
    invites: tuple[Invite, ...]
    admitted: tuple[bytes, ...]
    banned: tuple[bytes, ...]
    num_updates: int
    pages: tuple[BlobRef, ...]
    removals: tuple[Removal, ...]
    chunks: tuple[BlobRef, ...]


class Rank(msgspec.Struct, frozen=True, order=True, array_like=True, forbid_unknown_fields=True):
    """Orders all manifests of a run.

    The length of the history comes first. If the admin key signs on two machines, a decision may then be lost and must
    be repeated, but a command on an outdated copy cannot discard the training since that copy was made.
    """

    num_updates: int
    revision: int
    id: bytes


@dataclass(frozen=True)
class SignedManifest:
    """A manifest whose signature has been verified. `wire` is its encoding, and `id` is the hash of `wire`."""

    id: bytes
    body: ManifestBody
    wire: bytes

    @cached_property
    def rank(self) -> Rank:
        return Rank(self.body.num_updates, self.body.revision, self.id)


@dataclass(frozen=True, eq=False)
class Manifest:
    """A manifest together with its history."""

    signed: SignedManifest
    history: tuple[Record, ...] = ()

    @classmethod
    def initial(cls, genesis: Genesis, run_id: bytes) -> Manifest:
        """Return the manifest that the genesis implies. It needs no signature, so its `wire` is empty."""
        manifest = ManifestBody(
            run_id=run_id,
            revision=0,
            rollback_id=0,
            admin_node=genesis.founder,
            invites=(Invite(DEFAULT_INVITE, genesis.default_invite),),
            admitted=(genesis.founder,),
            banned=(),
            num_updates=0,
            pages=(),
            removals=(),
            chunks=(BlobRef.describe(b""),) * count_chunks(genesis.num_coordinates),
        )
        return cls(SignedManifest(run_id, manifest, b""))

    @property
    def body(self) -> ManifestBody:
        return self.signed.body

    @property
    def rank(self) -> Rank:
        return self.signed.rank

    def is_member(self, key: bytes, proof: Proof | None) -> bool:
        """Return whether `key` may publish updates. The caller must have verified the signature in `proof`."""
        if key in self.banned:
            return False
        if key in self.admitted:
            return True
        invite = None if proof is None else self.invites.get(proof.invite)
        return invite is not None and invite.is_open

    def admits(self, record: Record) -> bool:
        """Return whether a record outside the history counts under this manifest. It is False for one inside.

        A record does not count if a sealed update has its delta. Replaying a delta costs no upload, and a rollback
        across the replay would need that old delta, which is the next to be deleted.
        """
        body = record.body
        if record.id in self.positions or body.rollback_id != self.body.rollback_id:
            return False
        if body.delta_hash in self.sealed_deltas:
            return False
        if not self.is_member(body.signer, body.proof):
            return False
        if body.guest is None:
            return True
        return body.signer == self.body.admin_node and body.guest.key not in self.banned

    def get_page(self, index: int) -> tuple[Record, ...]:
        """Return the records on one page of the history."""
        return self.history[index * PAGE_RECORDS : (index + 1) * PAGE_RECORDS]

    @cached_property
    def invites(self) -> Mapping[bytes, Invite]:
        """The invites by public key."""
        return {invite.key: invite for invite in self.body.invites}

    @cached_property
    def admitted(self) -> frozenset[bytes]:
        return frozenset(self.body.admitted)

    @cached_property
    def banned(self) -> frozenset[bytes]:
        return frozenset(self.body.banned)

    @cached_property
    def positions(self) -> Mapping[bytes, int]:
        """Each record's index in the history, by record id."""
        return {record.id: position for position, record in enumerate(self.history)}

    @cached_property
    def by_delta(self) -> Mapping[bytes, Update]:
        """The updates in the history, by the hash of their delta."""
        return {record.body.delta_hash: record.body for record in self.history}

    @cached_property
    def removed(self) -> Mapping[bytes, RemovalReason]:
        """Why each removed update was removed, by record id."""
        return {
            record.id: removal.reason
            for removal in self.body.removals
            for record in self.history[removal.start : removal.stop]
        }

    @cached_property
    def sealed(self) -> dict[bytes, Update]:
        """The updates in the history that count, by record id and in order."""
        return {record.id: record.body for record in self.history if record.id not in self.removed}

    @cached_property
    def sealed_deltas(self) -> frozenset[bytes]:
        """The hashes of the sealed updates' deltas."""
        return frozenset(body.delta_hash for body in self.sealed.values())

    @cached_property
    def counts(self) -> Counter[bytes]:
        """The number of sealed updates that each key has trained."""
        return Counter(body.worker for body in self.sealed.values())

    @cached_property
    def latest(self) -> dict[bytes, Update]:
        """The sealed update with the highest sequence number that each key has trained."""
        return find_latest(self.sealed.values())


def find_latest(updates: Iterable[Update]) -> dict[bytes, Update]:
    """Return the update with the highest sequence number for each credited key."""
    oldest_first = sorted(updates, key=lambda body: (body.seq, body.round))
    return {body.worker: body for body in oldest_first}


def pack_records(records: Iterable[Record]) -> bytes:
    """Concatenate encoded records, prefixing each with its length as a little-endian uint16."""
    return b"".join(len(record.wire).to_bytes(2, "little") + record.wire for record in records)


def describe_page(records: Iterable[Record]) -> BlobRef:
    """Return the hash and size of the page that holds `records`."""
    return BlobRef.describe(pack_records(records))

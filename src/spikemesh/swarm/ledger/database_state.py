"""Decode what a node's database holds of its ledger. Other processes read it this way too.

The database has the roster, the current manifest and the records of the tail. The manifest's history is not there: its
pages are separate files, which a `PageIndex` reads. Two more values save a starting node from reading them all:

- The tallies are running totals of the history, such as the number of updates of each worker.
- The *sum check* says which sums the node could not verify, or has found to be wrong.

A lost database is rebuilt from signed copies among the node's blobs, but without these two values.
"""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

import msgspec

from spikemesh.errors import BlobMissing, StoreCorrupt
from spikemesh.swarm.codec import decode_manifest, decode_stored_manifest, decode_stored_record
from spikemesh.swarm.codec.decisions import decode_stored_roster
from spikemesh.swarm.codec.pages import PageIndex
from spikemesh.swarm.crdt import Genesis, Manifest, RecordSet
from spikemesh.swarm.crdt.tallies import Tallies
from spikemesh.swarm.ledger.pins import SumCheck
from spikemesh.swarm.ledger.store_protocol import MANIFEST_KEY, ROSTER_KEY, NodeStorage
from spikemesh.swarm.store import StoreView

TALLIES_KEY = "tallies"
SUM_CHECK_KEY = "sum check"


class SavedLedger(NamedTuple):
    """The encoded values in the database. One that is absent is empty. `tail` has each record's signed bytes."""

    roster: bytes
    manifest: bytes
    tail: list[bytes]
    tallies: bytes
    sum_check: bytes

    @classmethod
    def read(cls, database: NodeStorage | StoreView) -> SavedLedger:
        return cls(
            roster=database.get_value(ROSTER_KEY) or b"",
            manifest=database.get_value(MANIFEST_KEY) or b"",
            tail=database.records(),
            tallies=database.get_value(TALLIES_KEY) or b"",
            sum_check=database.get_value(SUM_CHECK_KEY) or b"",
        )

    def decode_manifest(self, genesis: Genesis, run_id: bytes, index: PageIndex) -> Manifest:
        """Return the manifest with its history and its tallies."""
        manifest = decode_stored_manifest(self.manifest, genesis, run_id, index)
        if not self.tallies:
            return manifest
        return dataclasses.replace(manifest, known_tallies=msgspec.msgpack.decode(self.tallies, type=Tallies))

    def decode_records(self, genesis: Genesis, run_id: bytes, manifest: Manifest) -> RecordSet:
        """Combine the roster, `manifest` and the tail. They were saved together, so the tail is not checked again."""
        records = (decode_stored_record(wire, run_id=run_id) for wire in self.tail)
        roster = decode_stored_roster(self.roster, genesis, run_id)
        return RecordSet(roster, manifest, {record.id: record for record in records})

    def recover_records(self, genesis: Genesis, run_id: bytes, index: PageIndex) -> RecordSet:
        """Like `decode_records`, but for a starting node, which must survive the loss of files.

        If a page is lost, the result's manifest has an empty history, until the node has downloaded the page again.
        """
        try:
            manifest = self.decode_manifest(genesis, run_id, index)
            # A rebuilt database has no tallies. Computing them reads all pages, which fails here if one is lost.
            _ = manifest.tallies
        except (BlobMissing, StoreCorrupt):
            manifest = Manifest(decode_manifest(self.manifest, genesis, run_id=run_id))
        records = self.decode_records(genesis, run_id, manifest)
        # A rebuilt database may also have old records that a crash left among the blobs. Inserting filters them out.
        return RecordSet(records.roster, manifest).insert(records.tail.values())

    def decode_sum_check(self, manifest: Manifest) -> SumCheck:
        """Return what the node knows about its sum. After the loss of the database, none of it counts as checked."""
        if not self.sum_check:
            return SumCheck(num_unchecked=manifest.body.num_updates)
        return msgspec.msgpack.decode(self.sum_check, type=SumCheck)


def encode_tallies(manifest: Manifest) -> bytes:
    return msgspec.msgpack.encode(manifest.tallies)


def encode_totals(manifest: Manifest, sum_check: SumCheck) -> dict[str, bytes]:
    """Return the database's values that let the next start skip reading the history."""
    return {TALLIES_KEY: encode_tallies(manifest), SUM_CHECK_KEY: msgspec.msgpack.encode(sum_check)}

"""Decode what a node's state file holds of its ledger. Other processes read it this way too.

The file has the roster, the current manifest and the records of the tail. The manifest's history is not there: its
pages are separate files, which a `PageIndex` reads. Two more values save a starting node from reading them all:

- The tallies are running totals of the history, such as the number of updates of each worker.
- The *sum check* says which sums the node could not verify, or has found to be wrong.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from spikemesh.swarm.codec import decode_stored_manifest, decode_stored_record
from spikemesh.swarm.codec.decisions import decode_stored_roster
from spikemesh.swarm.codec.pages import PageIndex
from spikemesh.swarm.crdt import Genesis, Manifest, RecordSet
from spikemesh.swarm.crdt.tallies import Tallies
from spikemesh.swarm.ledger.pins import SumCheck
from spikemesh.swarm.ledger.store_protocol import MANIFEST_KEY, ROSTER_KEY

TALLIES_KEY = "tallies"
SUM_CHECK_KEY = "sum check"


class SavedLedger(NamedTuple):
    """The encoded values in the state file. One that is absent is empty. `tail` has each record's signed bytes."""

    roster: bytes
    manifest: bytes
    tail: list[bytes]
    tallies: bytes
    sum_check: bytes

    @classmethod
    def read(cls, get_value: Callable[[str], bytes | None], tail: list[bytes]) -> SavedLedger:
        return cls(
            roster=get_value(ROSTER_KEY) or b"",
            manifest=get_value(MANIFEST_KEY) or b"",
            tail=tail,
            tallies=get_value(TALLIES_KEY) or b"",
            sum_check=get_value(SUM_CHECK_KEY) or b"",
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

    def decode_sum_check(self) -> SumCheck:
        """Return what the node knows about its sum."""
        if not self.sum_check:
            return SumCheck()
        return msgspec.msgpack.decode(self.sum_check, type=SumCheck)


def encode_totals(manifest: Manifest, sum_check: SumCheck) -> dict[str, bytes]:
    """Return the values that let the next start skip reading the history."""
    return {TALLIES_KEY: msgspec.msgpack.encode(manifest.tallies), SUM_CHECK_KEY: msgspec.msgpack.encode(sum_check)}

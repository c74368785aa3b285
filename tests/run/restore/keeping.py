"""A ledger on disk with a `RestoreKeeper` and a clock that the test sets, and manifests from a stolen key."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from spikemesh.notices import Notice
from spikemesh.run.restore.keeper import RestoreKeeper
from spikemesh.run.restore.points import DAY_S, RestorePoint, list_pins, list_points
from spikemesh.swarm.clock import run_inline
from spikemesh.swarm.crdt import BlobRef, Manifest, Record, RecordSet
from spikemesh.swarm.crdt.sealing import seal
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.roles.sealer import sign_draft
from testbed.simulator.fixtures import ADMIN_KEY, make_update

BUDGET_BYTES = 10**9


@dataclass
class SetClock:
    now_s: float = 20_000 * DAY_S
    uptime_s: float = 0.0

    def time_s(self) -> float:
        return self.now_s

    def boottime_s(self) -> float:
        return self.uptime_s

    def advance(self, duration_s: float) -> None:
        self.now_s += duration_s
        self.uptime_s += duration_s

    async def sleep(self, duration_s: float) -> None:
        raise asyncio.CancelledError  # `RestoreKeeper.run` has then finished its checks.


class Keeping:
    def __init__(self, folder: Path, ledger: Ledger, budget_bytes: int = BUDGET_BYTES, last_stats: Any = None) -> None:
        self.folder = folder
        self.ledger = ledger
        self.clock = SetClock()
        self.events: list[Notice] = []
        self.has_started = asyncio.Event()
        self.has_started.set()
        context: Any = SimpleNamespace(
            ledger=ledger,
            clock=self.clock,
            events=SimpleNamespace(emit=self.events.append),
            has_started=self.has_started,
            offload=run_inline,
        )
        self.keeper = RestoreKeeper(folder, context, budget_bytes, last_stats)

    @property
    def points(self) -> list[RestorePoint]:
        return list_points(self.folder)

    @property
    def pin(self) -> RestorePoint | None:
        """The oldest pin, if there is one."""
        return next(iter(list_pins(self.folder)), None)

    @property
    def pinned_digests(self) -> list[str]:
        return [pin.read_summary().digest for pin in list_pins(self.folder)]

    @property
    def digest(self) -> str:
        return self.ledger.replica.accumulator.digest.hex()

    def rotate(self) -> None:
        self.keeper.rotate(self.ledger.replica)


def sign_erased(ledger: Ledger, draft: Manifest, key: Identity = ADMIN_KEY) -> Manifest:
    """Sign `draft` with a sum of zero."""
    zeros = (BlobRef.describe(b""),) * len(draft.body.chunks)
    return sign_draft(ledger, draft, zeros, key)


def make_wrong_sum(ledger: Ledger, key: Identity = ADMIN_KEY) -> Manifest:
    """Return a manifest that seals the tail, and claims that the sum of all updates is zero."""
    return sign_erased(ledger, seal(ledger.records, key.id), key)


def make_disguised_erasure(ledger: Ledger, key: Identity = ADMIN_KEY) -> Manifest:
    """Return a manifest with a sum of zero that nobody can check, because one of its deltas does not exist."""
    number = len(ledger.records)
    phantom, _ = make_update(0, 1, delta=b"never sent %d" % number, run_id=ledger.run_id)
    tail: dict[bytes, Record] = {**ledger.records.tail, phantom.id: phantom}
    return sign_erased(ledger, seal(RecordSet(ledger.roster, ledger.manifest, tail), key.id), key)

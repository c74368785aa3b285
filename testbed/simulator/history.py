"""Log what happens in a simulation, and check the nodes against that log.

A weight update is *acknowledged* once its node has reported it as published. The checks compare the list of
acknowledged updates with the state of the nodes. A check that fails raises `InvariantViolation`.

A node's state is its *replica*, which consists of its signed records and its *accumulator*. Each record is a
*update*, which adds one weight update (a *delta*) to the model. An update is *visible* unless the admin has
removed it. The accumulator is the exact weighted sum of the deltas of all visible updates.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

import numpy as np
from blake3 import blake3

from spikemesh.swarm.crdt import Record, Replica
from testbed.deltas import decode_delta, to_fixed_point
from testbed.sealing import get_visible
from testbed.simulator.fixtures import NUM_COORDINATES
from testbed.simulator.forgery import read_sum


class InvariantViolation(AssertionError):
    """An update was lost or counted twice, or the nodes ended up with different weights."""


def expect(condition: bool, message: str) -> None:
    if not condition:
        raise InvariantViolation(message)


class History:
    """An ordered log of a simulation."""

    def __init__(self) -> None:
        self._trace = blake3()
        self.acknowledged: dict[bytes, Record] = {}
        self.deltas: dict[bytes, bytes] = {}
        self.counts: Counter[str] = Counter()
        self._digests: dict[bytes, bytes] = {}

    @property
    def trace(self) -> str:
        """A hash of all logged events. Simulations with equal traces did the same things at the same times."""
        return self._trace.hexdigest()[:32]

    def record(self, now_s: float, kind: str, *values: bytes | float) -> None:
        """Add an event of type `kind` at virtual time `now_s` to `trace`, and count the event in `counts`."""
        parts = (value if isinstance(value, bytes) else repr(value).encode() for value in values)
        self._trace.update(b" ".join((repr(now_s).encode(), kind.encode(), *parts)) + b"\n")
        self.counts[kind] += 1

    def acknowledge(self, record: Record, delta: bytes) -> None:
        """Register a published update, which must never be lost from now on."""
        self.acknowledged[record.id] = record
        self.deltas[blake3(delta).digest()] = delta

    # --- Invariant checks

    def check_digests(self, replicas: Iterable[Replica]) -> None:
        """Check that replicas with equal records have equal accumulators.

        The replicas are compared with each other and with all replicas that were passed to earlier calls.
        """
        for replica in replicas:
            digest = replica.accumulator.digest
            if self._digests.setdefault(replica.records.digest, digest) != digest:
                raise InvariantViolation("two nodes have the same records but different accumulators")

    def check_durability(self, node_index: int, before: Replica, after: Replica) -> None:
        """Check that a node still has all of its records after a crash."""
        if missing := [record for record in before.records if record.id not in after.records]:
            raise InvariantViolation(f"node {node_index} lost {len(missing)} records in a crash")

    def check_convergence(self, replicas: Mapping[int, Replica]) -> None:
        """Check that all replicas are equal, and that each acknowledged update is applied exactly once."""
        self.check_digests(replicas.values())
        sets = Counter(replica.records.digest for replica in replicas.values())
        expect(len(sets) == 1, f"{len(replicas)} nodes did not converge: they have {len(sets)} different record sets")
        replica = next(iter(replicas.values()))
        if missing := [record for record in self.acknowledged.values() if record.id not in replica.records]:
            raise InvariantViolation(f"{len(missing)} of {len(self.acknowledged)} acknowledged updates are lost")
        is_exact = np.array_equal(self._compute_reference(replica), read_sum(replica))
        expect(is_exact, "the accumulator does not equal the sum of the visible updates")

    def _compute_reference(self, replica: Replica) -> np.ndarray[tuple[int], np.dtype[np.int64]]:
        """Sum the visible deltas with plain NumPy, independently of the accumulator code."""
        total = np.zeros(NUM_COORDINATES, np.int64)
        for body in get_visible(replica.records).values():
            delta = to_fixed_point(decode_delta(self.deltas[body.delta_hash], num_coordinates=NUM_COORDINATES))
            total[delta.indices] += delta.values.astype(np.int64) * body.weight
        return total

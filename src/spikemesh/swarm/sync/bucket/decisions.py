"""Exchange the admin's decisions through the folder `decisions/` of a bucket.

Each object is one signed decision, and is named by the hash of its bytes (its *wire*). Decisions are only ever added,
so syncing is a set union: in each poll, `BucketBackend` has the node download those that it lacks, and a member upload
those that the bucket lacks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import lru_cache

from blake3 import blake3

from spikemesh.errors import InvalidData
from spikemesh.notices import Code, Notice
from spikemesh.swarm.codec import decode_decision
from spikemesh.swarm.codec.decisions import MAX_ROSTER_BYTES
from spikemesh.swarm.crdt import Decision, Roster
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.swarm.sync.bucket.backoff import Backoff
from spikemesh.swarm.sync.bucket.client import BucketClient, ObjectUnusable, describe_damaged_object
from spikemesh.swarm.sync.bucket.layout import Folder, name_by_hash

MAX_UNUSABLE_READS = 16
"""Maximum number of damaged or forged objects to read per poll. The next poll continues with the rest."""


class BucketDecisions:
    """Knows which decisions the bucket has, downloads new ones, and uploads those that it lacks."""

    def __init__(self, context: NodeContext, client: BucketClient) -> None:
        self._context = context
        self._client = client
        self._backoff = Backoff()
        self._lock = asyncio.Lock()
        """Held while listing or uploading, so that a listing never misses an upload."""
        self._sizes: dict[bytes, int] = {}
        """The size of each object in the folder, by the hash in its name."""

    def has_delivered(self, roster: Roster) -> bool:
        return not self._find_absent(roster)

    async def download(self) -> None:
        """List the folder, once per poll, and add the decisions that this node lacks."""
        self._backoff.start_poll()
        async with self._lock:
            self._sizes = dict(await self._client.list_hashes(Folder.DECISIONS))
        own = _hash_decisions(self._context.ledger.roster)
        due = [digest for digest in self._sizes if digest not in own and self._backoff.is_due(digest)]
        due.sort(key=self._backoff.count_attempts)  # Unread objects come first.
        wires = []
        num_unusable = 0
        for digest in due:
            wire = await self._read(digest)
            if wire is not None:
                wires.append(wire)
                continue
            self._backoff.postpone(digest)
            num_unusable += 1
            if num_unusable == MAX_UNUSABLE_READS:
                break
        if not wires:
            return
        try:
            await self._context.admission.admit_decisions(wires)
        except InvalidData as error:  # The roster is at its size limit, but the poll must go on to the records.
            action = "apply the admin's decisions"
            self._context.events.emit(Notice.failure(Code.DECISIONS_NOT_APPLIED, action, error, url=str(self._client)))
            for wire in wires:
                self._backoff.postpone(blake3(wire).digest())

    async def _read(self, digest: bytes) -> bytes | None:
        """Return a valid decision's bytes, or None. Report a damaged one, and ask the members to upload it again."""
        ledger = self._context.ledger
        try:
            wire = await self._client.get_or_request(name_by_hash(Folder.DECISIONS, digest), digest, MAX_ROSTER_BYTES)
        except ObjectUnusable as error:
            self._context.events.emit(describe_damaged_object(error.url, error.reason))
            return None
        try:
            return decode_decision(wire or b"", ledger.genesis, run_id=ledger.run_id).wire
        except InvalidData:  # It matches its name, so it was forged rather than damaged.
            return None

    async def upload(self) -> None:
        """Upload this node's decisions that the bucket lacks, or has with a wrong size."""
        async with self._lock:
            for digest, decision in self._find_absent(self._context.ledger.roster).items():
                await self._client.put(name_by_hash(Folder.DECISIONS, digest), decision.wire)
                self._sizes[digest] = len(decision.wire)

    def _find_absent(self, roster: Roster) -> dict[bytes, Decision]:
        own = _hash_decisions(roster)
        return {digest: decision for digest, decision in own.items() if self._sizes.get(digest) != len(decision.wire)}


@lru_cache(maxsize=1)
def _hash_decisions(roster: Roster) -> Mapping[bytes, Decision]:
    return {blake3(decision.wire).digest(): decision for decision in roster.signed}

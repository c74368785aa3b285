"""Find damaged objects in a bucket (shared storage), and upload them again. This runs after each *poll* of the bucket.

A member learns of damage in two ways. A node that could not use an object leaves a *request* in `wanted/`, named by the
object's hash. The member also checks random samples at a low, fixed rate, so that damage can heal before anyone needs
the object. It draws them from `NeededObjects`, the list of all that a newcomer would download.

Anyone who can write to the bucket can leave a request. The member therefore reads the whole object before it uploads
anything, so a false request costs it no upload.

The member may have deleted its own copy of an old object. It then uploads a *snapshot*: the newest manifest together
with its whole sum, in pieces called *chunks*. Newcomers start from there, and need no older delta or chunk.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from functools import partial

from spikemesh.errors import BlobMissing
from spikemesh.notices import Code, Notice
from spikemesh.swarm.crdt import BlobRef
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.swarm.sync.bucket.backoff import LONG_WAIT_POLLS, SHORT_WAIT_POLLS, Backoff
from spikemesh.swarm.sync.bucket.blobs import BucketBlobs
from spikemesh.swarm.sync.bucket.client import BucketClient, Condition, describe_damaged_object
from spikemesh.swarm.sync.bucket.decisions import BucketDecisions
from spikemesh.swarm.sync.bucket.layout import GENESIS, Folder, name_by_hash
from spikemesh.swarm.sync.bucket.manifests import BucketManifests
from spikemesh.swarm.sync.bucket.needed import NeededObject, NeededObjects
from spikemesh.swarm.sync.bucket.records import BucketRecords

MAX_WANTED = 16
"""Maximum number of requests in `wanted/` to serve per poll."""

SAMPLE_BYTES = 1 << 20
"""A sampled blob up to this size is read whole. Of a larger one, a random range of this size is read."""

SAMPLE_BYTES_PER_S = 4096
"""The average rate at which samples are read. Cloud storage charges for each downloaded byte."""


class BucketRepair:
    """Repairs a bucket from a member's own copy of the run."""

    def __init__(
        self,
        *,
        context: NodeContext,
        client: BucketClient,
        blobs: BucketBlobs,
        records: BucketRecords,
        decisions: BucketDecisions,
        manifests: BucketManifests,
        rng: random.Random,
    ) -> None:
        self._context = context
        self._client = client
        self._blobs = blobs
        self._records = records
        self._decisions = decisions
        self._manifests = manifests
        self._rng = rng
        self._lock = asyncio.Lock()
        self._backoff = Backoff()
        """Limits the work on each hash, because a writer can damage or request an object again and again."""
        self._turn = rng.randrange(1 << 16)
        """Selects the kind of object to sample. It starts at random, so that short-lived nodes check all kinds too."""
        self._next_sample_s = 0.0

    async def run_once(self) -> None:
        """Do one poll's share of the work."""
        async with self._lock:
            self._backoff.start_poll()
            await self._serve_requests()
            await self._check_sample()
            await self._add_missing_snapshot()

    async def upload_run_if_absent(self) -> None:
        """Upload the initial weights and the genesis (the run's definition), unless the bucket has one."""
        genesis = self._context.ledger.genesis
        if await self._client.initialize_run(genesis, partial(self._blobs.read_local, genesis.init_hash)):
            url = str(self._client)
            text = f"the run was not in {url}, so this node uploaded it"
            hint = "For a shared disk, check that it is mounted."
            self._context.events.emit(Notice.info(Code.BUCKET_WAS_EMPTY, text, hint=hint, url=url))

    def _get_needed(self) -> NeededObjects:
        ledger = self._context.ledger
        records = ledger.records
        return NeededObjects(
            genesis=ledger.genesis if ledger.store.blobs.has(ledger.genesis.init_hash) else None,
            newest=self._manifests.newest,
            snapshot=self._manifests.snapshot,
            manifest=records.manifest if self._manifests.is_newest(records.manifest) else None,
            decisions=self._decisions.list_delivered(),
            tail=tuple(record for record in records.tail.values() if self._records.is_listed(record.id)),
        )

    def _postpone(self, ref: BlobRef) -> None:
        is_small = ref.num_bytes <= SAMPLE_BYTES
        self._backoff.postpone(ref.hash, SHORT_WAIT_POLLS if is_small else LONG_WAIT_POLLS)

    # --- Requests

    async def _serve_requests(self) -> None:
        requests = await self._client.list_hashes(Folder.WANTED)
        due = [digest for digest in requests if self._backoff.is_due(digest)]
        if not due:
            return
        needed = await self._context.offload(self._get_needed().find, due)
        stored = await self._context.offload(self._find_stored, due)
        servable = [digest for digest in due if digest in needed or digest in stored]
        for digest in self._rng.sample(servable, min(len(servable), MAX_WANTED)):
            self._postpone(needed[digest][0].ref if digest in needed else stored[digest])
            if digest in needed:
                results = [await self._repair(item) for item in needed[digest]]
                is_served = all(results)
            else:  # For example, a node that cannot follow by deltas asks for a chunk that no snapshot has.
                is_served = await self._blobs.upload_unless_intact(stored[digest])
            if is_served:
                await self._client.delete(name_by_hash(Folder.WANTED, digest))

    def _find_stored(self, digests: Sequence[bytes]) -> dict[bytes, BlobRef]:
        """Return those of these blobs that this node stores, by hash."""
        stored = {}
        for digest in digests:
            try:
                stored[digest] = BlobRef(digest, self._context.ledger.store.blobs.size(digest))
            except BlobMissing:
                continue
        return stored

    # --- Samples

    async def _check_sample(self) -> None:
        now_s = self._context.clock.monotonic_s()
        if now_s < self._next_sample_s:
            return
        self._turn += 1
        sample = await self._context.offload(self._get_needed().choose, self._turn, self._rng)
        if sample is None or not self._backoff.is_due(sample.ref.hash):
            return
        is_read_whole = sample.content is not None or sample.ref.num_bytes <= SAMPLE_BYTES
        num_bytes = sample.ref.num_bytes if is_read_whole else SAMPLE_BYTES
        self._next_sample_s = now_s + num_bytes / SAMPLE_BYTES_PER_S
        if is_read_whole:
            looks_intact = await self._client.verify(sample.name, sample.ref) == "intact"
        else:
            looks_intact = await self._compare_range(sample)
        if not looks_intact:
            self._postpone(sample.ref)
            await self._repair(sample)

    async def _compare_range(self, blob: NeededObject) -> bool:
        """Return whether a large blob has the right length, and a random range equals this node's copy, if any."""
        if not await self._client.has_length(blob.name, blob.ref.num_bytes):
            return False
        offset = self._rng.randrange(0, blob.ref.num_bytes, SAMPLE_BYTES)
        store = self._context.ledger.store
        try:
            expected = await self._context.offload(store.blobs.read_range, blob.ref.hash, offset, SAMPLE_BYTES)
        except BlobMissing:
            return True
        return await self._client.read_range(blob.name, offset, SAMPLE_BYTES) == expected

    # --- Repairs

    async def _repair(self, suspect: NeededObject) -> bool:
        """Verify an object, and repair it if necessary. Return False if it remains damaged."""
        condition = await self._client.verify(suspect.name, suspect.ref)
        if condition == "intact" or not await self._is_still_needed(suspect, condition):
            return True
        if suspect.name == GENESIS and condition == "missing":
            await self.upload_run_if_absent()
            return True
        url = self._client.locate(suspect.name)
        events = self._context.events
        content = suspect.content or await self._blobs.read_local(suspect.ref.hash)
        if content is not None:
            await self._client.put(suspect.name, content)
            text = f"{url} was {condition}, so this node uploaded it again"
            events.emit(Notice.info(Code.BUCKET_OBJECT_REPAIRED, text, url=url, reason=condition, by_snapshot=False))
            return True
        # Nodes keep only their current chunks and the newest deltas, but these suffice to make the object unnecessary.
        if suspect.is_replaceable and await self._manifests.replace_snapshot(self._rng):
            text = f"{url} was {condition}, so this node uploaded a snapshot that replaces it"
            events.emit(Notice.info(Code.BUCKET_OBJECT_REPAIRED, text, url=url, reason=condition, by_snapshot=True))
            return True
        events.emit(describe_damaged_object(url, condition))
        return False

    async def _is_still_needed(self, suspect: NeededObject, condition: Condition) -> bool:
        """Return False for an object that may have been deleted on purpose."""
        if suspect.name.startswith(Folder.UPDATES):
            return condition != "missing"  # It may have been sealed. If not, the next poll uploads it.
        if not suspect.is_replaceable:
            return True
        await self._manifests.refresh_snapshot()  # The bucket's owner may delete what a newer snapshot covers.
        return bool(await self._context.offload(self._get_needed().find, [suspect.ref.hash]))

    async def _add_missing_snapshot(self) -> None:
        """Upload a snapshot if a newcomer could not reach the newest manifest from the bucket's newest snapshot.

        That happens if the snapshot of a rollback is deleted. Nothing refers to a snapshot, so no sample would miss it.
        """
        key = self._context.ledger.manifest.signed.id.hex()
        if not self._manifests.lacks_snapshot() or not self._backoff.is_due(key):
            return
        self._backoff.postpone(key)
        await self._manifests.refresh_snapshot()
        if self._manifests.lacks_snapshot():
            await self._manifests.replace_snapshot(self._rng)

"""Answer the requests that other nodes have left in a bucket's folder `wanted/`. This runs after each poll.

A node that cannot get an intact object leaves a *request*, which is named by the object's hash. A member answers with
its own copy. If it has deleted that copy, it uploads a snapshot of the newest manifest instead, after which nobody
needs the older chunks and deltas.

Anyone who can write to the bucket can leave a request. The member therefore reads the object before it uploads
anything, and answers repeated requests ever more rarely. It reads nothing that was not requested.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

from spikemesh.errors import BlobMissing
from spikemesh.notices import Code, Notice
from spikemesh.swarm.codec import encode_genesis
from spikemesh.swarm.crdt import BlobRef
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.swarm.sync.bucket.backoff import LONG_WAIT_POLLS, SHORT_WAIT_POLLS, Backoff
from spikemesh.swarm.sync.bucket.blobs import BucketBlobs
from spikemesh.swarm.sync.bucket.client import BucketClient, Condition, describe_damaged_object
from spikemesh.swarm.sync.bucket.layout import GENESIS, Folder, name_by_hash, name_by_rank
from spikemesh.swarm.sync.bucket.manifests import BucketManifests
from spikemesh.swarm.sync.bucket.records import BucketRecords

MAX_WANTED = 16
"""Maximum number of objects to check and upload per poll."""

MAX_SMALL_BYTES = 1 << 20
"""An object up to this size is cheap to repair, so a repeated request for it waits less."""


class _WantedObject(NamedTuple):
    """An object that has been requested. `content` is None for a blob, which the node's store may have."""

    name: str
    ref: BlobRef
    content: bytes | None = None


class BucketRepair:
    """Repairs a bucket from a member's own copy of the run."""

    def __init__(
        self,
        context: NodeContext,
        client: BucketClient,
        blobs: BucketBlobs,
        records: BucketRecords,
        manifests: BucketManifests,
        rng: random.Random,
    ) -> None:
        self._context = context
        self._client = client
        self._blobs = blobs
        self._records = records
        self._manifests = manifests
        self._rng = rng
        self._lock = asyncio.Lock()
        self._backoff = Backoff()
        """Limits the work on each object, because a writer can damage or request it again and again."""

    async def run_once(self) -> None:
        """Do one poll's share of the work."""
        async with self._lock:
            self._backoff.start_poll()
            requests = await self._client.list_hashes(Folder.WANTED)
            wanted = await self._look_up(set(requests))
            if wanted or self._manifests.lacks_snapshot():
                # What is needed depends on the newest snapshot, which someone may have replaced or deleted.
                await self._manifests.refresh_snapshot()
                wanted = await self._look_up(set(requests))

            # Members choose at random, and so share the work.
            for item in self._rng.sample(wanted, min(len(wanted), MAX_WANTED)):
                await self._answer(item)

            # A node cannot request a snapshot that it has never seen, such as the deleted one of a rollback.
            if self._manifests.lacks_snapshot():
                await self._upload_snapshot()

    async def upload_run_if_absent(self) -> None:
        """Upload the initial weights and the genesis (the run's definition), unless the bucket has one."""
        genesis = self._context.ledger.genesis
        if await self._client.initialize_run(genesis, partial(self._blobs.read_local, genesis.init_hash)):
            url = str(self._client)
            text = f"the run was not in {url}, so this node uploaded it"
            hint = "For a shared disk, check that it is mounted."
            self._context.events.emit(Notice.info(Code.BUCKET_WAS_EMPTY, text, hint=hint, url=url))

    async def _look_up(self, digests: set[bytes]) -> list[_WantedObject]:
        """Return the objects with these hashes that this node has or can replace, except those that have to wait."""
        if not digests:
            return []
        found = []
        for name, content in self._iter_small_objects():
            found.append(_WantedObject(name, BlobRef.describe(content), content))
        needed = await self._manifests.list_needed(self._context.ledger.manifest)
        stored = await self._context.offload(self._find_stored, sorted(digests))
        for ref in dict.fromkeys([*needed, *stored]):
            found.append(_WantedObject(name_by_hash(Folder.BLOBS, ref.hash), ref))
        return [item for item in found if item.ref.hash in digests and self._backoff.is_due(item.name)]

    def _iter_small_objects(self) -> Iterator[tuple[str, bytes]]:
        """Yield the name and the content of each object that the bucket should have outside `blobs/`."""
        ledger = self._context.ledger
        yield GENESIS, encode_genesis(ledger.genesis)
        for decision in ledger.roster.signed:
            yield name_by_hash(Folder.DECISIONS, BlobRef.describe(decision.wire).hash), decision.wire
        for folder, signed in (Folder.MANIFESTS, self._manifests.newest), (Folder.SNAPSHOTS, self._manifests.snapshot):
            if signed is not None:
                yield name_by_rank(folder, signed.rank), signed.wire
        for record in ledger.records.tail.values():
            if self._records.is_listed(record.id):  # Otherwise, a poll uploads it, after its delta.
                yield name_by_hash(Folder.UPDATES, record.id), record.wire

    def _find_stored(self, digests: Sequence[bytes]) -> list[BlobRef]:
        """Return those of these blobs that this node stores."""
        stored = []
        for digest in digests:
            try:
                stored.append(BlobRef(digest, self._context.ledger.store.blobs.size(digest)))
            except BlobMissing:
                continue
        return stored

    async def _answer(self, item: _WantedObject) -> None:
        """Repair an object if it is really missing or damaged, and then delete the request."""
        is_small = item.ref.num_bytes <= MAX_SMALL_BYTES
        self._backoff.postpone(item.name, SHORT_WAIT_POLLS if is_small else LONG_WAIT_POLLS)
        condition = await self._client.verify(item.name, item.ref)
        if condition == "intact" or await self._repair(item, condition):
            await self._client.delete(name_by_hash(Folder.WANTED, item.ref.hash))

    async def _repair(self, item: _WantedObject, condition: Condition) -> bool:
        """Upload an object, or a snapshot that makes it unnecessary. Return False if this node can do neither."""
        if item.name == GENESIS and condition == "missing":  # The initial weights may be missing too.
            await self.upload_run_if_absent()
            return True

        url = self._client.locate(item.name)
        content = item.content or await self._blobs.read_local(item.ref.hash)
        if content is not None:
            await self._client.put(item.name, content)
            text = f"{url} was {condition}, so this node uploaded it"
        elif item.ref not in await self._manifests.list_needed(self._context.ledger.manifest):
            return True  # The snapshot that has answered an earlier request covers this one too.
        elif await self._upload_snapshot():
            text = f"{url} was {condition}, so this node uploaded a snapshot that replaces it"
        else:
            self._context.events.emit(describe_damaged_object(url, condition))
            return False
        self._context.events.emit(Notice.info(Code.BUCKET_OBJECT_REPAIRED, text, url=url, reason=condition))
        return True

    async def _upload_snapshot(self) -> bool:
        """Make the newest manifest a snapshot. Return False if this node cannot, or has tried that too recently."""
        manifest_id = self._context.ledger.manifest.signed.id
        if not self._backoff.is_due(manifest_id):
            return False
        self._backoff.postpone(manifest_id)
        return await self._manifests.replace_snapshot(self._rng)

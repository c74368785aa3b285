"""The sync backend for a bucket, through which nodes sync without connecting.

This module decides when the node reads and writes. The parts that it creates, such as `BucketRecords`, each transfer
one kind of object. Three tasks run side by side, so that none waits for another's transfers:

- One *polls*: it downloads what is new in the bucket, and uploads what the bucket lacks.
- One uploads this node's own records, decisions and manifests as soon as they are signed.
- One answers other nodes' requests for missing or damaged objects, after each poll.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from spikemesh.errors import BlobMissing, InvalidData, StoreCorrupt, TransportError
from spikemesh.notices import Code, Notice
from spikemesh.swarm.crdt import Record, RecordSet
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.swarm.sync.bucket.blobs import BucketBlobs
from spikemesh.swarm.sync.bucket.client import BucketClient
from spikemesh.swarm.sync.bucket.decisions import BucketDecisions
from spikemesh.swarm.sync.bucket.manifests import BucketManifests
from spikemesh.swarm.sync.bucket.records import BucketRecords
from spikemesh.swarm.sync.bucket.repair import BucketRepair
from spikemesh.utils.files.scratch import Blob


@dataclass(frozen=True, kw_only=True)
class BucketConfig:
    """Time between polls. It starts at `period_s`, and doubles up to `max_period_s` while polls find nothing new."""

    period_s: float
    max_period_s: float


class BucketBackend:
    """The sync backend that keeps a node and one bucket in sync. Only members upload the run's data.

    Attributes:
        error: Why the latest poll or upload failed, or None if it succeeded.
    """

    def __init__(self, *, context: NodeContext, client: BucketClient, rng: random.Random, config: BucketConfig) -> None:
        self._context = context
        self._client = client
        self._rng = rng
        self._config = config

        self._blobs = BucketBlobs(context, client)
        self._records = BucketRecords(context, client, self._blobs, rng)
        self._decisions = BucketDecisions(context, client)
        self._manifests = BucketManifests(context, client, self._blobs, self._records.has_delta)
        self._repair = BucketRepair(context, client, self._blobs, self._records, self._manifests, rng)

        self._poll_lock = asyncio.Lock()
        self._is_upload_due = asyncio.Event()
        self._is_repair_due = asyncio.Event()
        self._has_checked_genesis = False
        self.error: str | None = "not polled yet"

    def __str__(self) -> str:
        return str(self._client)

    @property
    def url(self) -> str:
        return self._client.url

    @property
    def num_uploaded(self) -> int:
        """The number of records that this node has uploaded since it started."""
        return self._records.num_uploaded

    @property
    def num_downloaded(self) -> int:
        return self._records.num_downloaded

    def announce(self, records: Sequence[Record]) -> None:
        """Trigger an upload of this node's own records without waiting for the next poll."""
        self._is_upload_due.set()

    def announce_switch(self) -> None:
        """React to new decisions or a new manifest: upload, and reread the skipped records, which may count now."""
        self._manifests.follow_roster()
        self._records.retry_all()
        self._is_upload_due.set()

    def has_delivered(self, records: RecordSet) -> bool:
        """Return whether the bucket has the decisions of `records`, and its manifest or one that outranks it."""
        # A run's first manifest follows from its definition, so it has no signed bytes (`wire`) to upload.
        has_manifest = not records.manifest.signed.wire or self._manifests.has_delivered(records.rank)
        return has_manifest and self._decisions.has_delivered(records.roster)

    async def fetch_blob(self, digest: bytes, num_bytes: int) -> Blob:
        """Download a blob, or raise `TransportError`."""
        return await self._blobs.fetch_blob(digest, num_bytes)

    async def run(self) -> None:
        """Poll, upload and repair until canceled. Bucket errors are reported, and the work is retried."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._poll_forever())
            group.create_task(_repeat_when_set(self._is_upload_due, self.upload_own))
            group.create_task(_repeat_when_set(self._is_repair_due, self.repair))

    async def sync(self, *, upload_all: bool = False) -> bool:
        """Poll the bucket once. Return False if the bucket is unavailable.

        Another node's data is normally uploaded only if the bucket also lacked it at the previous poll, because that
        node may be about to upload it. `upload_all` skips this wait.
        """
        async with self._poll_lock:
            has_succeeded = await self._record_outcome(self._poll(upload_all))
        self._is_repair_due.set()
        return has_succeeded

    async def upload_own(self) -> None:
        """Upload this node's records that the bucket lacks, and the decisions and the manifest that it has signed."""
        if self.error is None:  # Otherwise, only a poll can tell what the bucket lacks, and whether it is back.
            await self._record_outcome(self._upload_own())

    async def upload_state(self) -> None:
        """Upload this node's decisions and manifest now."""
        await self._record_outcome(self._upload_state())

    async def repair(self) -> None:
        """Answer some requests for missing or damaged objects. This can be slow, so `sync` does not wait.

        Members do this. So does a node with the admin key that is no member, because it may be the only node that has
        the sum of a manifest that it has signed, for example for a rollback.
        """
        may_repair = self._context.is_member or self._context.has_admin_key
        if not may_repair or self.error is not None:
            return
        try:
            await self._repair.run_once()
        except (TransportError, InvalidData, BlobMissing, StoreCorrupt) as error:
            self._report_failure("repair the bucket", error)

    async def _poll_forever(self) -> None:
        wait_s = self._config.period_s
        while True:
            await self._context.clock.sleep(wait_s * self._rng.uniform(0.75, 1.25))
            activity_before = self._count_activity()
            await self.sync()
            had_activity = self.error is None and self._count_activity() > activity_before
            wait_s = self._config.period_s if had_activity else min(2 * wait_s, self._config.max_period_s)

    def _count_activity(self) -> int:
        return self._records.num_uploaded + self._records.num_downloaded

    async def _poll(self, upload_all: bool) -> None:
        await self._download()
        if self._context.ledger.hold is not None:  # The node does not know what the bucket has.
            return
        if self._context.is_member or upload_all:
            await self._upload(upload_all)
        if self._context.is_sealer:
            # Delete sealed records, but only after reading back the manifest and the history that now hold them.
            manifest = self._context.ledger.manifest
            sealed_ids = self._records.find_deletable(manifest)
            confirmed_ids = await self._manifests.confirm_sealed(manifest, sealed_ids)
            await self._records.delete(confirmed_ids)

    async def _download(self) -> None:
        self._blobs.start_poll()
        await self._decisions.download()
        if self._context.ledger.hold is not None:
            return
        await self._manifests.download(self)
        # A sealer deletes the records that it has sealed, but their deltas stay in the bucket. Note them before the
        # next listing forgets these records, so that this node does not upload the deltas again.
        records = self._context.ledger.records
        self._records.remember_deltas(records, has_manifest=self._manifests.has_delivered(records.rank))
        await self._records.download(self)

    async def _upload(self, upload_all: bool) -> None:
        if not self._has_checked_genesis:
            await self._repair.upload_run_if_absent()
            self._has_checked_genesis = True
        await self._decisions.upload()
        await self._upload_own()
        await self._records.upload_others(at_once=upload_all)
        await self._manifests.upload_if_overdue(at_once=upload_all)

    async def _upload_own(self) -> None:
        await self._records.upload_own()
        context = self._context
        own_keys = {context.identity.id}
        if context.has_admin_key:
            own_keys.add(context.ledger.genesis.admin)
            await self._decisions.upload()
        if context.ledger.manifest.body.signer in own_keys:
            await self._upload_state()

    async def _upload_state(self) -> None:
        await self._decisions.upload()  # Readers need the decisions first, to verify the manifest.
        await self._manifests.upload()

    async def _record_outcome(self, work: Awaitable[None]) -> bool:
        """Await `work`, set `error` accordingly, and return whether it succeeded."""
        try:
            await work
        except (TransportError, InvalidData, BlobMissing, StoreCorrupt) as error:
            self._report_failure("sync with the bucket", error)
            self.error = str(error)
            return False
        self.error = None
        return True

    def _report_failure(self, action: str, error: Exception) -> None:
        self._context.events.emit(Notice.failure(Code.BUCKET_FAILED, action, error, url=str(self)))


async def _repeat_when_set(is_due: asyncio.Event, work: Callable[[], Awaitable[None]]) -> None:
    while True:
        await is_due.wait()
        is_due.clear()
        await work()

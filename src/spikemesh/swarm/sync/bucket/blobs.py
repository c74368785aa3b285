"""Transfer blobs between a node's store and the folder `blobs/` of a bucket.

The modules that exchange records and manifests use this one for the blobs that those refer to.
"""

from __future__ import annotations

from collections.abc import Iterable

from spikemesh.swarm.crdt import BlobRef
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.swarm.sync.bucket.client import BucketClient, ObjectUnusable, describe_damaged_object
from spikemesh.swarm.sync.bucket.layout import Folder, name_by_hash
from spikemesh.utils.files.scratch import Blob

MAX_FAILURES = 1024
"""Maximum number of failed downloads that are remembered during one poll."""


class BucketBlobs:
    """Downloads and uploads blobs.

    A failed download is not always damage, because a bucket has the chunks of only some manifests, and may lack old
    deltas. Failures are therefore only remembered, until the next poll. A caller that knows which blobs should exist
    passes their hashes to `report_failures`.
    """

    def __init__(self, context: NodeContext, client: BucketClient) -> None:
        self._context = context
        self._client = client
        self._failures: dict[bytes, str] = {}  # The reason, by the blob's hash.

    def start_poll(self) -> None:
        self._failures.clear()

    async def fetch_blob(self, digest: bytes, num_bytes: int) -> Blob:
        """Download a blob, or raise `TransportError`."""
        try:
            blob = await self._client.fetch_blob(digest, num_bytes)
        except ObjectUnusable as error:
            if len(self._failures) < MAX_FAILURES:
                self._failures[digest] = error.reason
            raise
        self._failures.pop(digest, None)
        return blob

    @property
    def has_failures(self) -> bool:
        return bool(self._failures)

    def report_failures(self, needed: Iterable[bytes]) -> None:
        """Tell the user about those of the `needed` blobs that were missing or damaged during this poll."""
        for digest in needed:
            reason = self._failures.pop(digest, None)
            if reason is not None:
                url = self._client.locate(name_by_hash(Folder.BLOBS, digest))
                self._context.events.emit(describe_damaged_object(url, reason))

    async def read_local(self, digest: bytes) -> Blob | None:
        """Return this node's copy of a blob, or None unless it has an intact one."""
        return await self._context.offload(self._context.ledger.sums.read_blob, digest)

    async def upload(self, digest: bytes) -> bool:
        """Upload a blob. Return False if this node does not have it."""
        blob = await self.read_local(digest)
        if blob is None:
            return False
        await self._client.put(name_by_hash(Folder.BLOBS, digest), blob)
        return True

    async def upload_all(self, digests: Iterable[bytes]) -> bool:
        """Upload these blobs. Stop and return False at the first one that this node does not have."""
        for digest in digests:
            if not await self.upload(digest):
                return False
        return True

    async def upload_unless_intact(self, ref: BlobRef) -> bool:
        """Read a blob in the bucket, and upload it if it is unusable. Return whether the bucket has it now."""
        condition = await self._client.verify(name_by_hash(Folder.BLOBS, ref.hash), ref)
        return condition == "intact" or await self.upload(ref.hash)

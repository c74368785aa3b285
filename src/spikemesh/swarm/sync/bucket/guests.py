"""Carry guests' submissions and the sealers' verdicts through a bucket (shared storage).

A *guest* is a worker without an invite in a public run. It *submits* each update to a sealer, which tests it on
held-out data and answers with a *verdict*. The guest calls `submit` until the verdict is no longer "pending". The
sealer calls `serve` in each *poll*, its periodic pass over the bucket. They use these objects:

    submissions/updates/<id>      a guest's record
    submissions/deltas/<hash>     its delta
    verdicts/<id>                 the verdict of a sealer, which then deletes the submission

A guest writes only under `submissions/`, so the bucket's owner can make the rest read-only for guests. Verdicts are not
signed. They only inform the guest, and an accepted update counts because a sealer publishes it.
"""

from __future__ import annotations

import contextlib
import random

from spikemesh.errors import InvalidData, TransportError
from spikemesh.notices import Code, Notice
from spikemesh.swarm.codec import MAX_RECORD_BYTES, Verdict, decode_message, decode_stored_record, encode_message
from spikemesh.swarm.crdt import BlobRef, Record
from spikemesh.swarm.sync.backend import NodeContext, Validator
from spikemesh.swarm.sync.bucket.client import BucketClient, ObjectUnusable
from spikemesh.swarm.sync.bucket.layout import Folder, name_by_hash
from spikemesh.utils.files.scratch import Blob

MAX_VERDICT_BYTES = 8192
MAX_READS_PER_POLL = 64
"""Number of randomly chosen submissions that a sealer reads per poll."""

CHECKS_PER_UPLOAD = 64
"""A guest uploads its submission again after this many checks without a verdict, in case it was deleted."""


class BucketInbox:
    """Both sides of guest validation in one bucket."""

    def __init__(self, context: NodeContext, client: BucketClient, rng: random.Random) -> None:
        self._context = context
        self._client = client
        self._rng = rng
        self._submitted_id = b""
        self._num_checks = 0
        self._next_check_s = 0.0
        self._missing_deltas: set[bytes] = set()
        """The deltas that could not be downloaded. The next poll deletes their submissions, which would pile up."""
        self.num_seen = 0
        """How often `serve` has found a submission. While this grows, the node keeps polling at its fastest rate."""

    def __str__(self) -> str:
        return str(self._client)

    async def submit(self, record: Record, period_s: float) -> Verdict:
        """Upload this guest's update if necessary, and look for the verdict at most once per `period_s`."""
        context = self._context
        pending = Verdict(state="pending")
        if record.id != self._submitted_id:
            self._submitted_id = record.id
            self._num_checks = 0
        elif context.clock.monotonic_s() < self._next_check_s:
            return pending
        self._next_check_s = context.clock.monotonic_s() + period_s
        verdict = await self._read_verdict(record)
        if verdict is not None:
            return verdict
        if self._num_checks % CHECKS_PER_UPLOAD == 0:
            delta = await context.offload(context.ledger.store.blobs.get, record.body.delta_hash)
            await self._client.put(name_by_hash(Folder.SUBMITTED_DELTAS, record.body.delta_hash), delta)
            await self._client.put(name_by_hash(Folder.SUBMISSIONS, record.id), record.wire)
        self._num_checks += 1
        return pending

    async def _read_verdict(self, record: Record) -> Verdict | None:
        """Return the final verdict, or None. A sealer overwrites a damaged one after the guest's next upload."""
        name = name_by_hash(Folder.VERDICTS, record.id)
        try:
            data = await self._client.get(name, MAX_VERDICT_BYTES)
            message = None if data is None else decode_message(data)
        except InvalidData as error:
            self._report("use a verdict", f"{self._client.locate(name)} is damaged ({error})")
            return None
        return message if isinstance(message, Verdict) and message.state != "pending" else None

    async def serve(self) -> None:
        """On a sealer, pass submissions to the validator, and upload the verdicts that are final."""
        validator = self._context.validator
        if validator is None or not validator.is_active:
            return
        ids = list(await self._client.list_hashes(Folder.SUBMISSIONS))
        self.num_seen += len(ids)
        missing = self._missing_deltas
        self._missing_deltas = set()
        for record_id in self._rng.sample(ids, min(len(ids), MAX_READS_PER_POLL)):
            await self._serve_submission(record_id, validator, missing)

    async def _serve_submission(self, record_id: bytes, validator: Validator, missing_deltas: set[bytes]) -> None:
        """Pass one submission to the validator. Delete it if it is unusable, or once its verdict is uploaded."""
        name = name_by_hash(Folder.SUBMISSIONS, record_id)
        try:
            wire = await self._client.get_verified(name, record_id, MAX_RECORD_BYTES)
        except ObjectUnusable as error:
            self._report("use a submission", error.problem)
            await self._drop(name)
            return
        if wire is None:
            return
        delta_hash = None
        with contextlib.suppress(InvalidData):  # The validator refuses a malformed record.
            delta_hash = decode_stored_record(wire, run_id=self._context.ledger.run_id).body.delta_hash
        if delta_hash in missing_deltas:
            await self._drop(name)
            return
        verdict = validator.submit(wire, self)
        if verdict.state == "pending":
            return
        await self._client.put(name_by_hash(Folder.VERDICTS, record_id), encode_message(verdict))
        await self._client.delete(name)
        if delta_hash is not None:
            await self._client.delete(name_by_hash(Folder.SUBMITTED_DELTAS, delta_hash))

    async def _drop(self, name: str) -> None:
        """Delete an unusable submission. An honest guest will upload it again."""
        with contextlib.suppress(TransportError):  # Junk that cannot be deleted, such as a folder, must not end a poll.
            await self._client.delete(name)

    def _report(self, action: str, reason: str) -> None:
        event = Notice.failure(Code.BUCKET_SUBMISSION_FAILED, action, reason, level="debug", url=str(self))
        self._context.events.emit(event)

    async def fetch_blob(self, digest: bytes, num_bytes: int) -> Blob:
        """Download a submitted delta for the validator. Raise `TransportError` if it is missing or incomplete."""
        name = name_by_hash(Folder.SUBMITTED_DELTAS, digest)
        try:
            return await self._client.download(name, BlobRef(digest, num_bytes))
        except TransportError as error:
            self._report("use a submission", error.problem)
            self._missing_deltas.add(digest)
            raise

"""Carry guests' submissions and the sealers' receipts through a bucket (shared storage).

    submissions/<sealer>/<guest>/update    the record that the guest offers to that sealer
    submissions/<sealer>/<guest>/delta     its delta
    receipts/<sealer>                      the sealer's receipts for its recent guests

The names are fixed, so a sealer finds the files of an established guest however much junk lies around them. A guest
writes only under `submissions/`, so the bucket's owner can make the rest read-only for guests. Receipts are not signed.
They only inform the guest, and an update counts because a sealer publishes a pool. See docs/design/bucket.md.
"""

from __future__ import annotations

import contextlib
import random
from typing import Annotated, NamedTuple

import msgspec

from spikemesh.errors import InvalidData, TransportError
from spikemesh.notices import Code, Notice
from spikemesh.swarm.codec import MAX_RECORD_BYTES, Receipt
from spikemesh.swarm.codec.canonical import Id, parse
from spikemesh.swarm.crdt import BlobRef, Record
from spikemesh.swarm.sync.backend import GuestInbox, NodeContext
from spikemesh.swarm.sync.bucket.client import PAGE_NAMES, BucketClient, is_hash
from spikemesh.swarm.sync.bucket.layout import Folder, name_by_hash
from spikemesh.utils.files.scratch import Blob

UPDATE = "update"
DELTA = "delta"

MAX_RECEIPTS = 1024
MAX_RECEIPTS_BYTES = 1 << 20

MAX_READS_PER_POLL = 64
"""The number of folders that a sealer reads per poll, besides those of the guests that have a place in its batch."""

MAX_JUNK_FILES = 16
"""The number of files that a sealer deletes from one guest's folder at a time."""

SILENT_POLLS = 3
"""A sealer is presumed gone once its receipts have not changed for this many of the longest times between polls."""


class Receipts(msgspec.Struct, frozen=True, kw_only=True):
    """The object that a sealer rewrites in each poll. `nonce` differs each time, which shows that it is alive."""

    nonce: int
    by_guest: Annotated[dict[Id, Receipt], msgspec.Meta(max_length=MAX_RECEIPTS)]


_DECODER = msgspec.msgpack.Decoder(Receipts)


def decode_receipts(data: bytes) -> Receipts:
    """Decode the untrusted object `receipts/<sealer>`. Raise `InvalidData` if it is malformed."""
    return parse(_DECODER, data, "list of receipts")


def name_submission(sealer: bytes, guest: bytes) -> str:
    """Return the folder in which a guest offers its update to a sealer."""
    return f"{name_by_hash(Folder.SUBMISSIONS, sealer)}/{guest.hex()}"


class _SealerState(NamedTuple):
    """What a guest has last read about one sealer. `nonce` is None if the sealer has no receipts in the bucket."""

    nonce: int | None
    receipt: Receipt | None
    read_s: float
    changed_s: float


class BucketOutbox:
    """A guest's side of one bucket.

    Args:
        period_s: The shortest time between two reads of a sealer's receipts.
        max_period_s: The longest time between two polls of a sealer.
    """

    def __init__(self, context: NodeContext, client: BucketClient, period_s: float, max_period_s: float) -> None:
        self._context = context
        self._client = client
        self._period_s = period_s
        self._max_silence_s = SILENT_POLLS * max_period_s
        self._sealers: dict[bytes, _SealerState] = {}
        self._uploaded: dict[bytes, bytes] = {}  # The id of the record in each sealer's folder.

    async def submit(self, sealer: bytes, record: Record) -> Receipt | None:
        """Upload this guest's update if necessary, and return the sealer's receipt. Return None if it is not there."""
        has_polled = await self._read_receipts(sealer)
        receipt = self._sealers[sealer].receipt
        if receipt is None or receipt.seq != record.body.seq:  # The sealer has yet to see this update.
            outcomes = () if receipt is None else receipt.outcomes
            receipt = Receipt(seq=record.body.seq, state="downloading", retry_s=0.0, outcomes=outcomes)
        if receipt.state in ("queued", "judged"):
            return receipt

        # If no sealer is there, the update still waits for one that runs only for a command, such as `admin seal`.
        is_present = self._is_present(sealer)
        if is_present or not any(map(self._is_present, self._context.ledger.roster.sealers)):
            await self._upload(sealer, record, should_check=has_polled)
        # The next read of the receipts tells more, whenever the batch closes.
        return msgspec.structs.replace(receipt, retry_s=self._period_s) if is_present else None

    def _is_present(self, sealer: bytes) -> bool:
        state = self._sealers.get(sealer)
        if state is None:  # The guest has not looked yet.
            return True
        return state.nonce is not None and state.read_s - state.changed_s <= self._max_silence_s

    async def _read_receipts(self, sealer: bytes) -> bool:
        """Read the sealer's receipts, unless that was done just now. Return whether they have changed."""
        now_s = self._context.clock.monotonic_s()
        old = self._sealers.get(sealer)
        if old is not None and now_s - old.read_s < self._period_s:
            return False
        name = name_by_hash(Folder.RECEIPTS, sealer)
        receipts = None
        try:
            data = await self._client.get(name, MAX_RECEIPTS_BYTES)
            receipts = None if data is None else decode_receipts(data)
        except InvalidData as error:  # The sealer's next poll replaces it.
            reason = f"{self._client.locate(name)} is damaged ({error})"
            _report(self._context, self._client, "use the receipts", reason)
        nonce = None if receipts is None else receipts.nonce
        receipt = None if receipts is None else receipts.by_guest.get(self._context.identity.id)
        changed_s = old.changed_s if old is not None and old.nonce == nonce else now_s
        self._sealers[sealer] = _SealerState(nonce, receipt, now_s, changed_s)
        return changed_s == now_s

    async def _upload(self, sealer: bytes, record: Record, *, should_check: bool) -> None:
        """Upload an update once. With `should_check`, upload it again if its record is gone or damaged."""
        context = self._context
        folder = name_submission(sealer, context.identity.id)
        if self._uploaded.get(sealer) == record.id:
            if not should_check:
                return
            if await self._client.read_range(f"{folder}/{UPDATE}", 0, len(record.wire) + 1) == record.wire:
                return
        delta = await context.offload(context.ledger.store.blobs.get, record.body.delta_hash)
        await self._client.put(f"{folder}/{DELTA}", delta)  # A sealer that finds the record must find the delta too.
        await self._client.put(f"{folder}/{UPDATE}", record.wire)
        self._uploaded[sealer] = record.id


class BucketInbox:
    """A sealer's side of one bucket.

    Attributes:
        num_seen: How often `serve` has found a submission. While this grows, the node polls at its fastest rate.
    """

    def __init__(self, context: NodeContext, client: BucketClient, rng: random.Random) -> None:
        self._context = context
        self._client = client
        self._rng = rng
        self._receipts: dict[bytes, Receipt] = {}
        self._has_written = False
        self._failed = set[bytes]()  # The guests whose deltas could not be downloaded since the last poll.
        self._without_record = set[str]()  # The folders that had no record at the last poll.
        self.num_seen = 0

    async def serve(self) -> None:
        """On a sealer, pass the submissions to the pooler, write the receipts, and delete what is no longer needed."""
        inbox = self._context.pooler
        own_id = self._context.identity.id
        receipts_name = name_by_hash(Folder.RECEIPTS, own_id)
        if inbox is None or not inbox.is_active:
            if self._has_written:  # The guests then move to another sealer at once.
                await self._client.delete(receipts_name)
                self._has_written = False
            return

        root = name_by_hash(Folder.SUBMISSIONS, own_id)
        failed = self._failed
        self._failed = set()
        without_record = self._without_record
        self._without_record = set()
        finished = []
        for name in await self._choose_folders(root, inbox):
            is_junk = not is_hash(name) or bytes.fromhex(name) in failed
            if is_junk or await self._serve_guest(bytes.fromhex(name), inbox, had_no_record=name in without_record):
                finished.append(name)

        # The receipts come first, because a guest that misses its files without a receipt uploads them again.
        receipts = Receipts(nonce=self._rng.getrandbits(62), by_guest=self._receipts)
        await self._client.put(receipts_name, msgspec.msgpack.encode(receipts))
        self._has_written = True
        for name in finished:
            await self._delete_folder(f"{root}/{name}")

    async def _choose_folders(self, root: str, inbox: GuestInbox) -> list[str]:
        """Return the names of the folders of the expected guests, and of some random others."""
        expected = {key.hex() for key in inbox.list_expected_keys()}
        names = await self._client.list_page(root)
        if len(names) < PAGE_NAMES:
            expected &= set(names)
        else:  # Look at a random part of a flood too, so that it gains nothing from names that sort first.
            names += await self._client.list_page(root, after=self._rng.randbytes(32).hex())
        others = sorted(set(names) - expected)
        return sorted(expected) + self._rng.sample(others, min(len(others), MAX_READS_PER_POLL))

    async def _serve_guest(self, guest: bytes, inbox: GuestInbox, *, had_no_record: bool) -> bool:
        """Pass one guest's submission to the pooler. Return whether its folder can be deleted."""
        folder = name_submission(self._context.identity.id, guest)
        try:
            wire = await self._client.get(f"{folder}/{UPDATE}", MAX_RECORD_BYTES)
            if wire is None:  # The guest may be between its two uploads, so it has until the next poll.
                self._without_record.add(guest.hex())
                return had_no_record
            receipt = inbox.submit(guest, wire, _SubmittedDelta(self, guest))
        except (InvalidData, TransportError) as error:  # A file in the place of a folder must not end the poll either.
            reason = f"{self._client.locate(folder)} is unusable ({error})"
            _report(self._context, self._client, "use a submission", reason)
            return isinstance(error, InvalidData) or not await self._client.list_page(folder)
        self.num_seen += 1
        self._receipts.pop(guest, None)
        self._receipts[guest] = receipt
        if len(self._receipts) > MAX_RECEIPTS:
            del self._receipts[next(iter(self._receipts))]
        return receipt.state in ("queued", "judged")

    async def _delete_folder(self, folder: str) -> None:
        """Delete a guest's folder, or junk in its place. An honest guest uploads its update again if necessary."""
        # Junk that cannot be deleted must not end a poll.
        with contextlib.suppress(TransportError):
            for name in (await self._client.list_page(folder))[:MAX_JUNK_FILES]:
                await self._client.delete(f"{folder}/{name}")
            await self._client.delete(folder)

    async def fetch_delta(self, guest: bytes, ref: BlobRef) -> Blob:
        """Download a guest's delta. Raise `TransportError` if it is missing or damaged."""
        try:
            return await self._client.download(f"{name_submission(self._context.identity.id, guest)}/{DELTA}", ref)
        except TransportError as error:
            _report(self._context, self._client, "use a submission", error.problem)
            self._failed.add(guest)
            raise


class _SubmittedDelta(NamedTuple):
    """The source of the delta in one guest's folder."""

    inbox: BucketInbox
    guest: bytes

    async def fetch_blob(self, digest: bytes, num_bytes: int) -> Blob:
        return await self.inbox.fetch_delta(self.guest, BlobRef(digest, num_bytes))


def _report(context: NodeContext, client: BucketClient, action: str, reason: str) -> None:
    context.events.emit(Notice.failure(Code.BUCKET_SUBMISSION_FAILED, action, reason, level="debug", url=str(client)))

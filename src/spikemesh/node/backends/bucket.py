"""Sync through a bucket (a shared folder or object store), for nodes that cannot reach any peer directly.

Nodes exchange *records*, which are signed messages that add or remove a weight update (a *delta*). Each *author*
(signing key) gives its records consecutive sequence numbers. The exact sum of the deltas is the *accumulator*.

A *snapshot* is a copy of a node's records and accumulator, split into pieces. It lets another node catch up without
downloading every delta. An *offer* is a `Snapshot` message that lists the hashes of the pieces. An *attestation* is a
node's signed statement of which accumulator it has for a given set of records. See `node.snapshot` for details.

The run's folder in the bucket has this layout:

    genesis                              the run's description; its hash is the name of the run's folder
    blobs/<hash>                         deltas, the initial weights and snapshot pieces
    records/<author>/<seq>-<id>          one signed record per object
    snapshots/<rank>-<hash>              an offer (rank = 2**40 - number of records, so the newest sorts first)
    attestations/<set digest>/<author>   one attestation for the set of records with that digest
    wanted/<hash>                        a request to upload a missing blob again

Honest nodes never change the content of an object. A *blob* is an object that is named by its hash. A delta's blob is
uploaded before the record that refers to it.

Records from the bucket pass the same format and signature checks as records from a peer. These checks do not protect
the model, because any key may sign records. Anyone who can write to the bucket can publish a harmful update, make nodes
adopt a forged snapshot, or delete the bucket's contents. See SECURITY.md.

A *poll* is one pass that downloads the bucket's new records and uploads the records that the bucket lacks.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import chain, zip_longest
from typing import Any

from blake3 import blake3

from spikemesh.codec import (
    MAX_RECORD_BYTES,
    Snapshot,
    decode_message,
    encode_message,
    sign_attestation,
    verify_attestation,
)
from spikemesh.codec.attestation import ATTESTATION_BYTES
from spikemesh.codec.messages import MAX_MESSAGE_BYTES
from spikemesh.crdt import Contribution, Record
from spikemesh.errors import AccumulatorFull, BlobMissing, InvalidData, StoreCorrupt, TransportError
from spikemesh.node.backends.base import NodeContext
from spikemesh.node.backends.bucket_client import BucketClient
from spikemesh.node.events import Failure, ImportantFailure
from spikemesh.node.snapshot import MAX_ATTESTERS, Votes, check_offer, fetch_snapshot, is_trusted
from spikemesh.node.statistics import BucketStatistics

MAX_AUTHORS_PAGE = 1000
MAX_PAGES = 64
"""Maximum number of pages of one author's records to list per poll."""
MAX_DOWNLOADS_PER_POLL = 1024
"""Maximum number of records to download per poll. The next poll continues with the rest."""
RECHECK_PROBABILITY = 0.1
"""Chance per poll of rereading the attestations of a snapshot that two nodes have already attested to.

Those two nodes may have colluded, and an honest node may have contradicted them since. A node rereads attestations only
if it copied its own accumulator from a snapshot, because no other node can have adopted a forgery.
"""
MAX_OFFERS = 4
MAX_WANTED = 16
"""Maximum number of requests in `wanted/` to serve per poll."""
FULL_SYNC_EVERY = 16
"""Number of polls between two listings of all records.

The polls in between list only the records whose sequence numbers are new to this node. Only a full listing reveals that
an old record was deleted from the bucket, or that an author signed a second record with an old sequence number.
"""
SNAPSHOT_EVERY = 64
"""A node writes a new snapshot only if it has at least this many more records than the bucket's newest snapshot."""
MAX_CONCURRENT_READS = 4
FAILURES_BEFORE_SNAPSHOT = 3
"""After this many failed attempts to add the same record, the node tries to load a snapshot instead."""
MAX_RETRY_ENTRIES = 65_536
"""Maximum number of failed records whose retry times are remembered."""
MAX_BACKOFF_EXPONENT = 8

_RECORD = re.compile(r"([0-9]{7})-([0-9a-f]{64})")
_OFFER = re.compile(r"[0-9]{13}-([0-9a-f]{64})")
_HASH = re.compile(r"[0-9a-f]{64}")
_NEWEST_FIRST = 1 << 40


@dataclass(frozen=True, kw_only=True)
class BucketConfig:
    """Time between polls. It starts at `period_s`, and doubles up to `max_period_s` while polls transfer no records."""

    period_s: float = 5.0
    max_period_s: float = 60.0


class BucketBackend:
    """The sync backend that keeps a node and one bucket in sync."""

    def __init__(
        self, *, context: NodeContext, client: BucketClient, rng: random.Random, config: BucketConfig | None = None
    ) -> None:
        self._client, self._ledger, self._admission = client, context.ledger, context.admission
        self._snapshots, self._clock, self._offload = context.snapshots, context.clock, context.offload
        self._recomputer = context.recomputer
        self._identity, self._rng, self._events = context.identity, rng, context.events
        self._config = config or BucketConfig()
        self._own_id = context.identity.id
        self._has_new_records = asyncio.Event()
        self._lock = asyncio.Lock()
        self._ids_in_bucket: set[bytes] = set()
        self._absent_last_poll: set[bytes] = set()
        self._attested: set[bytes] = set()
        self._confirmed: set[bytes] = set()
        self._retries: dict[bytes, tuple[int, int]] = {}  # Record id -> (failures, poll of the next retry).
        self._author_cursor = ""
        self._num_polls = 0
        self.num_uploaded = self.num_downloaded = self.num_attestations = 0
        self.error: str | None = "not polled yet"

    def __str__(self) -> str:
        return str(self._client)

    def statistics(self) -> BucketStatistics:
        url = str(self).removeprefix("bucket ")
        return BucketStatistics(
            url=url, num_uploaded=self.num_uploaded, num_downloaded=self.num_downloaded, error=self.error
        )

    def announce(self, records: Sequence[Record]) -> None:
        """Trigger an upload of this node's own records without waiting for the next poll."""
        self._has_new_records.set()

    async def run(self) -> None:
        """Poll and upload until canceled. Bucket errors are stored in `error`, and the poll is retried."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._poll_forever())
            group.create_task(self._upload_forever())

    async def _poll_forever(self) -> None:
        wait_s = self._config.period_s
        while True:
            await self._clock.sleep(wait_s * self._rng.uniform(0.75, 1.25))
            num_transferred_before = self.num_uploaded + self.num_downloaded
            await self.sync()
            had_activity = self.error is None and self.num_uploaded + self.num_downloaded > num_transferred_before
            wait_s = self._config.period_s if had_activity else min(2 * wait_s, self._config.max_period_s)

    async def _upload_forever(self) -> None:
        while True:
            await self._has_new_records.wait()
            self._has_new_records.clear()
            await self._run_guarded(self._upload_own)

    async def sync(self) -> bool:
        """Poll the bucket once. Return False if the bucket is unavailable."""
        return await self._run_guarded(self._poll)

    async def _run_guarded(self, work: Callable[[], Awaitable[Any]]) -> bool:
        async with self._lock:
            try:
                await work()
            except (TransportError, InvalidData) as error:
                self._events.emit(ImportantFailure(peer=str(self), summary="bucket sync failed", reason=str(error)))
                self.error = str(error)
                return False
        self.error = None
        return True

    # --- Downloading

    async def _poll(self) -> None:
        is_full_listing = self._num_polls % FULL_SYNC_EVERY == 0
        self._num_polls += 1
        if is_full_listing:
            self._ids_in_bucket.clear()
            genesis = self._ledger.genesis
            await self._client.initialize_run(genesis, lambda: self._read_local_blob(genesis.init_hash))
        per_author = [await self._list_new_records(author, is_full_listing) for author in await self._list_authors()]
        # Interleave the authors' records, so that an author with thousands of records cannot starve the others.
        interleaved = chain.from_iterable(zip_longest(*per_author))
        await self._download([item for item in interleaved if item is not None][:MAX_DOWNLOADS_PER_POLL])
        if self._is_behind():
            await self.adopt_snapshot()
        await self._upload_absent()
        await self._serve_blob_requests()
        await self._maintain_snapshots()

    async def _list_authors(self) -> list[bytes]:
        """Return the authors that this node knows, plus one page of the bucket's authors.

        Each call reads the page after the one that the previous call read.
        """
        page = await self._client.list_page("records", self._author_cursor, MAX_AUTHORS_PAGE)
        self._author_cursor = page[-1][0] if len(page) == MAX_AUTHORS_PAGE else ""
        found = {bytes.fromhex(name) for name, _ in page if _HASH.fullmatch(name)}
        return sorted(found | self._ledger.replica.records.logs.keys())

    async def _list_new_records(self, author: bytes, is_full_listing: bool) -> list[tuple[str, bytes]]:
        """Return (object name, record id) for the author's records that are in the bucket but not on this node.

        Records that are both in the bucket and on this node are added to `_ids_in_bucket`.
        """
        records = self._ledger.replica.records
        local = {record.id: record for versions in records.logs.get(author, {}).values() for record in versions}
        after = "" if is_full_listing else f"{records.context.prefix(author) + 1:07d}"
        new_records: list[tuple[str, bytes]] = []
        for _ in range(MAX_PAGES):
            page = await self._client.list_page(f"records/{author.hex()}", after)
            for name, num_bytes in page:
                match = _RECORD.fullmatch(name)
                record_id = bytes.fromhex(match[2]) if match else b""
                if (record := local.get(record_id)) is not None:
                    if num_bytes == len(record.wire):  # Any other size is a partial upload, which we will replace.
                        self._ids_in_bucket.add(record_id)
                elif match and 0 < num_bytes <= MAX_RECORD_BYTES and self._is_due(record_id):
                    new_records.append((f"records/{author.hex()}/{name}", record_id))
            if len(page) < MAX_AUTHORS_PAGE:
                break
            after = page[-1][0]
        return new_records

    async def _download(self, new_records: list[tuple[str, bytes]]) -> None:
        wires = []
        for start in range(0, len(new_records), MAX_CONCURRENT_READS):
            batch = new_records[start : start + MAX_CONCURRENT_READS]
            wires += await asyncio.gather(*(self._read_record(name, record_id) for name, record_id in batch))
        before = len(self._ledger.replica.records)
        await self._admission.admit([wire for wire in wires if wire is not None], self)
        self.num_downloaded += len(self._ledger.replica.records) - before
        local_ids = {record.id for record in self._ledger.replica.records}
        for _, record_id in new_records:
            self._update_backoff(record_id, record_id in local_ids)

    def _is_behind(self) -> bool:
        """Return whether adding some record keeps failing, which suggests that this node needs a snapshot.

        The record's delta may have been deleted everywhere, and a snapshot does not require the delta.
        """
        failure_counts = [
            failures
            for failures, retry_poll in self._retries.values()
            if retry_poll == self._num_polls + 2 ** (failures - 1)
        ]
        return max(failure_counts, default=0) >= FAILURES_BEFORE_SNAPSHOT

    def _is_due(self, record_id: bytes) -> bool:
        return self._retries.get(record_id, (0, 0))[1] <= self._num_polls

    def _update_backoff(self, record_id: bytes, admitted: bool) -> None:
        """Schedule a retry after 1, 2, 4, ... polls for a record that could not be added to this node."""
        failures, _ = self._retries.pop(record_id, (0, 0))
        if not admitted:
            self._retries[record_id] = failures + 1, self._num_polls + 2 ** min(failures, MAX_BACKOFF_EXPONENT)
            if len(self._retries) > MAX_RETRY_ENTRIES:
                del self._retries[next(iter(self._retries))]

    async def _read_record(self, name: str, record_id: bytes) -> bytes | None:
        """Read a record, or return None if its hash does not match its name.

        Such an object may be a partial upload. It must be read again later instead of being rejected as invalid.
        """
        try:
            wire = await self._client.get(name, MAX_RECORD_BYTES)
        except InvalidData:
            return None
        return wire if wire and blake3(wire).digest() == record_id else None

    async def fetch_blob(self, digest: bytes, num_bytes: int) -> bytes:
        """Download a blob. If that fails, leave a request for it in `wanted/` and re-raise the error."""
        try:
            return await self._client.fetch_blob(digest, num_bytes)
        except TransportError:
            await self._client.put(f"wanted/{digest.hex()}", b"?")
            raise

    # --- Uploading

    async def _upload_own(self) -> None:
        await self._upload(self._find_absent(own=True))

    async def _upload_absent(self) -> None:
        """Upload the records that the bucket lacks.

        This node's own records go first. Another author's record is uploaded only if it was also absent at the previous
        poll, because its author may be about to upload it.
        """
        await self._upload_own()
        absent = list(self._find_absent(own=False))
        await self._upload(record for record in absent if record.id in self._absent_last_poll)
        self._absent_last_poll = {record.id for record in absent}

    def _find_absent(self, *, own: bool) -> Iterable[Record]:
        records = self._ledger.replica.records
        for author, log in sorted(records.logs.items()):
            if (author == self._own_id) == own:
                for seq in sorted(log):
                    yield from (record for record in log[seq] if record.id not in self._ids_in_bucket)

    async def _upload(self, records: Iterable[Record]) -> None:
        for record in list(records):
            if isinstance(record.body, Contribution) and record.id in self._ledger.replica.records.visible:
                blob = await self._read_local_blob(record.body.delta_hash)
                if blob is None:
                    continue  # This node no longer has the delta. Others must get the contribution from a snapshot.
                await self._client.put(f"blobs/{record.body.delta_hash.hex()}", blob)
            await self._client.put(f"records/{record.author.hex()}/{record.seq:07d}-{record.id.hex()}", record.wire)
            self._ids_in_bucket.add(record.id)
            self.num_uploaded += 1

    async def _read_local_blob(self, digest: bytes) -> bytes | None:
        try:
            return await self._offload(self._ledger.store.blobs.get, digest)
        except (BlobMissing, StoreCorrupt):
            return self._snapshots.get_piece(digest)

    async def _serve_blob_requests(self) -> None:
        for name, _ in await self._client.list_page("wanted", limit=MAX_WANTED):
            if not _HASH.fullmatch(name):
                continue
            blob = await self._read_local_blob(bytes.fromhex(name))
            if blob is not None:
                await self._client.put(f"blobs/{name}", blob)
                await self._client.delete(f"wanted/{name}")

    # --- Snapshots

    async def _list_offers(self) -> list[Snapshot]:
        """Return the bucket's newest snapshots that are readable and valid for this run."""
        offers = []
        for name, num_bytes in await self._client.list_page("snapshots", limit=MAX_OFFERS):
            match = _OFFER.fullmatch(name)
            if match is None or num_bytes > MAX_MESSAGE_BYTES:
                continue
            try:
                data = await self._client.get(f"snapshots/{name}", MAX_MESSAGE_BYTES)
                if data is None or blake3(data).hexdigest() != match[1]:
                    continue
                offer = decode_message(data)
                if isinstance(offer, Snapshot):
                    check_offer(offer, self._ledger, str(self))
                    offers.append(offer)
            except InvalidData as error:
                self._events.emit(Failure(peer=str(self), summary="invalid snapshot", reason=str(error)))
        return offers

    async def _maintain_snapshots(self) -> None:
        """Attest to each snapshot whose exact records this node held recently.

        Also write a new snapshot if this node has many more records than the bucket's newest snapshot.
        """
        offers = await self._list_offers()
        for offer in offers:
            local_digest = self._ledger.lookup_digest(offer.set_digest)
            recheck = self._ledger.has_unverified_snapshot and self._rng.random() < RECHECK_PROBABILITY
            if local_digest is None or (offer.set_digest in self._confirmed and not recheck):
                continue
            if offer.set_digest not in self._attested:
                await self._attest(offer.set_digest, local_digest)
            votes = await self._collect_votes(offer)
            if local_digest != offer.accumulator_digest or votes.contradicting:
                self._recomputer.report_mismatch()
            elif len(votes.agreeing) > 1:
                self._ledger.confirm(offer.set_digest)
                self._confirmed.add(offer.set_digest)
        num_local = len(self._ledger.replica.records)
        page = await self._client.list_page("snapshots", limit=1) if offers else []
        num_in_snapshot = max((_NEWEST_FIRST - int(name[:13]) for name, _ in page if _OFFER.fullmatch(name)), default=0)
        if num_local - num_in_snapshot >= SNAPSHOT_EVERY * self._rng.uniform(1.0, 2.0):
            await self._write_snapshot(num_local)

    async def _write_snapshot(self, num_records: int) -> None:
        offer = self._snapshots.offer()
        for digest in dict.fromkeys((offer.records_hash, *offer.chunk_hashes)):
            piece = self._snapshots.get_piece(digest)
            if piece is None:
                return  # The snapshot server has dropped this offer for a newer one. The next poll tries again.
            await self._client.put(f"blobs/{digest.hex()}", piece)
        await self._attest(offer.set_digest, offer.accumulator_digest)
        data = encode_message(offer)
        name = f"{_NEWEST_FIRST - num_records:013d}-{blake3(data).hexdigest()}"
        await self._client.put(f"snapshots/{name}", data)

    async def _attest(self, set_digest: bytes, accumulator_digest: bytes) -> None:
        data = sign_attestation(self._ledger.run_id, set_digest, accumulator_digest, self._identity.private_key)
        await self._client.put(f"attestations/{set_digest.hex()}/{self._own_id.hex()}", data)
        self._attested.add(set_digest)

    async def adopt_snapshot(self) -> bool:
        """Download a snapshot that `is_trusted` accepts and merge it into this node. Return False if that fails.

        Snapshots with two or more attestations are tried first. Ties go to the newer snapshot.
        """
        try:
            offers = [(offer, await self._collect_votes(offer)) for offer in await self._list_offers()]
            for offer, votes in sorted(offers, key=lambda pair: -min(len(pair[1].agreeing), 2)):
                if not is_trusted(self._ledger, self._own_id, votes):
                    continue
                replica = await fetch_snapshot(self._client.fetch_blob, self._ledger, offer)
                await self._admission.adopt(replica)
                self.num_attestations = max(0, len(votes.agreeing) - 1)  # The snapshot's writer is not counted.
                return True
        except (TransportError, InvalidData, BlobMissing, AccumulatorFull) as error:
            self._events.emit(Failure(peer=str(self), summary="snapshot download failed", reason=str(error)))
        return False

    async def _collect_votes(self, offer: Snapshot) -> Votes:
        """Read the attestations for the offer's records.

        The signers considered are the run's creator, the most active authors and a limited number of other nodes.
        """
        folder = f"attestations/{offer.set_digest.hex()}"
        top_authors = sorted(self._ledger.replica.records.num_visible.items(), key=lambda item: -item[1])
        names = [
            author.hex() for author in (self._ledger.genesis.founder, *(a for a, _ in top_authors[:MAX_ATTESTERS]))
        ]
        page = await self._client.list_page(folder, limit=MAX_ATTESTERS)
        names += [name for name, num_bytes in page if _HASH.fullmatch(name) and num_bytes == ATTESTATION_BYTES]
        digests: dict[bytes, bytes] = {}
        for name in dict.fromkeys(names):
            author = bytes.fromhex(name)
            with contextlib.suppress(InvalidData):
                attestation = await self._client.get(f"{folder}/{name}", ATTESTATION_BYTES)
                if attestation is not None:
                    digests[author] = verify_attestation(
                        attestation, run_id=self._ledger.run_id, set_digest=offer.set_digest, author=author
                    )
        agreeing = frozenset(author for author, digest in digests.items() if digest == offer.accumulator_digest)
        if len(agreeing) < len(digests):
            reason = f"{self} has attestations of different accumulators for the same records"
            self._events.emit(ImportantFailure(peer=str(self), summary="a snapshot may be forged", reason=reason))
        return Votes(agreeing, frozenset(digests) - agreeing)

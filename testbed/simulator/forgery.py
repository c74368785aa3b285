"""Build manifests as a dishonest signer would: without a ledger, and with any history and sum."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
from blake3 import blake3
from msgspec.structs import replace

from spikemesh.swarm.codec.canonical import encode
from spikemesh.swarm.codec.chunks import encode_chunk
from spikemesh.swarm.codec.manifests import DOMAIN
from spikemesh.swarm.crdt import BlobRef, History, ManifestBody, Record, Replica, SignedManifest
from spikemesh.swarm.crdt.history import pack_records
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.sync.bucket.layout import Folder, name_by_hash, name_by_rank
from testbed.simulator.disk import MemoryBucket

Sum = npt.NDArray[np.int64]


def read_sum(replica: Replica) -> Sum:
    return np.concatenate([chunk.values for chunk in replica.accumulator.chunks])


@dataclass(frozen=True)
class Forgery:
    """A manifest, and its pages and its chunk by hash."""

    signed: SignedManifest
    blobs: dict[bytes, bytes]

    def upload(self, bucket: MemoryBucket) -> None:
        """Write all that a node needs to adopt the manifest."""
        for digest, blob in self.blobs.items():
            bucket.put(name_by_hash(Folder.BLOBS, digest), blob)
        for folder in (Folder.MANIFESTS, Folder.SNAPSHOTS):
            bucket.put(name_by_rank(folder, self.signed.rank), self.signed.wire)


def forge_manifest(template: ManifestBody, records: Sequence[Record], total: Sum, key: Identity) -> Forgery:
    """Sign `template` with the history `records` and the sum `total`, even if `key` is not the signer that it names."""
    history = History(tuple(records))
    pages = history.describe_pages(len(history))
    blobs = {page.hash: pack_records(history.get_page(number)) for number, page in enumerate(pages)}
    chunk = encode_chunk(total)
    chunk_ref = BlobRef.describe(chunk)
    blobs[chunk_ref.hash] = chunk
    body = replace(template, num_updates=len(history), pages=pages, chunks=(chunk_ref,))
    data = encode(body)
    wire = key.private_key.sign(DOMAIN + data) + data
    return Forgery(SignedManifest(blake3(wire).digest(), body, wire), blobs)

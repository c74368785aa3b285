"""A run in a bucket on disk that has an object of every kind, and ways to damage them."""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

from blake3 import blake3
from msgspec.structs import replace

from spikemesh.errors import TransportError
from spikemesh.swarm.clock import run_inline
from spikemesh.swarm.crdt import Manifest, Record
from spikemesh.swarm.crdt.moderation import BanKey
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.bucket.client import BucketClient
from spikemesh.swarm.sync.bucket.layout import format_rank
from spikemesh.swarm.transport.bucket import Bucket
from testbed.simulator.cluster import get_digests
from testbed.simulator.fixtures import peer_id
from tests.support.buffers import BUFFER_GENESIS, make_buffers, make_delta_with
from tests.swarm.node.mesh import Mesh
from tests.swarm.sync.test_bucket import FaultyBucket

ADMIN = 0
MEMBER = 1
NEWCOMER = 2

WEIGHTS = random.Random(0).randbytes(2000)
BUCKET_GENESIS = replace(BUFFER_GENESIS, init_hash=blake3(WEIGHTS).digest(), init_bytes=len(WEIGHTS))


def flip(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


def truncate(path: Path) -> None:
    data = path.read_bytes()
    path.write_bytes(data[: len(data) // 2])


def delete(path: Path) -> None:
    path.unlink()


def name_blob(digest: bytes) -> str:
    return f"blobs/{digest.hex()}"


def name_manifest(manifest: Manifest, folder: str = "manifests") -> str:
    return f"{folder}/{format_rank(manifest.rank)}"


class BucketRun:
    """Nodes that share only the bucket in `folder`.

    Attributes:
        kinds: The names of the objects that the run has written, by their kind.
        digests: What every node should reach.
    """

    def __init__(self, mesh: Mesh, folder: Path) -> None:
        self.mesh = mesh
        self.folder = folder
        self.bucket = FaultyBucket(Bucket(str(folder)), random.Random(0))
        mesh.bucket = self.bucket  # type: ignore[assignment]
        self.kinds: dict[str, list[str]] = {"genesis": ["genesis"]}
        self.kinds["initial weights"] = [name_blob(BUCKET_GENESIS.init_hash)]
        self.digests = (b"", b"")

    async def start(self, number: int, **options: Any) -> Node:
        """Start a node that has the initial weights."""
        node = await self.mesh.join(number, is_connected=False, **options)
        node.ledger.store.blobs.put_verified(BUCKET_GENESIS.init_hash, WEIGHTS)
        await self.mesh.clock.sleep(0.0)  # Otherwise, both `Node.run` and `connect` would start the bucket's tasks.
        await self.mesh.connect(number)
        return node

    async def join(self, number: int) -> Node:
        """Start a node as `spikemesh join` does. Raise `TransportError` if the bucket lacks what that needs."""
        client = BucketClient(self.bucket, run_inline)
        genesis = await client.fetch_genesis(self.mesh.run_id)
        await client.fetch_blob(genesis.init_hash, genesis.init_bytes)
        return await self.start(number)

    async def train(self) -> None:
        """Leave a decision, a snapshot, a later manifest and a tail in the bucket. Only `MEMBER` stays online."""
        admin = await self.start(ADMIN)
        await self.mesh.decide(BanKey(peer_id(7)))
        (decision,) = admin.ledger.roster.signed
        covered = [*await self.mesh.publish(ADMIN, 49), await self._publish_buffers(1)]
        snapshot = await self._seal(admin)
        sealed = [*await self.mesh.publish(ADMIN), await self._publish_buffers(2)]
        newest = await self._seal(admin)
        tail = await self.mesh.publish(ADMIN, 2)
        await self.mesh.leave(ADMIN)
        self.digests = get_digests(admin)
        self.kinds |= {
            "decision": [f"decisions/{blake3(decision.wire).hexdigest()}"],
            "manifest": [name_manifest(newest)],
            "page": [name_blob(page.hash) for page in newest.body.pages],
            "buffers": [name_blob(newest.body.buffers.hash)],
            "snapshot": [name_manifest(snapshot, "snapshots")],
            "snapshot's page": [name_blob(page.hash) for page in snapshot.body.pages],
            "snapshot's buffers": [name_blob(snapshot.body.buffers.hash)],
            "chunk": [name_blob(chunk.hash) for chunk in snapshot.body.chunks],
            "sealed delta": [name_blob(record.body.delta_hash) for record in sealed],
            "record": [f"updates/{record.id.hex()}" for record in tail],
            "tail delta": [name_blob(record.body.delta_hash) for record in tail],
            "older manifest": [name_manifest(snapshot)],
            "covered delta": [name_blob(record.body.delta_hash) for record in covered],
        }
        # The owner may delete what the snapshot covers. Without these deltas, a newcomer depends on the snapshot.
        for name in self.kinds["covered delta"][1:]:
            delete(self.folder / name)
        await self.join(MEMBER)
        assert self.has_converged(MEMBER)

    async def _publish_buffers(self, count: int) -> Record:
        delta = make_delta_with(make_buffers(count=count).encode(), count)
        (record,) = await self.mesh.publish(ADMIN, delta=delta)
        return record

    async def _seal(self, admin: Node) -> Manifest:
        await admin.sealer.seal()
        await admin.buckets[0].sync()
        return admin.ledger.manifest

    async def poll(self, num_polls: int, until: Callable[[], bool] = lambda: False) -> bool:
        """Let each node poll once per second. Stop early and return True once `until` holds."""
        for _ in range(num_polls):
            if until():
                return True
            for node in self.mesh.nodes.values():
                await node.buckets[0].sync()
            await self.mesh.clock.sleep(1.0)
        return until()

    async def try_to_join(self) -> str:
        """Let `NEWCOMER` join. Return the error, or the events that it shows by default."""
        try:
            await self.join(NEWCOMER)
        except TransportError as error:
            return str(error)
        return "\n".join(str(event) for event in self.mesh.find_events(NEWCOMER) if event.level != "debug")

    async def join_with_help(self) -> bool:
        """Let `NEWCOMER` try to join while the other nodes poll. Return whether it has converged."""
        for _ in range(3):  # The genesis and the initial weights may each need another attempt.
            if NEWCOMER not in self.mesh.nodes:
                await self.try_to_join()
                await self.poll(1)
        return await self.poll(30, until=lambda: self.has_converged(NEWCOMER))

    def request(self, name: str) -> None:
        """Leave a request for a blob."""
        self.bucket.inner.put(name.replace("blobs/", "wanted/"), b"?")

    def has_converged(self, number: int) -> bool:
        return number in self.mesh.nodes and get_digests(self.mesh.nodes[number]) == self.digests

    def read_objects(self) -> dict[str, bytes]:
        files = (path for path in self.folder.rglob("*") if path.is_file())
        return {str(path.relative_to(self.folder)): path.read_bytes() for path in files}

    def list_calls(self, call: str) -> list[str]:
        """Return the names on which any node has made this call."""
        return [name for logged, name in self.bucket.log if logged == call]

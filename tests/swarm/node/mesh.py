"""A test cluster whose nodes sync either by gossip or through a bucket, so that one scenario covers both."""

from __future__ import annotations

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from spikemesh.diloco.rounds.worker import Worker
from spikemesh.notices import Code, Notice
from spikemesh.swarm.clock import run_inline
from spikemesh.swarm.codec import GetBlob, Refusal, decode_message, encode_message
from spikemesh.swarm.crdt import Genesis, Record
from spikemesh.swarm.crdt.moderation import Action
from spikemesh.swarm.events import EventBus
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.bucket.backend import BucketBackend, BucketConfig
from spikemesh.swarm.sync.bucket.client import BucketClient
from spikemesh.swarm.transport.bucket import Bucket
from spikemesh.utils.files.scratch import Blob
from testbed.deltas import decode_delta, to_fixed_point
from testbed.simulator import disk, run_in_virtual_time
from testbed.simulator.cluster import Cluster, NumpyTrainer, get_digests, make_virtual_volunteer
from testbed.simulator.fixtures import GENESIS, make_update, peer_id

BUCKET_CONFIG = BucketConfig(period_s=1.0, max_period_s=8.0)
ROUND_S = 5.0
"""The virtual time that a round takes in `Mesh.make_worker`."""

each_backend = pytest.mark.parametrize("backend", ["gossip", "bucket"])
through_bucket = pytest.mark.parametrize("backend", ["bucket"])


def add_bucket(node: Node, objects: Bucket | MemoryBucket, seed: int) -> None:
    client = BucketClient(objects, run_inline)
    rng = random.Random(seed)
    node.add_bucket(BucketBackend(client=client, context=node.context, rng=rng, config=BUCKET_CONFIG))


class MemoryBucket(disk.MemoryBucket):
    """A `Bucket` in memory. It serves a blob only if `serves` returns True for its hash."""

    def __init__(self, serves: Callable[[bytes], bool]) -> None:
        super().__init__()
        self._serves = serves

    def get(self, name: str, *, max_bytes: int) -> bytes | None:
        is_blob = name in self.objects and name.startswith("blobs/")
        if is_blob and not self._serves(bytes.fromhex(name.removeprefix("blobs/"))):
            return None
        return super().get(name, max_bytes=max_bytes)


class Mesh(Cluster):
    """A cluster that connects each node to all running nodes ("gossip") or to one bucket ("bucket").

    Attributes:
        nodes: The running nodes.
        downloads: How often each blob was downloaded, by hash.
        is_withheld: Returns whether peers and the bucket pretend not to have the blob with this hash.
    """

    def __init__(self, backend: str, folder: Path | None, genesis: Genesis) -> None:
        super().__init__(folder, self._link, genesis=genesis)
        self._isolated = set[bytes]()
        self._split_off = set[bytes]()
        self.backend = backend
        self.bucket = MemoryBucket(self._serves)
        self.nodes: dict[int, Node] = {}
        self.downloads = Counter[bytes]()
        self.is_withheld: Callable[[bytes], bool] = lambda digest: False
        self._events = defaultdict[int, list[Notice]](list)
        self._last_seqs = Counter[int]()
        self._deltas: dict[bytes, Blob] = {}

    async def join(self, number: int, *, is_connected: bool = True, **options: Any) -> Node:
        """Start or restart a node, and wait until it has tried to catch up. `options` are those of `start`."""
        contacts = [*self.nodes.values()] if is_connected and self.backend == "gossip" else []

        def prepare(node: Node) -> None:
            self.nodes[number] = node
            self._observe(node)
            self._isolated = self._isolated - {node.id} if is_connected else self._isolated | {node.id}
            if is_connected and self.backend == "bucket":
                add_bucket(node, self.bucket, number)

        events = EventBus(self.clock, self._events[number].append)
        return await self.start(number, *contacts, prepare=prepare, events=events, **options)

    async def connect(self, number: int) -> None:
        """Let a node that joined with `is_connected=False` sync from now on."""
        node = self.nodes[number]
        self._isolated.discard(node.id)
        if self.backend == "bucket":
            add_bucket(node, self.bucket, number)
            polling = asyncio.ensure_future(node.buckets[0].run())
            self._open[number].callback(polling.cancel)
        others = [other for other in self.nodes.values() if other is not node and self.backend == "gossip"]
        await node.bootstrap(tuple(other.transport.address for other in others))

    def split(self, *numbers: int) -> None:
        """Let these nodes gossip only with each other. Without any numbers, end the split."""
        self._split_off = set(map(peer_id, numbers))

    async def stop(self, number: int) -> None:
        del self.nodes[number]
        running = self.running[number]
        error = running.exception() if running.done() and not running.cancelled() else None
        await super().stop(number)
        if error is not None:
            raise error

    async def leave(self, number: int) -> None:
        """Let a node upload its news, and then stop it."""
        for bucket in self.nodes[number].buckets:
            assert await bucket.sync()
        await self.stop(number)

    async def publish(self, number: int, count: int = 1, **fields: Any) -> list[Record]:
        """Publish `count` random updates from a node at once."""
        node = self.nodes[number]
        published = []
        for _ in range(count):
            self._last_seqs[number] += 1
            records = node.ledger.records
            fields |= {
                "rollback_id": records.manifest.body.rollback_id,
                "clock": records.next_clock,
                "run_id": self.run_id,
            }
            record, delta = make_update(number, self._last_seqs[number], **fields)
            assert await node.publish(record, delta)
            published.append(record)
        return published

    async def train(self, number: int, count: int = 1, **fields: Any) -> list[Record]:
        """Like `publish`, but with a worker's version vector, so that updates without contact form a branch."""
        node = self.nodes[number]
        vector = node.ledger.records.make_version_vector(node.id)
        published = []
        for _ in range(count):
            time_s = int(ROUND_S * self._last_seqs[number])
            published += await self.publish(number, version_vector=vector, time_s=time_s, **fields)
        return published

    async def decide(self, action: Action, number: int = 0) -> None:
        """Sign a decision on a node that has the admin key."""
        admin = self.nodes[number].admin
        assert admin is not None
        await admin.apply(action)

    async def seal(self, number: int = 0) -> None:
        """Let a sealer seal its tail now."""
        assert await self.nodes[number].sealer.seal()

    def make_worker(
        self,
        number: int,
        folder: Path,
        num_rounds: int | None = None,
        get_pause_reason: Callable[[], Notice | None] = lambda: None,
        round_s: float = ROUND_S,
    ) -> tuple[Worker, NumpyTrainer]:
        """Return a volunteer whose rounds have three steps and take `round_s`. See `make_virtual_volunteer`."""
        trainer = NumpyTrainer(number)
        volunteer = make_virtual_volunteer(
            self.nodes[number],
            trainer,
            folder / f"node-{number}",
            num_rounds,
            spend_round=lambda: asyncio.sleep(round_s),
            get_pause_reason=get_pause_reason,
        )
        return volunteer, trainer

    def find_events(self, number: int, code: Code | None = None) -> list[Notice]:
        """Return a node's events from all its sessions, or only those with `code`."""
        return [event for event in self._events[number] if code in (None, event.code)]

    async def settle(self, num_visible: int | None = None, *, timeout_s: float = 120.0) -> None:
        """Wait until the running nodes agree, on `num_visible` updates if given. Then verify their sum with NumPy."""

        def is_settled() -> bool:
            first, *others = self.nodes.values()
            has_all = num_visible in (None, first.ledger.records.num_visible)
            return has_all and all(get_digests(first) == get_digests(other) for other in others)

        await self.wait_until(is_settled, timeout_s=timeout_s)
        replica = next(iter(self.nodes.values())).ledger.replica
        size = self.genesis.num_coordinates
        expected = np.zeros(size, np.int64)
        for (digest, weight), count in Counter(
            (record.body.delta_hash, record.weight) for record in replica.records.iter_visible()
        ).items():
            delta = to_fixed_point(decode_delta(self._deltas[digest], num_coordinates=size))
            expected[delta.indices] += delta.values.astype(np.int64) * weight * count
        np.testing.assert_array_equal(np.concatenate([c.values for c in replica.accumulator.chunks]), expected)

    def _link(self, sender: bytes, receiver: bytes, rng: random.Random) -> float | None:
        is_across_split = (sender in self._split_off) != (receiver in self._split_off)
        return None if is_across_split or self._isolated & {sender, receiver} else 0.01

    def _serves(self, digest: bytes) -> bool:
        if self.is_withheld(digest):
            return False
        self.downloads[digest] += 1
        return True

    def _observe(self, node: Node) -> None:
        serve = node.handler
        insert = node.ledger.insert

        async def serve_unless_withheld(peer_id: bytes, request: bytes) -> bytes:
            message = decode_message(request)
            store = node.ledger.store
            is_stored = isinstance(message, GetBlob) and (
                store.blobs.has(message.hash) or store.outbox.has(message.hash)
            )
            if isinstance(message, GetBlob) and is_stored and not self._serves(message.hash):
                return encode_message(Refusal(reason="missing", text="withheld"))
            return await serve(peer_id, request)

        def remember_and_insert(records: Sequence[Record], deltas: Mapping[bytes, Blob]) -> list[Record]:
            self._deltas |= deltas
            return insert(records, deltas)

        node.handler = serve_unless_withheld  # type: ignore[assignment]
        node.ledger.insert = remember_and_insert  # type: ignore[method-assign]


def run_in_mesh(
    backend: str, scenario: Callable[[Mesh], Coroutine[Any, Any, None]], genesis: Genesis = GENESIS
) -> None:
    """Run `scenario` in virtual time, with the nodes' stores in memory."""

    async def main() -> None:
        async with Mesh(backend, None, genesis) as mesh:
            await scenario(mesh)

    run_in_virtual_time(main())

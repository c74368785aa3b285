"""An async client for a run's bucket.

`backends.bucket` describes the layout of the objects.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Protocol, TypeVar

from blake3 import blake3

from spikemesh.errors import InvalidData, TransportError
from spikemesh.swarm.codec import compute_run_id, decode_genesis, encode_genesis
from spikemesh.swarm.codec.records import MAX_GENESIS_BYTES
from spikemesh.swarm.crdt import Genesis
from spikemesh.swarm.node.clock import Offload
from spikemesh.swarm.node.rpc import MIN_BYTES_PER_S, REQUEST_TIMEOUT_S
from spikemesh.swarm.transport import RateLimiter
from spikemesh.utils.files.scratch import MAX_HEAP_BYTES, Blob, Scratch

Result = TypeVar("Result")

PAGE_NAMES = 1000
MAX_PAGES = 256
"""A listing stops after `MAX_PAGES` pages, so that a folder full of junk cannot keep a poll from ending."""

RANGE_BYTES = 16 << 20
"""A larger blob is downloaded with several requests."""

_HASH = re.compile(r"[0-9a-f]{64}")


class ObjectStore(Protocol):
    """The blocking object storage API that `transport.bucket.Bucket` implements.

    `list_page` returns `(name, size in bytes)` for up to `limit` entries of `folder`, in name order. To get the next
    page, pass the last name as `after`. `get` returns None if the object does not exist.
    """

    url: str

    def list_page(self, folder: str, *, after: str = "", limit: int = 1000) -> list[tuple[str, int]]: ...
    def get(self, name: str, *, max_bytes: int) -> bytes | None: ...
    def read_range(self, name: str, offset: int, length: int) -> bytes: ...
    def put(self, name: str, data: Blob) -> None: ...
    def delete(self, name: str) -> None: ...


class BucketClient:
    """Runs each `ObjectStore` call in a background thread with a timeout, so a hanging store cannot block the node.

    Large downloads are buffered in `scratch_folder` (see `Scratch`).
    """

    def __init__(
        self,
        objects: ObjectStore,
        offload: Offload,
        rate_limiter: RateLimiter | None = None,
        scratch_folder: Path | None = None,
    ) -> None:
        self._scratch_folder = scratch_folder
        self._objects = objects
        self.url = objects.url
        self._offload = offload
        self._rate_limiter = rate_limiter or RateLimiter()

    def __str__(self) -> str:
        return str(self._objects)

    async def iter_folder(self, folder: str) -> AsyncIterator[tuple[str, int]]:
        """Yield `(name, size in bytes)` for the entries of `folder`, in name order."""
        after = ""
        for _ in range(MAX_PAGES):
            page = await self._call(0, partial(self._objects.list_page, folder, after=after, limit=PAGE_NAMES))
            for entry in page:
                yield entry
            if len(page) < PAGE_NAMES:
                return
            after, _ = page[-1]

    async def list_hashes(self, folder: str) -> dict[bytes, int]:
        """Return the size of each object in `folder` whose name is a hash, by that hash."""
        return {bytes.fromhex(name): size async for name, size in self.iter_folder(folder) if _HASH.fullmatch(name)}

    async def get(self, name: str, max_bytes: int) -> bytes | None:
        return await self._call(max_bytes, lambda: self._objects.get(name, max_bytes=max_bytes))

    async def put(self, name: str, data: Blob) -> None:
        await self._rate_limiter.acquire_in_steps(len(data))
        await self._call(len(data), lambda: self._objects.put(name, data))

    async def delete(self, name: str) -> None:
        await self._call(0, lambda: self._objects.delete(name))

    async def _call(self, num_bytes: int, work: Callable[[], Result]) -> Result:
        limit_s = 3 * REQUEST_TIMEOUT_S + num_bytes / MIN_BYTES_PER_S
        try:
            async with asyncio.timeout(limit_s):
                return await self._offload(work)
        except TimeoutError:
            raise TransportError(f"{self} did not respond within {limit_s:.0f} s") from None

    async def fetch_blob(self, digest: bytes, num_bytes: int, folder: str = "blobs") -> Blob:
        """Download the blob with this hash and length. Raise `TransportError` if it is missing or incomplete."""
        name = f"{folder}/{digest.hex()}"
        download = self.get if num_bytes <= MAX_HEAP_BYTES else self._get_in_ranges
        try:
            data = await download(name, num_bytes)
        except InvalidData as error:
            raise TransportError(f"blob {digest.hex()[:8]} is corrupt: {error}") from error
        if data is None or len(data) != num_bytes or await self._offload(lambda: blake3(data).digest()) != digest:
            raise TransportError(f"blob {digest.hex()[:8]} is missing or incomplete in {self}")
        return data

    async def _get_in_ranges(self, name: str, num_bytes: int) -> Blob | None:
        buffer = Scratch(num_bytes, self._scratch_folder)
        for offset in range(0, num_bytes, RANGE_BYTES):
            length = min(RANGE_BYTES, num_bytes - offset)
            data = await self._call(length, partial(self._objects.read_range, name, offset, length))
            if len(data) != length:
                return None
            await self._offload(buffer.write, offset, data)
        return buffer.view(0, num_bytes)

    async def fetch_genesis(self, expected_run_id: bytes) -> Genesis:
        """Download the genesis and verify that it hashes to `expected_run_id`."""
        data = await self.get("genesis", MAX_GENESIS_BYTES)
        if data is None:
            raise TransportError(f"run {expected_run_id.hex()[:8]} was not found in {self}: check the URL and ticket")
        genesis = decode_genesis(data)
        if compute_run_id(genesis) != expected_run_id:
            raise InvalidData(f"the genesis in {self} does not belong to run {expected_run_id.hex()[:8]}")
        return genesis

    async def initialize_run(
        self, genesis: Genesis, load_initial_weights: Callable[[], Awaitable[Blob | None]]
    ) -> bool:
        """Upload the initial weights and then the genesis. Return False if the bucket already has a genesis."""
        if await self.get("genesis", MAX_GENESIS_BYTES) is not None:
            return False
        data = await load_initial_weights()
        if data is not None:
            await self.put(f"blobs/{genesis.init_hash.hex()}", data)
            await self.put("genesis", encode_genesis(genesis))
        return data is not None

"""What a newcomer needs before it has a node: the run's genesis, and the weights that it started with."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar

import numpy.typing as npt

from spikemesh.codec import Hello, TensorFileLayout, read_tensors
from spikemesh.coordinates import get_initial_shapes
from spikemesh.crdt import Genesis
from spikemesh.errors import InvalidData, PeerRefused, PeerUnreachable, StoreCorrupt, TransportError
from spikemesh.node import (
    BucketClient,
    DiskPartCache,
    EventBus,
    fetch_blob,
    fetch_genesis,
    get_pending_snapshot,
    greet,
    run_in_thread,
    to_peer_address,
    to_peer_info,
)
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.events import DownloadingInitialWeights
from spikemesh.store import Store
from spikemesh.transport import PeerAddress, Transport

Tensors = Mapping[str, npt.NDArray[Any]]

Contact = tuple[bytes, PeerAddress]
"""(run id, where to find one of its nodes)."""

T = TypeVar("Got")


async def load_or_fetch_genesis(
    folder: RunFolder, transport: Transport, buckets: Sequence[BucketClient], contact: Contact | None
) -> Genesis:
    """The folder's, or that of the run that the contact names, kept in the folder from then on."""
    if folder.has_genesis or contact is None:
        return folder.read_genesis()
    run_id, peer = contact
    sources = [partial(bucket.fetch_genesis, run_id) for bucket in buckets]
    if peer.addresses or peer.relay_url:
        sources.append(partial(_fetch_genesis_from_peer, transport, peer, run_id))
    genesis = await _try_in_order(*sources)
    folder.write_genesis(genesis)
    return genesis


async def _fetch_genesis_from_peer(transport: Transport, peer: PeerAddress, run_id: bytes) -> Genesis:
    try:
        return await fetch_genesis(transport, peer, run_id)
    except PeerRefused:
        raise
    except PeerUnreachable as error:
        raise PeerUnreachable(
            f"{error}. Its node may have stopped or moved: ask for a fresh ticket. Where a node runs, "
            "`spikemesh ticket FOLDER` prints it."
        ) from error


async def load_or_fetch_initial_weights(
    store: Store,
    transport: Transport,
    buckets: Sequence[BucketClient],
    genesis: Genesis,
    contact: Contact | None,
    events: EventBus,
) -> Tensors:
    """The tensors that the run began with, from the store, a bucket or peers; then the store has them."""
    expected_bytes = TensorFileLayout.from_shapes(get_initial_shapes(genesis.tensors)).num_bytes
    if genesis.init_bytes != expected_bytes:
        raise InvalidData(
            f"This run says that its start has {genesis.init_bytes} bytes; that of a model with its tensors has "
            f"{expected_bytes}. Nothing was fetched. Ask whoever gave you the ticket for that of another run."
        )
    parts = DiskPartCache(store.pieces, run_in_thread, 2 * genesis.init_bytes)
    if not store.blobs.has(genesis.init_hash):
        blob_ref = genesis.init_hash, genesis.init_bytes
        sources = [partial(bucket.fetch_blob, *blob_ref) for bucket in buckets]
        if contact is not None:
            sources.append(partial(_fetch_weights_from_peers, transport, contact, *blob_ref, parts))
        if not sources:
            raise StoreCorrupt(
                f"{store.folder} lacks the weights that the run started with. Join again with a ticket: they come back."
            )
        events.emit(DownloadingInitialWeights(num_bytes=genesis.init_bytes))
        await run_in_thread(store.blobs.put_verified, genesis.init_hash, await _try_in_order(*sources))
    if not get_pending_snapshot(store):
        await parts.keep_only()
    data = await run_in_thread(store.blobs.get, genesis.init_hash)
    return read_tensors(data, expected=get_initial_shapes(genesis.tensors))


async def _fetch_weights_from_peers(
    transport: Transport, contact: Contact, digest: bytes, num_bytes: int, parts: DiskPartCache
) -> bytes:
    """From the contact and whom it knows, in parts; whoever is interrupted goes on with those that came."""
    run_id, peer = contact
    others: list[PeerAddress] = []
    with contextlib.suppress(PeerUnreachable, InvalidData):
        welcome = await greet(transport, peer, Hello(run_id=run_id, address=to_peer_info(transport.address)))
        others += map(to_peer_address, welcome.peers)
    return await fetch_blob(transport, [peer, *others], digest, num_bytes, parts)


async def _try_in_order(*sources: Callable[[], Awaitable[T]]) -> T:
    """What the first source gives that gives anything; if none does, the error of the only one, or what all say."""
    errors: list[TransportError | InvalidData] = []
    for source in sources:
        try:
            return await source()
        except (TransportError, InvalidData) as error:
            errors.append(error)
    if len(errors) == 1:
        raise errors[0]
    raise PeerUnreachable("; ".join(map(str, errors)))

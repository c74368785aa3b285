"""A peer cannot stall a node, because the work that grows with a message runs outside the event loop."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest
from blake3 import blake3
from msgspec.structs import replace

from spikemesh.swarm.codec import GetBlob, GetPartHashes, Message
from spikemesh.swarm.codec.records import MAX_RECORD_BYTES
from spikemesh.swarm.crdt import Rank, ResetRef, SyncMessage
from spikemesh.swarm.crdt.sync import MAX_RECORDS_BYTES
from testbed.simulator.cluster import Cluster
from testbed.simulator.fixtures import make_update
from tests.swarm.hostile.attackers import EMPTY_MESSAGE
from tests.swarm.hostile.attacks import ATTACKER, send_message

BLOB = b"a stored blob"
BLOB_HASH = blake3(BLOB).digest()
READ_BLOB = "testbed.simulator.disk.MemoryBlobs.read_range"


def make_sync(**fields: Any) -> SyncMessage:
    return replace(EMPTY_MESSAGE, rank=Rank(ResetRef(0, 1, bytes(32)), 1, 0, bytes(32)), **fields)


EXPENSIVE_CALLS = {
    "large message": (
        "spikemesh.swarm.sync.rpc.decode_message",
        make_sync(records=(bytes(MAX_RECORD_BYTES),) * (MAX_RECORDS_BYTES // MAX_RECORD_BYTES)),
    ),
    "record": (
        "spikemesh.swarm.sync.admission.decode_record",
        make_sync(records=(make_update(ATTACKER, 1)[0].wire,)),
    ),
    "manifest": ("spikemesh.swarm.sync.catch_up.decode_manifest", make_sync(manifest=b"forged")),
    "decision": ("spikemesh.swarm.codec.decisions.decode_decision", make_sync(decisions=(b"forged",))),
    "blob": ("testbed.simulator.disk.MemoryBlobs.get", GetBlob(hash=BLOB_HASH, offset=0, length=len(BLOB))),
    "part of a blob": (READ_BLOB, GetBlob(hash=BLOB_HASH, offset=1, length=len(BLOB))),
    "part hashes": (READ_BLOB, GetPartHashes(hash=BLOB_HASH)),
}
"""The function that does the expensive work, and a message that causes it."""


@pytest.mark.parametrize(("target", "message"), EXPENSIVE_CALLS.values(), ids=EXPENSIVE_CALLS)
async def test_expensive_work_is_offloaded(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, target: str, message: Message
) -> None:
    function = pkgutil.resolve_name(target)
    spy = mock.create_autospec(function, side_effect=function)
    monkeypatch.setattr(target, spy)
    offloaded_calls = []

    async def offload(work: Callable[..., Any], /, *args: Any) -> Any:
        spy.reset_mock()
        try:
            return work(*args)
        finally:
            offloaded_calls.extend(spy.call_args_list)

    node = await cluster.start(1, offload=offload)
    node.ledger.store.blobs.put_verified(BLOB_HASH, BLOB)
    attacker = await cluster.start(ATTACKER, node)
    assert not offloaded_calls
    await send_message(attacker, node, message)
    await cluster.wait_until(lambda: bool(offloaded_calls), timeout_s=1)

"""A timeout or a peer can cancel a task at any point. That must not corrupt the ledger, stall it, or hide a change."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import pytest

from spikemesh.swarm.clock import run_in_thread
from spikemesh.swarm.crdt.moderation import BanKey
from spikemesh.swarm.sync import admission
from testbed.hang import HANG_S
from testbed.simulator.fixtures import peer_id
from tests.swarm.node.mesh import Mesh


def test_caller_outlasts_its_thread_however_often_it_is_canceled() -> None:
    """A peer aborts its request, and then the handler times out. The handler must still hold the ledger's lock."""

    async def scenario() -> None:
        may_end = threading.Event()
        caller = asyncio.ensure_future(run_in_thread(may_end.wait, HANG_S))
        for _ in range(10):
            await asyncio.sleep(0)
            caller.cancel()
        has_ended_early = caller.done()
        may_end.set()
        await asyncio.wait([caller])
        assert caller.cancelled() and not has_ended_early

    asyncio.run(scenario())


@pytest.mark.parametrize("kind", ["record", "decision"])
async def test_change_is_announced_although_its_task_is_canceled(mesh: Mesh, kind: str) -> None:
    async def offload(work: Callable[..., Any], /, *args: Any) -> Any:
        before = node.ledger.records
        result = work(*args)
        if node.ledger.records is not before:
            raise asyncio.CancelledError  # As `run_in_thread` does, once the work is done.
        return result

    source = await mesh.join(0)
    node = await mesh.join(1, is_connected=False, offload=offload)
    announced = []
    node.gossip.announce = lambda records: announced.append("record")
    node.gossip.announce_switch = lambda: announced.append("decision")
    (record,) = await mesh.publish(0)
    await mesh.decide(BanKey(peer_id(7)))
    delta_hash = record.body.delta_hash
    with pytest.raises(asyncio.CancelledError):
        if kind == "record":
            await node.admission.insert([record], {delta_hash: source.ledger.store.blobs.get(delta_hash)})
        else:
            await node.admission.admit_decisions([source.ledger.roster.signed[0].wire])
    assert announced == [kind]


async def test_deltas_of_a_canceled_admission_do_not_block_later_downloads(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "MAX_DOWNLOADED_BYTES", 1)
    source = await mesh.join(0)
    node = await mesh.join(1, is_connected=False)
    (record,) = await mesh.publish(0)
    delta_hash = record.body.delta_hash
    node.ledger.store.blobs.put_verified(delta_hash, source.ledger.store.blobs.get(delta_hash))
    async with node.admission._changed:  # As during a long merge.
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(node.admission.admit([record.wire], source.transport.address), 1.0)
    await mesh.connect(1)
    await mesh.settle(1)

"""Stored deltas stay within the disk budget. While no sealer is online, a run continues until the budget is full."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from spikemesh.errors import ModerationError
from spikemesh.notices import Code
from spikemesh.swarm.crdt.moderation import Retract, Rollback
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.store import Store
from testbed.sealing import get_visible
from testbed.simulator.cluster import get_digests
from testbed.simulator.fixtures import GENESIS, RUN_ID, THETA0
from tests.swarm.node.mesh import ROUND_S, Mesh, each_backend, run_in_mesh


def count_delta_bytes(ledger: Ledger) -> int:
    """Return the size of all stored blobs, except for the pages and chunks of the manifest and of a download."""
    manifests = [manifest.body for manifest in (ledger.manifest, ledger.staging.manifest) if manifest is not None]
    others = {blob.hash for m in manifests for blob in (*m.chunks, *m.pages)}
    return sum(map(ledger.store.blobs.size, set(ledger.store.blobs.hashes()) - others))


def check_archive(ledger: Ledger) -> None:
    blobs = ledger.store.blobs
    sealed = [*get_visible(ledger.manifest).values()]
    assert count_delta_bytes(ledger) <= ledger.budget_bytes
    assert all(blobs.has(record.body.delta_hash) for record in ledger.records.tail.values())
    is_stored = [blobs.has(body.delta_hash) for body in reversed(sealed)]
    assert ledger.archive.num_reversible == [*is_stored, False].index(False)


@pytest.mark.long
@settings(max_examples=25)
@given(st.lists(st.sampled_from(["many", "many", "one", "seal", "seal", "retract", "restart", "wait"]), max_size=20))
def test_archive_holds_the_newest_deltas_and_never_exceeds_the_budget(actions: list[str]) -> None:
    async def scenario(mesh: Mesh) -> None:
        for number in (0, 1):
            await mesh.join(number, budget_bytes=0)
        for action in actions:
            ledger = mesh.nodes[0].ledger
            if action in ("many", "one"):
                for _ in range(20 if action == "many" else 1):
                    if not ledger.is_full:
                        await mesh.publish(0)
            elif action == "seal":
                await mesh.nodes[0].sealer.seal()
            elif action == "retract" and ledger.archive.num_reversible:
                await mesh.decide(Retract(([*get_visible(ledger.manifest)][-ledger.archive.num_reversible],)))
            elif action == "restart":
                await mesh.stop(0)
                assert (await mesh.join(0, budget_bytes=0)).ledger.replica == ledger.replica
            elif action == "wait":
                await mesh.clock.sleep(1.5)
            for node in mesh.nodes.values():
                check_archive(node.ledger)
            ledger = mesh.nodes[0].ledger
            total_bytes = sum(record.body.delta_bytes for record in ledger.records)
            assert count_delta_bytes(ledger) >= min(total_bytes, ledger.budget_bytes - ledger.max_delta_bytes)
        await mesh.settle()

    run_in_mesh("gossip", scenario)


def test_startup_deletes_orphan_blobs_but_keeps_the_initial_weights(tmp_path: Path) -> None:
    with Store.open(tmp_path) as store:
        init_hash = store.blobs.put(b"initial weights")
        Ledger(store, replace(GENESIS, init_hash=init_hash), RUN_ID, THETA0)
        leftover = store.blobs.put(b"a delta whose record never came")
        Ledger(store, replace(GENESIS, init_hash=init_hash), RUN_ID, THETA0)
        assert store.blobs.has(init_hash) and not store.blobs.has(leftover)


@pytest.mark.parametrize("command", ["retract", "rollback"])
async def test_moderation_reaches_exactly_as_far_as_the_archive(mesh: Mesh, command: str) -> None:
    admin = await mesh.join(0, budget_bytes=0)
    _ = await mesh.join(1)
    for _ in range(4):
        await mesh.publish(0, 20)
        await mesh.seal()
    await mesh.publish(0, 2)
    await mesh.settle(82)
    ledger = admin.ledger
    ids = [*get_visible(admin.ledger.manifest)]
    reach = ledger.archive.num_reversible
    assert 0 < reach < len(ids)

    async def undo(record_id: bytes) -> None:
        await mesh.decide(Retract((record_id,)) if command == "retract" else Rollback(record_id))

    def describe() -> object:
        return (
            get_digests(admin),
            [*ledger.store.blobs.hashes()],
            ledger.store.records(),
            ledger.archive.num_reversible,
        )

    before = describe()
    with pytest.raises(ModerationError, match="nothing was changed"):
        await undo(ids[-reach - 1])
    assert describe() == before
    await undo(ids[-reach])
    await mesh.settle(81 if command == "retract" else 80 - reach)


@pytest.mark.long
@each_backend
async def test_members_train_without_a_sealer_until_the_budget_is_full(mesh: Mesh, tmp_path: Path) -> None:
    """Members join, train, leave and return while the sealer is offline. They pause, and resume when it is back."""
    num_rounds = 40
    volunteers = {}
    tasks = {}

    async def train(number: int) -> None:
        await mesh.join(number, budget_bytes=0)
        volunteers[number], _ = mesh.make_worker(number, tmp_path, num_rounds)
        tasks[number] = asyncio.ensure_future(volunteers[number].run())
        await mesh.clock.sleep(3.3 * ROUND_S)

    await mesh.join(0, budget_bytes=0)
    await mesh.leave(0)
    await train(1)
    await train(2)
    tasks[1].cancel()
    await asyncio.wait([tasks[1]])
    await mesh.leave(1)
    await train(3)
    await train(1)
    await mesh.clock.sleep(num_rounds * ROUND_S)
    for number, node in mesh.nodes.items():
        statistics = volunteers[number].statistics()
        assert (statistics.state, statistics.pause_reason.code) == ("paused", Code.PAUSED_BUDGET_FULL)
        assert node.ledger.manifest.body.num_updates == 0 and len(node.ledger.records.counts) == 3
        check_archive(node.ledger)
    published = {record.id for node in mesh.nodes.values() for record in node.ledger.records}

    admin = await mesh.join(0, budget_bytes=0)
    await asyncio.wait_for(asyncio.gather(*tasks.values()), 4 * num_rounds * ROUND_S)
    await mesh.settle()
    assert published < get_visible(admin.ledger.records).keys()
    records = admin.ledger.records
    assert [records.get_latest(key).round for key in records.counts] == [num_rounds] * 3
    for node in mesh.nodes.values():
        check_archive(node.ledger)


@each_backend
async def test_full_node_refuses_updates_and_recovers_with_the_next_manifest(mesh: Mesh) -> None:
    await mesh.join(1)
    small = await mesh.join(2, budget_bytes=0)
    await mesh.publish(1, 100)
    await mesh.clock.sleep(60.0)
    assert small.ledger.is_full and len(small.ledger.records) < 100
    check_archive(small.ledger)
    num_downloads = mesh.downloads.total()
    await mesh.clock.sleep(60.0)
    assert mesh.downloads.total() == num_downloads, "a full node must not download deltas that it cannot keep"
    await mesh.join(0)
    await mesh.wait_until(lambda: not small.ledger.is_full, timeout_s=60)
    await mesh.settle(100)

"""A member cannot empty the archive, and so prevent a rollback, without uploading as much as it pushes out."""

from __future__ import annotations

import asyncio
from pathlib import Path

from spikemesh.diloco.outer.result import RoundResult
from spikemesh.swarm.crdt.moderation import BanKey, Rollback
from testbed.simulator.cluster import NumpyTrainer
from testbed.simulator.fixtures import make_delta, make_update, peer_id
from testbed.simulator.memory_transport import MemoryTransport
from tests.swarm.node.mesh import ROUND_S, Mesh, each_backend


async def test_many_records_with_one_delta_push_out_only_one_delta(mesh: Mesh) -> None:
    admin = await mesh.join(0, budget_bytes=0)
    honest = await mesh.publish(0, 10)
    await mesh.seal()
    delta = make_delta(7777)
    repeats = [make_update(1, seq, delta=delta)[0] for seq in range(1, 200)]
    admin.ledger.store.blobs.put_verified(repeats[0].body.delta_hash, delta)
    await admin.admission.admit([record.wire for record in repeats], admin.transport.address)
    assert sum(record.body.delta_bytes for record in admin.ledger.records) > admin.ledger.budget_bytes
    await mesh.decide(Rollback(honest[0].id))
    await mesh.settle(0)


async def test_replaying_the_archive_does_not_block_a_rollback(mesh: Mesh) -> None:
    """If the replays counted, a rollback would need the oldest deltas, which the next honest updates push out."""
    admin = await mesh.join(0, budget_bytes=0)
    attacker = MemoryTransport(mesh.network, id=peer_id(1))
    await attacker.open()  # It uploads nothing.
    for _ in range(4):
        await mesh.publish(0, 20)
        await mesh.seal()
    (target,) = await mesh.publish(0)
    ledger = admin.ledger
    archived = [ledger.sums.read_blob(record.body.delta_hash) for record in ledger.manifest.history]
    deltas = [bytes(delta) for delta in archived if delta is not None]
    bystander = await mesh.join(2)
    for seq, delta in enumerate(deltas[:-1], 1):
        replay, _ = make_update(1, seq, delta=delta, clock=ledger.records.next_clock)
        bystander.ledger.store.blobs.put_verified(replay.body.delta_hash, delta)
        await admin.admission.admit([replay.wire], attacker.address)
    await mesh.seal()
    await mesh.publish(0, 10)
    await mesh.seal()
    await mesh.decide(Rollback(target.id))
    await mesh.settle(80)


@each_backend
async def test_original_counts_although_a_copy_of_its_delta_was_sealed_first(mesh: Mesh) -> None:
    admin = await mesh.join(0)
    copier = await mesh.join(1)
    await mesh.join(2, is_connected=False)
    (original,) = await mesh.publish(2, delta=make_delta(7))
    await mesh.publish(1, delta=make_delta(7), weight=1)
    await mesh.wait_until_equal(admin, copier)
    await mesh.seal()
    await mesh.connect(2)
    await mesh.settle(2)

    await mesh.stop(1)
    await mesh.decide(BanKey(copier.id, retract=True))
    await mesh.settle(1)
    assert list(admin.ledger.records.iter_visible()) == [original]


async def test_worker_that_repeats_its_delta_finishes_without_an_error(mesh: Mesh, tmp_path: Path) -> None:
    await mesh.join(0)
    node = await mesh.join(1)
    worker, trainer = mesh.make_worker(1, tmp_path, num_rounds=6)
    untrained = NumpyTrainer(0)
    all_zero = untrained.compute_update(1, 0.0)
    compute_update = trainer.compute_update

    def repeat(num_workers: int, staleness: float) -> RoundResult:
        compute_update(num_workers, staleness)
        return all_zero

    trainer.compute_update = repeat  # type: ignore[method-assign]
    training = asyncio.ensure_future(worker.run())
    await mesh.clock.sleep(2.5 * ROUND_S)
    await mesh.seal()
    await training
    await mesh.settle(2)
    assert trainer.step == 6 * trainer.inner_steps
    assert node.admission.num_rejected == 0

"""A damaged file or a flipped bit in memory is repaired or reported, and never spreads to another node."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from blake3 import blake3

from spikemesh.errors import ModerationError, StoreCorrupt
from spikemesh.notices import Code
from spikemesh.swarm.codec import PART_BYTES, GetPartHashes, Refusal, decode_message, encode_message
from spikemesh.swarm.crdt import Record, Replica
from spikemesh.swarm.crdt.moderation import AddSealer, BanKey, Retract
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.ledger.recovery import list_copies
from spikemesh.swarm.node import Node
from spikemesh.swarm.store import Store
from spikemesh.swarm.store.blobs import get_blob_path
from spikemesh.swarm.sync import repair
from testbed.deltas import Delta
from testbed.simulator.fixtures import GENESIS, NUM_COORDINATES, RUN_ID, THETA0, make_update, peer_id
from tests.swarm.node.mesh import Mesh, each_backend

pytestmark = pytest.mark.on_disk


def flip_first_bit(data: bytes) -> bytes:
    return bytes([data[0] ^ 1]) + data[1:]


def damage_file(mesh: Mesh, number: int, digest: bytes) -> None:
    assert mesh.folder is not None
    path = get_blob_path(mesh.folder / f"node-{number}" / "blobs", digest)
    path.write_bytes(flip_first_bit(path.read_bytes()))


def damage_memory(node: Node) -> None:
    replica = node.ledger.replica
    error = Delta(NUM_COORDINATES, np.array([7]), np.array([1], np.int32))
    node.ledger.replica = Replica(replica.records, replica.accumulator.accumulate([(error, 1)]))


def find_blob(node: Node, kind: str) -> bytes:
    manifest = node.ledger.manifest
    return {
        "chunk": manifest.body.chunks[0].hash,
        "page": manifest.body.pages[0].hash,
        "sealed delta": manifest.history[0].body.delta_hash,
        "tail delta": next(iter(node.ledger.records.tail.values())).body.delta_hash,
    }[kind]


async def start_two_nodes(mesh: Mesh) -> list[Record]:
    """Leave two sealed updates and one in the tail on nodes 0 and 1."""
    await mesh.join(0)
    await mesh.join(1)
    records = await mesh.publish(0, 2)
    await mesh.seal()
    records += await mesh.publish(0)
    await mesh.settle(3)
    return records


@each_backend
async def test_damaged_tail_delta_is_dropped_at_startup_and_downloaded_again(mesh: Mesh) -> None:
    await start_two_nodes(mesh)
    damage_file(mesh, 1, find_blob(mesh.nodes[1], "tail delta"))
    await mesh.stop(1)
    assert len((await mesh.join(1, is_connected=False)).ledger.records) == 2
    assert mesh.find_events(1, Code.FILE_DAMAGED)
    await mesh.stop(1)
    await mesh.join(1)
    await mesh.settle(3)


def lose_sealed_blob(mesh: Mesh, number: int, kind: str) -> None:
    """Damage a blob, and delete a delta from which the node could recompute it."""
    node = mesh.nodes[number]
    damage_file(mesh, number, find_blob(node, kind))
    node.ledger.store.blobs.delete(find_blob(node, "sealed delta"))


@pytest.mark.parametrize("has_moved_on", [False, True], ids=["same manifest", "newer manifest"])
@pytest.mark.parametrize("kind", ["chunk", "page"])
async def test_damaged_sealed_state_is_repaired_once_a_peer_is_back(mesh: Mesh, kind: str, has_moved_on: bool) -> None:
    await start_two_nodes(mesh)
    lose_sealed_blob(mesh, 1, kind)
    await mesh.stop(1)
    if has_moved_on:
        await mesh.seal()
    node = await mesh.join(1, is_connected=False)
    assert node.ledger.is_damaged and len(node.repair.lost_files) == 1
    await mesh.connect(1)
    await mesh.settle(3)
    assert not node.ledger.is_damaged


async def test_damaged_node_says_that_its_peer_is_too_old(mesh: Mesh) -> None:
    await start_two_nodes(mesh)
    lose_sealed_blob(mesh, 1, "chunk")
    await mesh.stop(1)
    await mesh.stop(0)
    outdated = await mesh.join(2)
    await mesh.join(1)
    await mesh.clock.sleep(30)
    events = mesh.find_events(1, Code.PEER_TOO_OLD_TO_REPAIR)
    assert outdated.id.hex() in [event.fields["peer"] for event in events]


async def test_two_damaged_nodes_sign_nothing_and_repair_each_other(mesh: Mesh) -> None:
    await start_two_nodes(mesh)
    for number, kind in enumerate(["chunk", "page"]):
        lose_sealed_blob(mesh, number, kind)
        await mesh.stop(number)
    await mesh.join(0)
    with pytest.raises(ModerationError, match="has no model"):
        await mesh.seal()
    await mesh.join(1)
    await mesh.settle(3)


async def test_lone_node_recomputes_a_chunk_from_its_archive(mesh: Mesh) -> None:
    await start_two_nodes(mesh)
    damage_file(mesh, 0, find_blob(mesh.nodes[0], "chunk"))
    await mesh.stop(1)
    await mesh.stop(0)
    await mesh.join(0)
    await mesh.settle(3, timeout_s=0)


@pytest.mark.parametrize("kind", ["chunk", "page", "sealed delta", "tail delta"])
async def test_running_node_replaces_a_blob_that_nobody_reads(mesh: Mesh, kind: str) -> None:
    await start_two_nodes(mesh)
    digest = find_blob(mesh.nodes[1], kind)
    damage_file(mesh, 1, digest)
    await mesh.clock.sleep(2 * repair.PERIOD_S)
    assert mesh.find_events(1, Code.FILE_DAMAGED) and mesh.nodes[1].ledger.sums.read_blob(digest)


async def test_damaged_blob_has_no_part_hashes_until_it_is_repaired(mesh: Mesh) -> None:
    """A node caches the list, so one that described the damaged file would outlive it."""
    blob = bytes(2 * PART_BYTES)
    node = await mesh.join(0)
    digest = node.ledger.store.blobs.put(blob)
    request = encode_message(GetPartHashes(hash=digest))
    damage_file(mesh, 0, digest)
    assert isinstance(decode_message(await node.handler(peer_id(1), request)), Refusal)
    assert not node.ledger.store.blobs.has(digest)
    node.ledger.store.blobs.put(blob)
    reply = decode_message(await node.handler(peer_id(1), request))
    assert reply.hashes == (blake3(blob[:PART_BYTES]).digest(),) * 2


@pytest.mark.parametrize("has_reset", [False, True], ids=["another sealer", "a reset"])
@pytest.mark.parametrize("has_copy", [True, False], ids=["with the roster's copy", "without it"])
async def test_lost_database_is_rebuilt_with_its_decisions_or_not_at_all(
    mesh: Mesh, tmp_path: Path, has_reset: bool, has_copy: bool
) -> None:
    folder = tmp_path / "node-1"
    records = await start_two_nodes(mesh)
    await mesh.decide(BanKey(peer_id(7)))
    await mesh.decide(AddSealer(peer_id(1)))
    await mesh.settle(3)
    if has_reset:
        await mesh.decide(Retract((records[0].id,)))
    else:
        await mesh.seal(1)
    await mesh.publish(1)
    await mesh.settle(3 if has_reset else 4)
    before = mesh.nodes[1].ledger.replica
    await mesh.stop(1)
    (folder / "node.sqlite").unlink()
    if has_copy:
        assert (await mesh.join(1, is_connected=False)).ledger.replica == before
        return
    (roster_copy,) = list_copies(before.records).keys() - {before.records.manifest.signed.id, *before.records.tail}
    get_blob_path(folder / "blobs", roster_copy).unlink()
    files = set(folder.glob("blobs/*/*"))
    with Store.open(folder) as store, pytest.raises(StoreCorrupt, match="Nothing was deleted"):
        Ledger(store, GENESIS, RUN_ID, THETA0)
    assert set(folder.glob("blobs/*/*")) == files


async def test_node_that_lost_both_copies_of_its_manifest_deletes_nothing(mesh: Mesh, tmp_path: Path) -> None:
    await start_two_nodes(mesh)
    damage_file(mesh, 0, mesh.nodes[0].ledger.manifest.signed.id)
    await mesh.stop(0)
    (tmp_path / "node-0" / "node.sqlite").unlink()
    with Store.open(tmp_path / "node-0") as store:
        num_blobs = len(list(store.blobs.hashes()))
        with pytest.raises(StoreCorrupt, match="Nothing was deleted"):
            Ledger(store, GENESIS, RUN_ID, THETA0)
        assert len(list(store.blobs.hashes())) == num_blobs - 1


@pytest.mark.parametrize("kind", ["chunk", "sealed delta", "tail delta"])
@pytest.mark.parametrize("number", [0, 1], ids=["sealer", "member"])
async def test_running_node_survives_a_damaged_file(mesh: Mesh, kind: str, number: int) -> None:
    records = await start_two_nodes(mesh)
    damage_file(mesh, number, find_blob(mesh.nodes[number], kind))
    if (kind, number) == ("sealed delta", 0):
        with pytest.raises(ModerationError, match="nothing was changed"):
            await mesh.decide(Retract((records[0].id,)))
        records.pop(0)
    await mesh.decide(Retract((records[0].id,)))
    await mesh.settle(2)
    await mesh.stop(number)
    await mesh.join(number, is_connected=False)
    await mesh.settle(2, timeout_s=0)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["chunk", "page", "tail delta"])
async def test_joining_node_gets_an_intact_copy_of_a_damaged_blob(mesh: Mesh, kind: str) -> None:
    """`test_bucket_damage.py` does the same with a bucket."""
    sealer = await mesh.join(0)
    await mesh.publish(0, 50, delta=make_update(0, 1)[1])
    await mesh.seal()
    await mesh.publish(0)
    await mesh.join(1)
    await mesh.settle(51)
    digest = find_blob(sealer, kind)
    damage_file(mesh, 0, digest)
    mesh.is_withheld = lambda digest: digest == find_blob(sealer, "sealed delta")
    joiner = await mesh.join(2)
    await mesh.settle(51)
    assert joiner.ledger.sums.read_blob(digest) and joiner.admission.num_rejected == 0


@pytest.mark.parametrize("has_damaged_disk", [False, True], ids=["peer is intact", "peer has a damaged chunk"])
async def test_flipped_bit_in_memory_is_detected_and_corrected(mesh: Mesh, has_damaged_disk: bool) -> None:
    """Both nodes recompute, because neither can tell which one is wrong."""
    await start_two_nodes(mesh)
    if has_damaged_disk:
        damage_file(mesh, 0, find_blob(mesh.nodes[0], "chunk"))
    damage_memory(mesh.nodes[1])
    await mesh.publish(1)
    await mesh.settle(4)
    assert [event.fields["was_corrected"] for event in mesh.find_events(1, Code.RECOMPUTED)] == [True]
    assert [event.fields["was_corrected"] for event in mesh.find_events(0, Code.RECOMPUTED)] == [False]
    assert [event.fields["peer"] for event in mesh.find_events(0, Code.PEER_DIVERGED)] == [mesh.nodes[1].id.hex()]
    await mesh.wait_until(lambda: not mesh.nodes[0].gossip.diverged, timeout_s=30)
    await mesh.stop(0)
    await mesh.join(0, is_connected=False)
    await mesh.settle(4, timeout_s=0)


async def test_sealer_does_not_sign_a_flipped_bit(mesh: Mesh) -> None:
    admin = await mesh.join(0)
    await mesh.publish(0, 50)
    damage_memory(admin)
    await mesh.seal()
    await mesh.join(1)
    await mesh.settle(50)

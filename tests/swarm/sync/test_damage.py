"""A damaged file or a flipped bit in memory is noticed, and never spreads to another node."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from blake3 import blake3

from spikemesh.errors import ModerationError, StateDamaged
from spikemesh.notices import Code
from spikemesh.swarm.codec import PART_BYTES, GetBlob, GetPartHashes, Refusal, decode_message, encode_message
from spikemesh.swarm.crdt import Record, Replica
from spikemesh.swarm.crdt.moderation import Retract
from spikemesh.swarm.node import Node
from spikemesh.swarm.store.blobs import get_blob_path
from spikemesh.swarm.sync import housekeeping
from testbed.deltas import Delta
from testbed.simulator.fixtures import NUM_COORDINATES, make_update, peer_id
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
    await mesh.clock.sleep(1)
    assert mesh.find_events(1, Code.FILE_DAMAGED)
    await mesh.stop(1)
    await mesh.join(1)
    await mesh.settle(3)


@pytest.mark.parametrize("kind", ["chunk", "page"])
async def test_damaged_sealed_state_ends_the_start_and_deletes_nothing(mesh: Mesh, tmp_path: Path, kind: str) -> None:
    await start_two_nodes(mesh)
    digest = find_blob(mesh.nodes[1], kind)
    damage_file(mesh, 1, digest)
    await mesh.stop(1)
    folder = tmp_path / "node-1"
    names = {path.name for path in folder.glob("blobs/*/*")}
    with pytest.raises(StateDamaged, match=digest.hex()):
        await mesh.join(1)
    assert {path.name for path in (*folder.glob("blobs/*/*"), *folder.glob("corrupt/*"))} == names


async def test_running_node_downloads_a_tail_delta_that_a_read_has_found_damaged(mesh: Mesh) -> None:
    await start_two_nodes(mesh)
    ledger = mesh.nodes[1].ledger
    digest = find_blob(mesh.nodes[1], "tail delta")
    damage_file(mesh, 1, digest)
    assert ledger.sums.read_blob(digest) is None
    await mesh.clock.sleep(2 * housekeeping.PERIOD_S)
    assert mesh.find_events(1, Code.FILE_DAMAGED) and ledger.sums.read_blob(digest)
    await mesh.settle(3)


async def test_lone_node_outlasts_a_damaged_delta_of_its_archive(mesh: Mesh) -> None:
    await start_two_nodes(mesh)
    await mesh.stop(1)
    digest = find_blob(mesh.nodes[0], "sealed delta")
    damage_file(mesh, 0, digest)
    assert mesh.nodes[0].ledger.sums.read_blob(digest) is None
    await mesh.clock.sleep(2 * housekeeping.PERIOD_S)
    await mesh.stop(0)
    await mesh.join(0)
    await mesh.settle(3, timeout_s=0)


async def test_node_finds_a_small_blob_damaged_when_a_peer_asks_for_it(mesh: Mesh) -> None:
    node = await mesh.join(0)
    digest = node.ledger.store.blobs.put(b"a small blob")
    damage_file(mesh, 0, digest)
    request = encode_message(GetBlob(hash=digest, offset=0, length=PART_BYTES))
    assert isinstance(decode_message(await node.handler(peer_id(1), request)), Refusal)
    assert not node.ledger.store.blobs.has(digest)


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


async def test_flipped_bit_in_memory_is_detected_and_corrected(mesh: Mesh) -> None:
    """Both nodes recompute, because neither can tell which one is wrong."""
    await start_two_nodes(mesh)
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

"""A key signs each number once, whatever dies or fails meanwhile, and what anybody saw counts."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from spikemesh.errors import InvalidData, StoreBusy
from spikemesh.node import Node, Signer
from spikemesh.node.signing_log import Signed
from spikemesh.sim.fixtures import contribution, identity
from tests.hang import HANG_S
from tests.machine import faults_library
from tests.node.test_bucket import faulty
from tests.node.test_bucket import start as start_with_bucket
from tests.node.test_volunteer import volunteer
from tests.node.world import World, digests, in_world
from tests.store.conftest import folder  # noqa: F401  in memory: each of its calls fails once

ROOT = Path(__file__).parent.parent.parent


@pytest.mark.parametrize("fault", ["kill", "torn", "EIO", "ENOSPC"])
def test_a_volunteer_that_dies_at_any_call_has_one_history(
    tmp_path: Path,
    folder: Path,  # noqa: F811
    fault: str,
) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "tests.node.dying", fault, folder.parent],
        cwd=ROOT,
        env=os.environ | {"LD_PRELOAD": str(faults_library(tmp_path)), "OPENBLAS_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=HANG_S,
    )
    assert done.returncode == 0, done.stderr
    num_calls, num_ended = map(int, done.stdout.split())
    assert num_calls > 100
    assert num_ended > 0.8 * num_calls  # the rest failed where SQLite may ignore it, as in a checkpoint


def test_a_number_is_signed_once(tmp_path: Path) -> None:
    signer = Signer.begin(tmp_path, identity(1))
    first, again = contribution(1, 1)[0], contribution(1, 1, weight=7)[0]
    assert signer.sign(first.body) == first
    for known in (signer, Signer.open(tmp_path, identity(1))):
        assert known is not None and known.newest == first.wire
        with pytest.raises(ValueError, match="expected a number above 1"):
            known.sign(again.body)


def test_two_nodes_in_one_folder_are_told_even_where_no_lock_holds(tmp_path: Path) -> None:
    one, other = Signer.begin(tmp_path, identity(1)), Signer.open(tmp_path, identity(1))
    assert other is not None
    seen = one.sign(contribution(1, 1)[0].body)
    assert seen is not None
    with pytest.raises(StoreBusy, match="another node runs in this folder"):
        other.sign(contribution(1, 1, weight=7)[0].body)
    with pytest.raises(StoreBusy):
        other.meet([seen])


def test_one_strange_record_ends_it_for_good(tmp_path: Path) -> None:
    signer = Signer.begin(tmp_path, identity(1))
    own = signer.sign(contribution(1, 1)[0].body)
    assert own is not None
    assert not signer.meet([own, contribution(2, 9)[0]])
    assert signer.meet([contribution(1, 5)[0]]) and not signer.meet([contribution(1, 6)[0]])
    for known in (signer, Signer.open(tmp_path, identity(1))):
        assert known is not None and known.strange == 5
        assert known.sign(contribution(1, 7)[0].body) is None


def test_a_damaged_list_is_none(tmp_path: Path) -> None:
    signed = Signed(((1, bytes(32)), (3, b"\1" * 32)), b"wire", (2, b"\2" * 32))
    data = signed.to_bytes()
    assert Signed.from_bytes(data) == signed
    for place in range(len(data)):
        with pytest.raises(InvalidData):
            Signed.from_bytes(data[:place])
        with pytest.raises(InvalidData):
            Signed.from_bytes(data[:place] + bytes([data[place] ^ 1]) + data[place + 1 :])
    identity(1).list_path(tmp_path).write_bytes(data[:-2])
    assert Signer.open(tmp_path, identity(1)) is None


@pytest.mark.parametrize("way", ["peer", "bucket"])
def test_a_restored_backup_signs_nothing_that_others_know(tmp_path: Path, way: str) -> None:
    """It meets them right before its first signature, and no gossip period passes in between."""

    async def story(world: World) -> None:
        node, backup = tmp_path / "node-2", tmp_path / "backup"

        async def start(number: int, *contacts: Node) -> Node:
            return (
                await start_with_bucket(world, number, faulty(world))
                if way == "bucket"
                else await world.start(number, *contacts)
            )

        first = await start(1)
        for num_rounds in (2, 4):
            second = await start(2, first)
            await volunteer(world, second, 2, num_rounds=num_rounds)[0].run()
            await world.until_equal(first, second)
            await world.stop(2)
            if not backup.exists():
                shutil.copytree(node, backup)
        before = digests(first)
        shutil.rmtree(node)
        backup.rename(node)
        again = await start(2)
        if way == "peer":
            again.peers.learn(first.transport.address)
            assert await again.gossip.greet(first.transport.address)
        worker, _ = volunteer(world, again, 2, num_rounds=6)
        await worker.run()
        assert worker.statistics().state == "stopped" and again.signs_elsewhere
        await world.until_equal(first, again)
        assert digests(first) == before

    in_world(tmp_path, story)

"""Flip a bit in, truncate and delete each kind of object in a bucket, with and without a node that has a copy."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from spikemesh.swarm.sync.bucket.layout import GENESIS, Folder
from tests.swarm.sync.bucket_run import (
    ADMIN,
    MEMBER,
    NEWCOMER,
    BucketRun,
    delete,
    flip,
    truncate,
)

Damage = Callable[[Path], None]

NEEDED = (
    "genesis",
    "initial weights",
    "decision",
    "manifest",
    "page",
    "buffers",
    "snapshot",
    "snapshot's page",
    "snapshot's buffers",
    "chunk",
    "sealed delta",
    "record",
    "tail delta",
)
SUPERSEDED = ("older manifest", "covered delta")
REQUEST = "request"

UNREFERENCED = ("decision", "manifest", "snapshot", "record")
"""No other object refers to these. Without one, the bucket looks as it did before that object was uploaded."""

each_damage = pytest.mark.parametrize("damage", [flip, truncate, delete])


async def test_matrix_has_every_kind_of_object(run: BucketRun, tmp_path: Path) -> None:
    await run.train()
    await run.start(ADMIN)
    delete(tmp_path / run.kinds["initial weights"][0])
    await run.try_to_join()

    written = set(run.list_calls("put")) | run.read_objects().keys()
    run.kinds[REQUEST] = [name for name in written if name.startswith("wanted/")]
    assert run.kinds.keys() == {*NEEDED, *SUPERSEDED, REQUEST}
    assert written <= {name for names in run.kinds.values() for name in names}, "add the new kind to the matrix"
    folders = {name.partition("/")[0] for name in written}
    assert folders == {GENESIS, *Folder}, "make this run write to the new folder"


@pytest.mark.long
@each_damage
@pytest.mark.parametrize("kind", NEEDED)
async def test_newcomer_gets_in_while_a_member_is_online(
    run: BucketRun, tmp_path: Path, kind: str, damage: Damage
) -> None:
    """The member has the chunks, pages and buffers of only the newest manifest, and no delta that a snapshot covers."""
    await run.train()
    for name in run.kinds[kind]:
        damage(tmp_path / name)
    assert await run.join_with_help()

    await run.mesh.stop(MEMBER)
    await run.mesh.stop(NEWCOMER)
    await run.join(NEWCOMER + 1)
    assert run.has_converged(NEWCOMER + 1), "the bucket suffices again"


@each_damage
async def test_newcomer_gets_in_although_every_object_is_unusable(
    run: BucketRun, tmp_path: Path, damage: Damage
) -> None:
    await run.train()
    for name in run.read_objects():
        damage(tmp_path / name)
    assert await run.join_with_help()


@pytest.mark.long
@each_damage
@pytest.mark.parametrize("kind", NEEDED)
async def test_lone_reader_names_the_object_and_recovers_once_a_member_returns(
    run: BucketRun, tmp_path: Path, kind: str, damage: Damage
) -> None:
    await run.train()
    await run.mesh.stop(MEMBER)
    path = tmp_path / run.kinds[kind][0]
    damage(path)
    before = run.read_objects()

    messages = await run.try_to_join()
    await run.poll(10)
    if damage is not delete:
        assert f"{path} is damaged" in messages
    elif kind not in UNREFERENCED:
        assert f"{path} is missing" in messages
    after = run.read_objects()
    assert before.keys() <= after.keys()
    assert {name for name in before if after[name] != before[name]} <= {run.kinds[kind][0]}

    await run.start(MEMBER)
    assert await run.join_with_help()


@pytest.mark.long
@each_damage
@pytest.mark.parametrize("kind", SUPERSEDED)
async def test_superseded_object_is_neither_needed_nor_restored(
    run: BucketRun, tmp_path: Path, kind: str, damage: Damage
) -> None:
    """The sealer has a copy, but the bucket's owner may have deleted the object to save space."""
    await run.train()
    damage(tmp_path / run.kinds[kind][0])
    before = run.read_objects()
    await run.mesh.stop(MEMBER)
    await run.join(NEWCOMER)
    assert run.has_converged(NEWCOMER)
    await run.start(ADMIN)
    await run.poll(16)
    assert run.read_objects() == before


def lengthen(path: Path) -> None:
    path.write_bytes(path.read_bytes() + b"more")


@pytest.mark.parametrize(("damage", "damage_delta"), [(flip, lengthen), (truncate, flip), (delete, flip)])
async def test_damaged_request_is_served(run: BucketRun, tmp_path: Path, damage: Damage, damage_delta: Damage) -> None:
    await run.train()
    await run.mesh.stop(MEMBER)
    damage_delta(tmp_path / run.kinds["tail delta"][0])
    await run.join(NEWCOMER)
    (request,) = (tmp_path / "wanted").iterdir()
    damage(request)
    await run.start(MEMBER)
    assert await run.poll(10, until=lambda: run.has_converged(NEWCOMER))
    assert await run.poll(10, until=lambda: not request.exists())

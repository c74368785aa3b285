"""Flip a bit in, truncate and delete each kind of object in a bucket, with and without a node that has a copy."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from spikemesh.notices import Code
from spikemesh.swarm.sync.bucket.layout import GENESIS, Folder
from tests.swarm.sync.bucket_run import (
    ADMIN,
    GUEST,
    MEMBER,
    NEWCOMER,
    BucketRun,
    delete,
    flip,
    name_manifest,
    run_in_bucket,
    truncate,
)

Damage = Callable[[Path], None]

NEEDED = (
    "genesis",
    "initial weights",
    "decision",
    "manifest",
    "page",
    "snapshot",
    "snapshot's page",
    "chunk",
    "sealed delta",
    "record",
    "tail delta",
)
SUPERSEDED = ("older manifest", "covered delta")
OF_GUESTS = ("submission", "submitted delta", "receipts")
REQUEST = "request"

UNREFERENCED = ("decision", "manifest", "snapshot", "record", "submission", "receipts")
"""No other object refers to these. Without one, the bucket looks as it did before that object was uploaded."""

each_damage = pytest.mark.parametrize("damage", [flip, truncate, delete])


def test_matrix_has_every_kind_of_object(tmp_path: Path) -> None:
    async def scenario(run: BucketRun) -> None:
        await run.train()
        await run.start(ADMIN)
        await run.wait_until_pooled(await run.submit())
        delete(tmp_path / run.kinds["initial weights"][0])
        await run.try_to_join()

        written = set(run.list_calls("put")) | run.read_objects().keys()
        records = run.mesh.nodes[ADMIN].ledger.records
        run.kinds["record"] += [f"updates/{record.id.hex()}" for record in records]
        run.kinds["tail delta"] += [f"blobs/{record.body.delta_hash.hex()}" for record in records.tail.values()]
        run.kinds[REQUEST] = [name for name in written if name.startswith("wanted/")]
        assert run.kinds.keys() == {*NEEDED, *SUPERSEDED, *OF_GUESTS, REQUEST}
        assert written <= {name for names in run.kinds.values() for name in names}, "add the new kind to the matrix"
        folders = {name.partition("/")[0] for name in written}
        assert folders == {GENESIS, *Folder}, "make this run write to the new folder"

    run_in_bucket(tmp_path, scenario)


@pytest.mark.long
@each_damage
@pytest.mark.parametrize("kind", NEEDED)
def test_member_heals_an_object_before_anyone_needs_it(tmp_path: Path, kind: str, damage: Damage) -> None:
    async def scenario(run: BucketRun) -> None:
        await run.train()
        path = tmp_path / run.kinds[kind][0]
        intact = path.read_bytes()
        new_snapshot = tmp_path / name_manifest(run.mesh.nodes[MEMBER].ledger.manifest, "snapshots")
        damage(path)

        def has_healed() -> bool:
            if kind in ("chunk", "snapshot's page"):  # The member has only those of the newest manifest.
                return new_snapshot.exists()
            return path.exists() and path.read_bytes() == intact

        assert await run.poll(200, until=has_healed)
        await run.mesh.stop(MEMBER)
        assert str(tmp_path) not in await run.try_to_join()
        assert run.has_converged(NEWCOMER)

    run_in_bucket(tmp_path, scenario)


@pytest.mark.long
@each_damage
@pytest.mark.parametrize("kind", NEEDED)
def test_lone_reader_names_the_object_and_recovers_once_a_member_returns(
    tmp_path: Path, kind: str, damage: Damage
) -> None:
    async def scenario(run: BucketRun) -> None:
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
        await run.poll(10)
        if NEWCOMER not in run.mesh.nodes:
            await run.join(NEWCOMER)
        assert await run.poll(100, until=lambda: run.has_converged(NEWCOMER))

    run_in_bucket(tmp_path, scenario)


@pytest.mark.long
@each_damage
@pytest.mark.parametrize("kind", SUPERSEDED)
def test_superseded_object_is_neither_needed_nor_restored(tmp_path: Path, kind: str, damage: Damage) -> None:
    """The sealer has a copy, but the bucket's owner may have deleted the object to save space."""

    async def scenario(run: BucketRun) -> None:
        await run.train()
        damage(tmp_path / run.kinds[kind][0])
        before = run.read_objects()
        await run.mesh.stop(MEMBER)
        await run.join(NEWCOMER)
        assert run.has_converged(NEWCOMER)
        await run.start(ADMIN)
        await run.poll(16)
        after = run.read_objects()
        del after[run.kinds["receipts"][0]]  # A sealer writes this at every poll, to show guests that it is online.
        assert after == before

    run_in_bucket(tmp_path, scenario)


@each_damage
@pytest.mark.parametrize("kind", OF_GUESTS)
def test_guests_update_is_pooled_in_spite_of_damage(tmp_path: Path, kind: str, damage: Damage) -> None:
    """The sealer is offline while the guest uploads its update."""

    async def scenario(run: BucketRun) -> None:
        await run.start(ADMIN)
        await run.poll(2)
        await run.mesh.stop(ADMIN)
        guest = await run.submit()
        path = tmp_path / run.kinds[kind][0]
        damage(path)
        await run.mesh.clock.sleep(2.0)
        await run.start(ADMIN)
        await run.wait_until_pooled(guest)

        events = run.mesh.find_events(GUEST if kind == "receipts" else ADMIN)
        if damage is not delete and kind != "receipts":  # A flipped bit in a receipt may leave it readable.
            assert any(str(path.parent) in str(event) for event in events)
        assert not any(event.level != "debug" and event.code == Code.BUCKET_FAILED for event in events)
        await run.poll(3)
        assert not list(tmp_path.glob("submissions/*/*"))

    run_in_bucket(tmp_path, scenario)


@each_damage
def test_damaged_request_is_served(tmp_path: Path, damage: Damage) -> None:
    async def scenario(run: BucketRun) -> None:
        await run.train()
        await run.mesh.stop(MEMBER)
        flip(tmp_path / run.kinds["tail delta"][0])
        await run.join(NEWCOMER)
        (request,) = (tmp_path / "wanted").iterdir()
        damage(request)
        await run.start(MEMBER)
        assert await run.poll(10, until=lambda: run.has_converged(NEWCOMER))
        assert await run.poll(10, until=lambda: not request.exists())

    run_in_bucket(tmp_path, scenario)

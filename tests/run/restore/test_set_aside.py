"""A damaged node sets its state aside, signs nothing until it has regained its model, and deletes nothing."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

import spikemesh
from spikemesh.errors import ModerationError, StateDamaged, StoreCorrupt
from spikemesh.notices import Code
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights, read_records
from spikemesh.run.restore import set_aside
from spikemesh.run.restore.points import list_points
from spikemesh.run.restore.set_aside import MAX_SET_ASIDE, set_state_aside
from spikemesh.swarm.store import get_blob_path, read_state
from spikemesh.swarm.sync import housekeeping
from testbed.hang import wait_until
from testbed.volunteers.join import create_fake_run
from tests.run.pruning_node import contribute, create_run, open_ledger, seal
from tests.run.test_duplicate_keys import get_key, make_contact, read_ids, run_with_two_nodes, running

pytestmark = pytest.mark.long

DAMAGE = StateDamaged("a file is damaged")


def find_chunk(folder: RunFolder) -> Path:
    return get_blob_path(folder.path / "blobs", read_records(folder.path).manifest.body.chunks[0].hash)


def list_blobs(folder: Path) -> set[str]:
    return {path.name for path in folder.glob("blobs/*/*")}


async def train_until_sealed(admin: RunFolder, *others: RunFolder) -> None:
    """Let the only sealer sign a new manifest, and then let `others` catch up."""
    rank = read_records(admin.path).rank
    async with running(admin):
        while read_records(admin.path).rank == rank:
            await asyncio.sleep(5.0)
    async with running(admin, trains=False):
        for other in others:
            async with running(other, trains=False):
                await asyncio.sleep(10.0)


@pytest.fixture
def seal_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("spikemesh.swarm.roles.sealer.SEAL_RECORDS", 4)


@pytest.mark.usefixtures("seal_soon")
@pytest.mark.parametrize("lost", ["chunk", "state"])
def test_only_sealer_waits_across_restarts_for_a_peer_that_is_up_to_date(tmp_path: Path, lost: str) -> None:
    async def scenario(admin: RunFolder, member: RunFolder) -> None:
        outdated = RunFolder(tmp_path / "outdated")
        async with running(admin, trains=False), running(outdated, make_contact(admin), trains=False):
            await asyncio.sleep(5.0)
        await train_until_sealed(admin, member)
        old_ids = read_ids(admin)
        points = list_points(admin.path)
        (find_chunk(admin) if lost == "chunk" else admin.path / "state").write_bytes(b"damaged")

        async with running(admin):
            await asyncio.sleep(30.0)
        assert not read_ids(admin)
        async with running(admin), running(outdated, trains=False):
            await asyncio.sleep(90.0)
        assert read_ids(admin) == read_ids(outdated) < old_ids
        assert read_records(admin.path).rank == read_records(outdated.path).rank
        assert list_points(admin.path) == points
        assert admin.read_statistics().hold.code is Code.CATCHING_UP_AFTER_DAMAGE
        with pytest.raises(StoreCorrupt):
            read_merged_weights(admin.path)

        async with running(admin), running(member, trains=False):
            await asyncio.sleep(15.0)
        assert not admin.is_catching_up and read_ids(admin) > old_ids
        seqs = [record.body.seq for record in read_records(admin.path) if record.body.signer == get_key(admin).id]
        assert len(seqs) == len(set(seqs))

    run_with_two_nodes(tmp_path, scenario)


@pytest.mark.usefixtures("seal_soon")
def test_running_node_pins_its_model_and_catches_up(tmp_path: Path) -> None:
    async def scenario(admin: RunFolder, member: RunFolder) -> None:
        await train_until_sealed(admin, member)
        digest = read_merged_weights(member.path).digest
        async with running(member, trains=False):
            find_chunk(member).unlink()
            await asyncio.sleep(housekeeping.PERIOD_S + 5.0)
            assert member.is_catching_up
            assert read_merged_weights(list_points(member.path)[-1].path).digest == digest
            async with running(admin, trains=False):
                await asyncio.sleep(15.0)
        assert read_merged_weights(member.path).digest == digest
        assert Code.CAUGHT_UP_AFTER_DAMAGE in (member.path / "events.jsonl").read_text()

    run_with_two_nodes(tmp_path, scenario)


@pytest.fixture
def sealed(tmp_path: Path) -> RunFolder:
    folder = RunFolder(tmp_path / "node")
    create_run(folder.path)
    with open_ledger(folder.path) as ledger:
        for change in (contribute, seal, contribute):
            change(ledger)
    return folder


def test_setting_aside_can_be_undone(sealed: RunFolder) -> None:
    digest = read_merged_weights(sealed.path).digest
    set_state_aside(sealed, DAMAGE, has_sources=True)
    assert list_blobs(sealed.path) == {sealed.read_genesis().init_hash.hex()}
    shutil.copytree(sealed.path / "damaged" / "1", sealed.path, dirs_exist_ok=True)
    sealed.catching_up_path.unlink()
    assert read_merged_weights(sealed.path).digest == digest


def test_updates_in_the_tail_make_up_for_a_manifest_that_no_peer_has(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "node")
    create_run(folder.path)
    with open_ledger(folder.path) as ledger:
        contribute(ledger)
        too_few = ledger.records
        contribute(ledger)
        unsealed = ledger.records
        seal(ledger)
    set_state_aside(folder, DAMAGE, has_sources=True)
    assert not set_aside.finish_catching_up(folder, too_few)
    assert "1 of 2 updates" in set_aside.describe_catching_up(folder, too_few).text
    assert set_aside.finish_catching_up(folder, unsealed)
    assert not folder.is_catching_up


def test_damage_to_the_awaited_rank_does_not_block_the_node_forever(sealed: RunFolder) -> None:
    records = read_records(sealed.path)
    set_state_aside(sealed, DAMAGE, has_sources=True)
    sealed.catching_up_path.write_bytes(b"damaged")
    assert not set_aside.finish_catching_up(sealed, read_records(sealed.path))
    assert set_aside.finish_catching_up(sealed, records)


def test_interruption_at_any_step_loses_no_blob(
    sealed: RunFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = read_state(sealed.path)
    find_chunk(sealed).unlink()
    blobs = list_blobs(sealed.path)
    steps_left = 0

    def interrupt(step: Callable[..., None]) -> Callable[..., None]:
        def call(*arguments: Any) -> None:
            nonlocal steps_left
            steps_left -= 1
            if steps_left == 0:
                raise KeyboardInterrupt
            step(*arguments)

        return call

    for name in ("write_file_atomic", "move_into", "write_state"):
        monkeypatch.setattr(set_aside, name, interrupt(getattr(set_aside, name)))
    for num_steps in range(1, len(blobs) + 3):
        folder = RunFolder(shutil.copytree(sealed.path, tmp_path / str(num_steps)))
        steps_left = num_steps
        with pytest.raises(KeyboardInterrupt):
            set_state_aside(folder, DAMAGE, has_sources=True)
        with pytest.raises(StateDamaged), open_ledger(folder.path):
            pass
        set_state_aside(folder, DAMAGE, has_sources=True)
        with open_ledger(folder.path) as ledger:
            assert not set_aside.finish_catching_up(folder, ledger.records)
        aside = folder.path / "damaged" / "1"
        assert read_state(aside) == state and list_blobs(aside) | list_blobs(folder.path) == blobs


def test_repeated_damage_stops_the_node_instead_of_filling_the_disk(sealed: RunFolder) -> None:
    for _ in range(MAX_SET_ASIDE):
        set_state_aside(sealed, DAMAGE, has_sources=True)
    with pytest.raises(StoreCorrupt):
        set_state_aside(sealed, DAMAGE, has_sources=True)
    assert len(list((sealed.path / "damaged").iterdir())) == MAX_SET_ASIDE


def test_admin_signs_nothing_before_the_node_has_caught_up(tmp_path: Path) -> None:
    folder = create_fake_run(tmp_path / "node")
    admin = spikemesh.open(folder.path)
    admin.invite("ada")
    set_state_aside(folder, DAMAGE, has_sources=True)
    for command in (lambda: admin.invite("bo"), admin.sync):
        with pytest.raises(ModerationError):
            command()
    assert len(read_records(folder.path).roster.signed) == 1, "the earlier decision is kept"


def test_attached_loop_outlasts_damage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(housekeeping, "PERIOD_S", 0.1)
    folder = RunFolder(tmp_path / "node")
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.AdamW(model.parameters())

    def step() -> None:
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    def train_until(num_updates: int) -> None:
        wait_until(lambda: len(read_records(folder.path)) >= num_updates, lambda: "updates", step)

    with spikemesh.attach(model, optimizer, folder.path, sync_every=1, options={"bind": "127.0.0.1:0"}):
        train_until(2)
        admin = spikemesh.open(folder.path)
        with spikemesh.join(admin.ticket, tmp_path / "peer", train=False, bind="127.0.0.1:0") as peer:
            admin.sync()
            wait_until(lambda: read_records(peer.path).rank == read_records(folder.path).rank, lambda: "the manifest")
            num_updates = len(read_records(folder.path))
            find_chunk(folder).unlink()
            wait_until((folder.path / "damaged" / "1" / "state").exists, lambda: "the damage", step)
            wait_until(lambda: not folder.is_catching_up, lambda: "catching up", step)
            train_until(max(num_updates, len(read_records(folder.path))) + 2)

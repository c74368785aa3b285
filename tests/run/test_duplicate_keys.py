"""Tests for a node whose folder was copied or restored, and for replacing a node's key.

The nodes run in one process, with real folders, an in-memory network and virtual time.
"""

from __future__ import annotations

import asyncio
import random
import shutil
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from unittest import mock

import pytest

from spikemesh.notices import Code
from spikemesh.run.download.bootstrap import Contact
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights, read_records
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.store import Store
from testbed.simulator import VirtualClock
from testbed.volunteers.join import create_fake_run
from tests.ui.cli.conftest import Run
from tests.volunteers.virtual import get_address, in_virtual_time, join

pytestmark = pytest.mark.long

SETTLE_S = 32.0


@asynccontextmanager
async def running(folder: RunFolder, contact: Contact | None = None, *, trains: bool = True) -> AsyncIterator[None]:
    stop = asyncio.Event()
    node = asyncio.ensure_future(join(folder, contact, stop, trains=trains))
    await asyncio.sleep(1.0)
    yield
    stop.set()
    await node


def get_key(folder: RunFolder) -> Identity:
    return Identity.load_or_create(folder.path)


def make_contact(folder: RunFolder) -> Contact:
    return Contact(folder.read_run_id(), (get_address(get_key(folder)),), Identity.load(folder.invite_path))


def read_ids(*folders: RunFolder) -> set[bytes]:
    return {record.id for folder in folders for record in read_records(folder.path).iter_visible()}


async def assert_all_updates_merge(hub: RunFolder, *others: RunFolder) -> None:
    """Let the nodes sync, and check that all end up with every update that any of them had."""
    expected = read_ids(hub, *others)
    async with running(hub, trains=False):
        for folder in (*others, *others):
            async with running(folder, make_contact(hub), trains=False):
                await asyncio.sleep(SETTLE_S / 4)
    assert all(read_ids(folder) == expected for folder in (hub, *others))
    assert len({read_merged_weights(folder.path).digest for folder in (hub, *others)}) == 1


def run_with_two_nodes(path: Path, scenario: Callable[[RunFolder, RunFolder], Coroutine[None, None, None]]) -> None:
    """Run `scenario` with the folders of the founder and of another member, which have trained together."""

    async def main() -> None:
        admin = create_fake_run(path / "admin")
        member = RunFolder(path / "member")
        async with running(admin), running(member, make_contact(admin)):
            await asyncio.sleep(3.0)
        await assert_all_updates_merge(admin, member)
        await scenario(admin, member)

    with in_virtual_time(random.Random(0)) as runner:
        runner.run(main())


def test_restored_backup_keeps_its_key(tmp_path: Path) -> None:
    async def scenario(admin: RunFolder, member: RunFolder) -> None:
        backup = RunFolder(shutil.copytree(member.path, tmp_path / "backup"))
        async with running(admin, trains=False):
            for folder in (member, backup):
                async with running(folder):
                    await asyncio.sleep(5.0)
        assert get_key(backup) == get_key(member)
        seqs = [record.body.seq for record in read_records(backup.path) if record.body.signer == get_key(backup).id]
        assert read_ids(backup) - read_ids(member) and len(seqs) == len(set(seqs))

    run_with_two_nodes(tmp_path, scenario)


@pytest.mark.parametrize("copied", ["member", "admin"])
def test_copied_folder_takes_a_new_key_and_continues(tmp_path: Path, copied: str) -> None:
    """The copy starts alone, and notices the original's updates when their common peer returns."""

    async def scenario(admin: RunFolder, member: RunFolder) -> None:
        original, peer = (member, admin) if copied == "member" else (admin, member)
        copy = RunFolder(shutil.copytree(original.path, tmp_path / "copy"))
        old = get_key(original)
        # The network in memory holds one node per key. The original runs first, but signs as if it ran after the copy.
        with mock.patch.object(VirtualClock, "time_s", return_value=VirtualClock().time_s() + 10 * SETTLE_S):
            async with running(peer, trains=False), running(original):
                await asyncio.sleep(SETTLE_S / 2)
        async with running(copy):
            await asyncio.sleep(SETTLE_S / 4)
            async with running(peer, trains=False):
                await asyncio.sleep(SETTLE_S / 2)
        new = get_key(copy)
        assert new != old and (copy.path / f"identity-{old.id.hex()[:16]}.key").read_bytes() == old.secret
        assert (copy.path / "events.jsonl").read_text().count(Code.IDENTITY_RENEWED) == 1
        await assert_all_updates_merge(peer, copy, original)
        records = read_records(peer.path)
        assert records.counts[new.id] > 0
        assert records.roster.sealers == ({old.id, new.id} if copied == "admin" else {get_key(admin).id})

    run_with_two_nodes(tmp_path, scenario)


def test_identity_new_command(tmp_path: Path, run: Run) -> None:
    folder = create_fake_run(tmp_path / "node")
    old = get_key(folder)
    with Store.open(folder.path):
        assert run("config", folder.path, "--new-identity")[0] == 7 and get_key(folder) == old
    code, out, _ = run("config", folder.path, "--new-identity")
    assert code == 0 and get_key(folder) != old and get_key(folder).id.hex() in out and "admin sealer" in out
    assert (folder.path / f"identity-{old.id.hex()[:16]}.key").read_bytes() == old.secret
    assert "admin sealer" not in run("config", folder.path, "--new-identity")[1], "it is no longer a sealer"

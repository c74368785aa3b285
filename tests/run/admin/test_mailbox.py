"""Tests of the `commands/` folder, through which other processes pass commands to a running node."""

from __future__ import annotations

import asyncio
import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import pytest

import spikemesh
from spikemesh.errors import ModerationError
from spikemesh.notices import Code
from spikemesh.run.admin import mailbox
from spikemesh.run.admin.execution import Command
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.crdt.moderation import AddInvite
from spikemesh.ui.dashboard.state import StateReader
from spikemesh.utils.files.lock import folder_lock
from testbed.hang import HANG_S, wait_until
from testbed.volunteers.join import create_fake_run
from tests.run.moderated import LOOPBACK, set_options
from tests.ui.demo.statistics import make_statistics


@pytest.fixture
def folder(tmp_path: Path) -> RunFolder:
    folder = create_fake_run(tmp_path)
    set_options(tmp_path, {**LOOPBACK, "train": False})
    return folder


def wait_for_request(folder: RunFolder) -> Path:
    wait_until(lambda: any(folder.commands_path.glob("*/request")), lambda: "a request")
    return next(folder.commands_path.glob("*/request"))


def leave_file(folder: RunFolder, name: str, data: bytes) -> Path:
    path = folder.commands_path / name
    path.parent.mkdir(parents=True)
    path.write_bytes(data)
    return path


@pytest.mark.long
def test_files_of_killed_senders_are_deleted_and_not_executed(folder: RunFolder) -> None:
    for name in ("a/request", "b/running", "c/reply"):
        leave_file(folder, name, msgspec.msgpack.encode(Command(action=AddInvite(name, bytes(32)))))
    with spikemesh.join(folder.path) as node:
        node.invite("alice")
        assert node.members().active_invites == ("default", "alice")
        wait_until(lambda: not any(folder.commands_path.iterdir()), lambda: [*folder.commands_path.iterdir()])


@pytest.mark.long
def test_unreadable_request_does_not_stop_the_node(folder: RunFolder) -> None:
    request = leave_file(folder, "0/request", b"\xc1 from another version")
    with folder_lock(request.parent), spikemesh.join(folder.path) as node:
        node.invite("alice")
        assert request.with_name("reply").exists() and folder.is_running


@pytest.mark.long
def test_command_works_if_the_clock_differs_from_the_file_times(
    folder: RunFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    with spikemesh.join(folder.path) as node:
        real_time = time.time
        for offset_s in (-3600, 3600):
            monkeypatch.setattr(time, "time", lambda offset_s=offset_s: real_time() + offset_s)
            node.invite(f"at {offset_s}")
        assert len(node.members().active_invites) == 3


@pytest.mark.long
def test_concurrent_commands_are_each_executed_once(folder: RunFolder) -> None:
    with spikemesh.join(folder.path) as node, ThreadPoolExecutor(4) as threads:
        assert len({*threads.map(node.invite, "abcd")}) == 4
    assert sorted(node.members().active_invites) == [*"abcd", "default"]


@pytest.mark.long
def test_command_starts_the_node_if_it_stops_before_claiming_the_request(folder: RunFolder) -> None:
    handle = spikemesh.open(folder.path)
    with ThreadPoolExecutor(1) as thread:
        with folder_lock(folder.path):
            result = thread.submit(handle.invite, "alice")
            wait_for_request(folder)
        result.result(HANG_S)
    assert handle.members().active_invites == ("default", "alice") and not any(folder.commands_path.iterdir())


def test_command_is_not_repeated_if_the_node_stops_while_executing_it(folder: RunFolder) -> None:
    handle = spikemesh.open(folder.path)
    with ThreadPoolExecutor(1) as thread:
        with folder_lock(folder.path):
            result = thread.submit(handle.invite, "alice")
            (request := wait_for_request(folder)).rename(request.with_name("running"))
        with pytest.raises(ModerationError, match="stopped while it was executing"):
            result.result(HANG_S)
    assert handle.members().active_invites == ("default",) and not any(folder.commands_path.iterdir())


@pytest.mark.long
def test_command_does_not_wait_forever_for_a_node_that_has_restarted(folder: RunFolder) -> None:
    """The sender need not see the folder unlocked, such as when the node takes a new key."""
    with ThreadPoolExecutor(1) as thread, pytest.MonkeyPatch.context() as patch:
        patch.setattr(RunFolder, "is_running", True)
        result = thread.submit(spikemesh.open(folder.path).invite, "alice")
        request = wait_for_request(folder)
        request.rename(request.with_name("running"))
        with spikemesh.join(folder.path), pytest.raises(ModerationError, match="whether it took effect"):
            result.result(HANG_S)


def test_command_is_withdrawn_if_the_node_never_claims_it(folder: RunFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mailbox, "CLAIM_TIMEOUT_S", 0.0)
    with folder_lock(folder.path), pytest.raises(ModerationError):
        spikemesh.open(folder.path).invite("alice")
    assert not any(folder.commands_path.iterdir())


@pytest.mark.long
@pytest.mark.parametrize("name", ["alice", "default"], ids=["signed", "refused"])
def test_command_leaves_a_stopped_node_looking_as_it_did(folder: RunFolder, name: str) -> None:
    with spikemesh.join(folder.path) as node:
        wait_until(lambda: node.statistics() is not None, lambda: "a status")
    worker = make_statistics().worker
    folder.write_statistics(msgspec.structs.replace(node.statistics(), worker=worker))
    with contextlib.suppress(ModerationError):
        node.invite(name)
    shown = StateReader(folder.path).read()["node"]
    assert shown.health.code == Code.STOPPED and shown.round == worker.round


@pytest.mark.long
def test_command_works_inside_an_event_loop(folder: RunFolder) -> None:
    """A notebook runs its cells in an event loop."""

    async def cell() -> str:
        return spikemesh.open(folder.path).invite("alice")

    assert asyncio.run(cell()).startswith("spikemesh")

"""Tests for detecting file systems on which the folder lock is unreliable or unsupported."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from spikemesh.errors import StoreBusy, StoreError
from spikemesh.swarm.store import Store
from spikemesh.utils.files.lock import find_unsafe_filesystem, is_locked, is_unused
from testbed.machine import needs_posix

MOUNTS = """\
22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw
40 22 0:40 / /home rw - nfs server:/home rw,vers=3,hard,proto=tcp,local_lock=none,addr=10.0.0.1
41 22 0:41 / /scratch rw shared:7 - nfs server:/scratch rw,vers=3,hard,nolock,local_lock=all,addr=10.0.0.1
42 22 0:42 / /data rw - nfs4 server:/data rw,vers=4.2,hard,local_lock=none,addr=10.0.0.1
43 22 0:43 / /share rw - cifs //server/share rw,vers=3.0,nobrl
44 22 0:44 / /remote\\040disk rw master:2 - fuse.sshfs me@host:/ rw,user_id=0
"""


@needs_posix("mounts")
@pytest.mark.parametrize(
    ("device", "expected"),
    [((8, 1), None), ((0, 40), None), ((0, 41), "nfs"), ((0, 42), None), ((0, 43), "cifs"), ((0, 44), "fuse.sshfs")],
)
def test_file_systems_with_local_only_locks_are_detected(
    device: tuple[int, int], expected: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("spikemesh.utils.system.files.read_proc", lambda _: MOUNTS)
    folder = SimpleNamespace(stat=lambda: SimpleNamespace(st_dev=os.makedev(*device)))
    assert find_unsafe_filesystem(folder) == expected


def test_file_system_without_locks_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def no_locks(*_: Any, **__: Any) -> None:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    monkeypatch.setattr("spikemesh.utils.files.lock.try_lock", no_locks)
    with pytest.raises(StoreError, match="does not support locks"):
        Store.open(tmp_path)
    assert (tmp_path / "lock").exists() and not is_locked(tmp_path)
    assert not is_unused(tmp_path / "lock"), "without locks, nothing is known to be abandoned"


@needs_posix("mounts")
def test_machines_that_miss_each_others_locks_still_take_turns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("spikemesh.utils.files.lock.find_unsafe_filesystem", lambda _: "fuse.sshfs")
    monkeypatch.setattr("spikemesh.utils.files.lock.try_lock", lambda *_, **__: True)

    def lock_on(host: str) -> Any:
        monkeypatch.setattr("socket.gethostname", lambda: host)
        return Store.open(tmp_path)

    with lock_on("desk"):
        left_by_crash = (tmp_path / "lock").read_bytes()
        with pytest.raises(StoreBusy, match="desk"), lock_on("laptop"):
            pass
    with lock_on("laptop"):
        pass
    (tmp_path / "lock").write_bytes(left_by_crash)
    with lock_on("desk"):
        pass
    with lock_on("laptop"):
        pass

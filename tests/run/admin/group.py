"""A group whose nodes run in threads of this process, and in which a sealer forges a sum."""

from __future__ import annotations

import contextlib
import gc
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import spikemesh
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights, read_records
from spikemesh.swarm.identity import Identity
from testbed.hang import wait_until
from tests.run.moderated import LAPTOP, add_update, join_elsewhere, make_noise, open_stopped_ledger
from tests.run.restore.keeping import make_wrong_sum


def get_key(run: spikemesh.Run) -> str:
    return Identity.load_or_create(run.path).id.hex()


def get_digest(run: spikemesh.Run) -> bytes:
    return read_merged_weights(run.path).digest


def wait_for_same_records(*runs: spikemesh.Run) -> None:
    def read_all() -> set[bytes]:
        return {read_records(run.path).digest for run in runs}

    wait_until(lambda: len(read_all()) == 1, lambda: [run.statistics() for run in runs])


def is_released(port: int) -> bool:
    gc.collect()
    with socket.socket(type=socket.SOCK_DGRAM) as probe, contextlib.suppress(OSError):
        probe.bind(("127.0.0.1", port))
        return True
    return False


def forge_sum(path: Path) -> None:
    """Make the stopped sealer in `path` seal its tail with a sum of zero."""
    with open_stopped_ledger(RunFolder(path)) as ledger:
        assert ledger.adopt(make_wrong_sum(ledger, Identity.load_or_create(path)))


@dataclass
class Group:
    """The admin's node is stopped, and knows the running nodes of Alice and Bob. They have their own invites."""

    admin: spikemesh.Run
    alice: spikemesh.Run
    bob: spikemesh.Run

    def let_bob_forge(self) -> bytes:
        """Spread two updates, and then a wrong sum of them from Bob, a sealer. Return the digest of the true sum."""
        folder = RunFolder(self.bob.path)
        with self._restart_bob():
            for seed in range(2):
                add_update(folder, LAPTOP, make_noise(folder, 0.01, seed))
        digest = get_digest(self.alice)
        with self._restart_bob():
            forge_sum(folder.path)
        assert get_digest(self.alice) != digest
        return digest

    @contextlib.contextmanager
    def _restart_bob(self) -> Iterator[None]:
        self.bob.leave()
        # Within a process, iroh may keep the old socket for a few seconds, and refuse connections on it.
        port = RunFolder(self.bob.path).read_port()
        wait_until(lambda: is_released(port), lambda: f"port {port} is still in use")
        yield
        self.bob = join_elsewhere(self.bob.path, train=False)
        wait_for_same_records(self.alice, self.bob)


@contextlib.contextmanager
def start_group(admin_path: Path) -> Iterator[Group]:
    """Yield the group of a new run. The members' folders are next to `admin_path`."""
    with contextlib.ExitStack() as nodes:
        with spikemesh.join(admin_path, train=False, bind="127.0.0.1:0") as admin:
            members = []
            for name in ("alice", "bob"):
                member = join_elsewhere(admin.invite(name), admin_path.with_name(name), train=False, name=name)
                members.append(nodes.enter_context(member))
            wait_for_same_records(admin, *members)
            for run in (admin, *members):
                folder = RunFolder(run.path)
                wait_until(lambda folder=folder: len(folder.read_peer_proofs()) == 2, run.statistics)
        group = Group(admin, *members)
        nodes.callback(lambda: group.bob.leave())
        yield group

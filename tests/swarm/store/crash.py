"""Run a fixed sequence of store operations, injecting a fault at each system call that changes the disk.

Whatever fails, a store that has acknowledged k operations must be in the state after k operations, or after k + 1 if
the one in flight completed.

`test_crash.py` runs `python -m tests.swarm.store.crash MODE FOLDER` with `faults.c` preloaded. The script prints the
number of system calls, or fails with the number of the call at which the guarantee was broken.
"""

from __future__ import annotations

import ctypes
import errno
import os
import shutil
import signal
import sys
from collections.abc import Callable
from pathlib import Path

from blake3 import blake3

from spikemesh.errors import StoreError, StoreFull
from spikemesh.swarm.store import Store
from spikemesh.utils.files import write_file_atomic
from tests.swarm.store.samples import make_bytes, make_record, read_contents

KILL = 0
TORN = -1
BLOB = blake3(b"blob").digest(3000)


def _adopt(store: Store, version: int, tail: range) -> None:
    store.replace_records(map(make_record, tail), {"manifest": make_bytes(version, 12_000), "staged": b""})


def _write_in_pieces(store: Store, data: bytes) -> None:
    with store.blobs.writing(len(data)) as blob:
        blob.write(3, data[3:])
        blob.write(0, data[:3])


OPERATIONS: list[Callable[[Store], object]] = [
    lambda store: store.blobs.put(b"first"),
    lambda store: _write_in_pieces(store, b"in pieces"),
    lambda store: store.add_records([make_record(1)]),
    lambda store: _adopt(store, 1, range(0)),
    lambda store: store.set_value("staged", b"1"),
    lambda store: write_file_atomic(store.folder / "status.json", b"old"),
    lambda store: store.blobs.put(BLOB),
    lambda store: store.add_records(map(make_record, range(2, 20))),
    lambda store: store.set_value("staged", b"2"),
    lambda store: _adopt(store, 2, range(10, 20)),
    lambda store: write_file_atomic(store.folder / "status.json", b"new" * 100),
    lambda store: _adopt(store, 3, range(15, 50)),
    lambda store: store.blobs.delete(blake3(b"first").digest()),
]


def _record_states(folder: Path) -> list[dict[str, object]]:
    with Store.open(folder) as store:
        states = [read_contents(store)]
        for operation in OPERATIONS:
            operation(store)
            states.append(read_contents(store))
    return states


def _sweep_kills(folder: Path, fault: int) -> int:
    states = _record_states(folder / "calm")
    at = 0
    while True:
        at += 1
        node = folder / "node"
        shutil.rmtree(node, ignore_errors=True)
        num_acknowledged, killed = _run_and_die(node, at, fault)
        if not killed:
            assert num_acknowledged == len(OPERATIONS)
            return at - 1
        with Store.open(node) as store:
            assert read_contents(store) in states[num_acknowledged : num_acknowledged + 2], f"killed at call {at}"
            assert not list(node.rglob("*.unfinished")), f"killed at call {at}: leftovers"
            for operation in OPERATIONS[
                num_acknowledged:
            ]:  # Continuing after the restart must give the same final state.
                operation(store)
            assert read_contents(store) == states[-1], f"killed at call {at}: wrong final state"


def _run_and_die(node: Path, at: int, fault: int) -> tuple[int, bool]:
    """Run the operations in a forked process. Return how many it acknowledged and whether it was killed."""
    read_end, write_end = os.pipe()
    if (pid := os.fork()) == 0:
        FAULTS.faults_arm(at, fault, 0)
        with Store.open(node) as store:
            for operation in OPERATIONS:
                operation(store)
                os.write(write_end, b".")
                if TRACES:
                    _write_marker("acknowledge", "act")
        os._exit(0)
    os.close(write_end)
    with os.fdopen(read_end, "rb") as acknowledged:
        num_acknowledged = len(acknowledged.read())
    status = os.waitpid(pid, 0)[1]
    assert status == 0 or os.WTERMSIG(status) == signal.SIGKILL, f"call {at}: exit status {status}"
    return num_acknowledged, status != 0


def _sweep_errors(folder: Path, number: int, *, keeps_failing: bool) -> int:
    """Make each call fail, either once or until its operation fails. Retrying the operation must succeed.

    Return the number of calls.
    """
    FAULTS.faults_arm(0, 0, 0)
    states = _record_states(folder / "calm")
    expected = StoreFull if keeps_failing and number != errno.EIO else StoreError
    num_calls = int(FAULTS.faults_calls())
    for at in range(1, num_calls + 1):
        node = folder / "node"
        shutil.rmtree(node, ignore_errors=True)
        FAULTS.faults_arm(at, number, keeps_failing)
        store = _call_and_retry(lambda node=node: Store.open(node), expected, lambda: None)
        for k, operation in enumerate(OPERATIONS):

            def check_state(at: int = at, k: int = k, store: Store = store) -> None:
                assert read_contents(store) in states[k : k + 2], f"call {at} failed in operation {k}"

            _call_and_retry(lambda operation=operation, store=store: operation(store), expected, check_state)
            assert read_contents(store) == states[k + 1], f"call {at}, after operation {k}"
        _call_and_retry(store.close, expected, lambda: None)
        FAULTS.faults_arm(0, 0, 0)
        with Store.open(node) as store:
            assert read_contents(store) == states[-1], f"call {at}, after a restart"
    return num_calls


ERRORS: list[StoreError] = []


def _call_and_retry(call: Callable[[], object], expected: type[StoreError], check_state: Callable[[], None]) -> object:
    try:
        return call()
    except StoreError as error:
        assert isinstance(error, expected), f"{error!r} is not a {expected.__name__}"
        ERRORS.append(error)
        FAULTS.faults_arm(0, 0, 0)
        check_state()
        return call()


def _trace(folder: Path) -> None:
    """Write each disk-changing call and each acknowledgment to stdout, in order.

    This covers an undisturbed run and, for each call, a process killed at that call followed by its restart. Like a
    real node, the restarted process first checks its blobs.
    """
    FAULTS.faults_trace(1)
    for at in range(1, 1000):
        _write_marker("new", "life")
        num_acknowledged, killed = _run_and_die(folder / str(at), at, KILL)
        with Store.open(folder / str(at)) as store:
            assert all(map(store.blobs.has, store.blobs.hashes()))
            _write_marker("acknowledge", "restart")
            for operation in OPERATIONS[num_acknowledged:]:
                operation(store)
                _write_marker("acknowledge", "act")
        if not killed:
            break


def _write_marker(what: str, which: str) -> None:
    """Write a marker line in the trace format of `faults.c`."""
    os.write(1, f"{what} {which}  0 0\n".encode())


if __name__ == "__main__":
    FAULTS = ctypes.CDLL(None)
    mode = sys.argv[1]
    root = Path(sys.argv[2])
    TRACES = mode == "trace"
    if mode == "trace":
        _trace(root)
    elif mode in ("kill", "torn"):
        sys.stdout.write(f"{_sweep_kills(root, KILL if mode == 'kill' else TORN)}\n")
    else:
        number = getattr(errno, mode.removesuffix("+"))
        sys.stdout.write(f"{_sweep_errors(root, number, keeps_failing=mode.endswith('+'))} {len(ERRORS)}\n")

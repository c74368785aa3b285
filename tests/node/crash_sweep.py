"""Inject a crash or disk error at every disk write of a volunteer, from its first start to its last round.

Run `python -m tests.node.crash_sweep FAULT FOLDER` with `faults.c` preloaded. For each system call that modifies the
disk, this runs a volunteer in a new folder with the fault at that call, and then restarts it without faults. The two
sessions together must not reuse a sequence number or lose an announced record. The script prints the number of calls
and the number of sessions that the fault ended.
"""

from __future__ import annotations

import ctypes
import errno
import os
import random
import shutil
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from spikemesh.crdt import Record
from spikemesh.errors import StoreError
from spikemesh.node import EventBus, Ledger, Node, TrainingPlan, Volunteer
from spikemesh.node.clock import run_inline
from spikemesh.run.folder import RunFolder
from spikemesh.run.identity import open_signer
from spikemesh.sim import VirtualClock, run_in_virtual_time
from spikemesh.sim.fixtures import GENESIS, RUN_ID, THETA0
from spikemesh.store import Store
from tests.node.cluster import NumpyTrainer
from tests.transport.memory import MemoryNetwork, MemoryTransport

NUM_ROUNDS = 3
FAULTS = {"kill": 0, "torn": -1, "EIO": errno.EIO, "ENOSPC": errno.ENOSPC}
FAILED = 3

LogEntry = tuple[str, int, str]
"""The stage that a record reached ("signed", or "seen" by peers), its sequence number, and its id."""


async def run_session(folder: Path, number: int, log_fd: int) -> Node:
    """Train to the end of the run, and log each signed or announced record to the file descriptor `log_fd`."""
    clock = VirtualClock()
    with Store.open(folder) as store:
        signer = open_signer(RunFolder(folder), EventBus(clock), give_up_founder=False)
        node = Node(
            identity=signer.identity,
            ledger=Ledger.open(store, GENESIS, RUN_ID, THETA0, last_signed=signer.last_record),
            transport=MemoryTransport(MemoryNetwork(), id=signer.identity.id),
            clock=clock,
            rng=random.Random(number),
            offload=run_inline,
            signer=signer,
        )
        sign, announce = signer.sign, node.gossip.announce

        def sign_and_log(body: object) -> Record | None:
            record = sign(body)  # type: ignore[arg-type]
            log("signed", [] if record is None else [record])
            return record

        def announce_and_log(records: Sequence[Record]) -> None:
            log("seen", records)
            announce(records)

        def log(stage: str, records: Sequence[Record]) -> None:
            for record in records:
                os.write(log_fd, f"{stage} {record.seq} {record.id.hex()}\n".encode())

        signer.sign, node.gossip.announce = sign_and_log, announce_and_log  # type: ignore[method-assign, assignment]
        log("seen", [*node.ledger.replica.records])  # Peers can download these from now on.
        volunteer = Volunteer(
            node=node,
            signer=signer,
            trainer=NumpyTrainer(number),  # A new seed makes a round that is signed again differ.
            plan=TrainingPlan(num_rounds=NUM_ROUNDS, inner_steps=1),
            folder=folder,
            clock=clock,
        )
        await volunteer.run()
        return node


def run_without_fault(folder: Path, number: int) -> tuple[Node, list[LogEntry]]:
    read_end, write_end = os.pipe()
    node = run_in_virtual_time(run_session(folder, number, write_end))
    os.close(write_end)
    return node, read_log(read_end)


def read_log(read_end: int) -> list[LogEntry]:
    with os.fdopen(read_end) as lines:
        return [(stage, int(seq), hex_id) for stage, seq, hex_id in map(str.split, lines)]


def run_with_fault(folder: Path, call_index: int, fault: int) -> tuple[list[LogEntry], bool]:
    """Run a session with a fault in a forked process. Return its log and whether it finished."""
    read_end, write_end = os.pipe()
    if (pid := os.fork()) == 0:
        LIBRARY.faults_arm(call_index, fault, 0)
        try:
            run_in_virtual_time(run_session(folder, 1, write_end))
        except StoreError:
            os._exit(FAILED)
        os._exit(0)
    os.close(write_end)
    entries = read_log(read_end)
    status = os.waitpid(pid, 0)[1]
    assert status in (0, signal.SIGKILL) or os.WEXITSTATUS(status) == FAILED, f"call {call_index}: exit status {status}"
    return entries, status == 0


def sweep(root: Path, fault: int) -> tuple[int, int]:
    """Return the number of disk calls, and the number of sessions that the injected fault ended."""
    LIBRARY.faults_arm(0, 0, 0)
    run_without_fault(root / "no-fault", 1)
    num_calls, num_ended = int(LIBRARY.faults_calls()), 0
    for call_index in range(1, num_calls + 1):
        folder = root / "node"
        shutil.rmtree(folder, ignore_errors=True)
        entries, survived = run_with_fault(folder, call_index, fault)
        num_ended += not survived
        node, later_entries = run_without_fault(folder, 2)
        check(node, entries + later_entries, f"{fault} at call {call_index}")
        assert not [*folder.glob("identity-*.key")], f"{fault} at call {call_index}: the crash invalidated the key"
    return num_calls, num_ended


def check(node: Node, entries: Sequence[LogEntry], label: str) -> None:
    ids_by_seq: dict[int, set[str]] = {}
    for _, seq, hex_id in entries:
        ids_by_seq.setdefault(seq, set()).add(hex_id)
    assert all(len(ids) == 1 for ids in ids_by_seq.values()), f"{label}: a sequence number was reused, {ids_by_seq}"
    records = node.ledger.replica.records
    visible = {record_id.hex() for record_id in records.visible}
    lost = {hex_id for stage, _, hex_id in entries if stage == "seen"} - visible
    assert not lost, f"{label}: {lost} were announced but are not visible"
    assert records.context.prefix(node.id) == len(visible) == NUM_ROUNDS, f"{label}: a sequence number was skipped"


if __name__ == "__main__":
    LIBRARY = ctypes.CDLL(None)
    print(*sweep(Path(sys.argv[2]), FAULTS[sys.argv[1]]))  # noqa: T201

"""A volunteer dies, or its disk fails, at each call that changes the disk, from its first start to its last round.

`python -m tests.node.dying FAULT FOLDER` with `faults.c` preloaded runs one life with the fault at call 1, 2, 3 and so
on, each in a new folder, and a second life after it without. What both sign and tell must be one history. It prints how
many calls there were, and at how many of them a life ended.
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
from spikemesh.node import Events, Ledger, Node, Plan, Volunteer
from spikemesh.node.clock import inline
from spikemesh.run.folder import RunFolder
from spikemesh.run.identity import open_signer
from spikemesh.sim import VirtualClock, run_virtually
from spikemesh.sim.fixtures import GENESIS, RUN_ID, THETA0
from spikemesh.store import Store
from tests.node.world import NumpyTrainer
from tests.transport.memory import MemoryNetwork, MemoryTransport

NUM_ROUNDS = 3
FAULTS = {"kill": 0, "torn": -1, "EIO": errno.EIO, "ENOSPC": errno.ENOSPC}
FAILED = 3

Told = tuple[str, int, str]
"""Whether a record was "signed", as its author was given it, or "seen" by anybody else; its number and its id."""


async def live(folder: Path, number: int, told: int) -> Node:
    """Train to the end of the run, and say what was signed and what others could hear of."""
    clock = VirtualClock()
    with Store.open(folder) as store:
        signer = open_signer(RunFolder(folder), store, Events(clock), not_founder=False)
        node = Node(
            identity=signer.identity,
            ledger=Ledger.open(store, GENESIS, RUN_ID, THETA0, signed=signer.newest),
            transport=MemoryTransport(MemoryNetwork(), id=signer.identity.id),
            clock=clock,
            rng=random.Random(number),
            offload=inline,
            signer=signer,
        )
        sign, announce = signer.sign, node.gossip.announce

        def sign_and_tell(body: object) -> Record | None:
            record = sign(body)  # type: ignore[arg-type]
            say("signed", [] if record is None else [record])
            return record

        def announce_and_tell(records: Sequence[Record]) -> None:
            say("seen", records)
            announce(records)

        def say(what: str, records: Sequence[Record]) -> None:
            for record in records:
                os.write(told, f"{what} {record.seq} {record.id.hex()}\n".encode())

        signer.sign, node.gossip.announce = sign_and_tell, announce_and_tell  # type: ignore[method-assign, assignment]
        say("seen", [*node.ledger.replica.records])  # whoever asks hears of these from now on
        volunteer = Volunteer(
            node=node,
            signer=signer,
            learner=NumpyTrainer(number),  # whatever is signed anew is something else
            plan=Plan(num_rounds=NUM_ROUNDS, steps_per_round=1),
            folder=folder,
            clock=clock,
        )
        await volunteer.run()
        return node


def whole_life(folder: Path, number: int) -> tuple[Node, list[Told]]:
    read_end, write_end = os.pipe()
    node = run_virtually(live(folder, number, write_end))
    os.close(write_end)
    return node, heard(read_end)


def heard(read_end: int) -> list[Told]:
    with os.fdopen(read_end) as lines:
        return [(what, int(seq), name) for what, seq, name in map(str.split, lines)]


def fated_life(folder: Path, at: int, fault: int) -> tuple[list[Told], bool]:
    """What a forked process told, and whether it came to its end."""
    read_end, write_end = os.pipe()
    if (pid := os.fork()) == 0:
        LIBRARY.faults_arm(at, fault, 0)
        try:
            run_virtually(live(folder, 1, write_end))
        except StoreError:
            os._exit(FAILED)
        os._exit(0)
    os.close(write_end)
    told = heard(read_end)
    status = os.waitpid(pid, 0)[1]
    assert status in (0, signal.SIGKILL) or os.WEXITSTATUS(status) == FAILED, f"call {at}: exit status {status}"
    return told, status == 0


def sweep(place: Path, fault: int) -> tuple[int, int]:
    """How many calls there are, and how many of the lives ended at theirs."""
    LIBRARY.faults_arm(0, 0, 0)
    whole_life(place / "calm", 1)
    num_calls, num_ended = int(LIBRARY.faults_calls()), 0
    for at in range(1, num_calls + 1):
        folder = place / "node"
        shutil.rmtree(folder, ignore_errors=True)
        told, survived = fated_life(folder, at, fault)
        num_ended += not survived
        node, told_later = whole_life(folder, 2)
        check(node, told + told_later, f"{fault} at call {at}")
        assert not [*folder.glob("identity-*.key")], f"{fault} at call {at}: a crash cost the identity"
    return num_calls, num_ended


def check(node: Node, told: Sequence[Told], when: str) -> None:
    names: dict[int, set[str]] = {}
    for _, seq, name in told:
        names.setdefault(seq, set()).add(name)
    assert all(len(ids) == 1 for ids in names.values()), f"{when}: a number was signed twice, {names}"
    records = node.ledger.replica.records
    visible = {tag.hex() for tag in records.visible}
    lost = {name for what, _, name in told if what == "seen"} - visible
    assert not lost, f"{when}: {lost} were seen and do not count"
    assert records.context.prefix(node.id) == len(visible) == NUM_ROUNDS, f"{when}: a number was skipped"


if __name__ == "__main__":
    LIBRARY = ctypes.CDLL(None)
    print(*sweep(Path(sys.argv[2]), FAULTS[sys.argv[1]]))  # noqa: T201

"""Start the aggregators and guests of a public run as real processes.

The run and the nodes have their default options, apart from those that let all processes share one machine.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from spikemesh.public.guest.choice import rank_aggregators
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.run.pause import Pause, write_pause
from spikemesh.swarm.codec.codes import format_code
from spikemesh.swarm.crdt.guest_list import derive_code
from spikemesh.swarm.identity import Identity
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess

LOCAL = ("--bind", "127.0.0.1:0", "--threads", "1", "--device", "cpu", "--set=nice=0")
POLL_S = 0.25
HANG_S = 900.0


def get_python(path: Path) -> tuple[str, ...]:
    """Return the command of Python for the node in `path`. Like separate machines, nodes share no admin keys."""
    return "env", f"{ADMIN_KEYS_VARIABLE}={path}.keys", sys.executable


def run_command(subcommand: str, path: Path, *arguments: object) -> str:
    command = [*get_python(path), "-m", "spikemesh", *subcommand.split(), path, *arguments]
    return subprocess.check_output([*map(str, command)], text=True)


def make_aggregator(path: Path, *options: str, prefix: Sequence[str] = ()) -> NodeProcess:
    """Return an aggregator that does not train. `prefix` is a command that runs it, such as in a network namespace."""
    return NodeProcess(
        RunFolder(path), [*LOCAL, "--no-train", *options], (*prefix, *get_python(path), "-m", "spikemesh")
    )


def create_key(path: Path) -> str:
    """Return the key of a node that is yet to join in the folder `path`, so that the admin can invite it."""
    path.mkdir(exist_ok=True)
    (path / "lock").touch()  # Otherwise `join` refuses a folder that contains files.
    return Identity.load_or_create(path).id.hex()


def approve(founder: Path, guests: Sequence[Path]) -> None:
    """Approve the nodes that are yet to join in the folders `guests`."""
    codes = [format_code(derive_code(bytes.fromhex(create_key(path)))) for path in guests]
    if codes:
        run_command("admin approve", founder, *codes, "--yes", "--force")


def make_paused_guest(
    path: Path, *options: str, program: Sequence[str] = ("-m", "spikemesh"), prefix: Sequence[str] = ()
) -> NodeProcess:
    """Return a guest that does not train until its pause is lifted, so that all guests can start together."""
    create_key(path)
    write_pause(path, Pause(time.time()))
    return NodeProcess(RunFolder(path), [*LOCAL, *options], (*prefix, *get_python(path), *program))


def read_statistics(node: NodeProcess) -> NodeStatistics:
    stats = node.statistics()
    assert stats is not None
    return stats


def wait_until(swarm: LocalSwarm, nodes: list[NodeProcess], condition: Callable[[list[NodeStatistics]], bool]) -> None:
    """Wait until the statistics of the `nodes` meet `condition`. Raise an error if any node of `swarm` fails."""
    deadline_s = time.monotonic() + HANG_S
    while not (all(node.statistics() for node in nodes) and condition([*map(read_statistics, nodes)])):
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"the run in {nodes[0].folder.path} has stopped making progress")
        for node in swarm:
            node.check()
        time.sleep(POLL_S)


def start_together(swarm: LocalSwarm, aggregators: list[NodeProcess], guests: list[NodeProcess]) -> None:
    """Start all nodes, and let the paused guests train once they know all aggregators. The first is the founder."""
    founder, *others = aggregators
    founder.start(str(founder.folder.path))
    public_ticket = founder.wait_for_ticket()
    for aggregator in others:
        invite = run_command("admin invite", founder.folder.path, aggregator.folder.path.name)
        aggregator.start(invite.strip())
    approve(founder.folder.path, [guest.folder.path for guest in guests])
    for guest in guests:
        guest.start(public_ticket)
    wait_until(swarm, aggregators, lambda _: True)
    for aggregator in others:
        run_command("admin aggregator", founder.folder.path, read_statistics(aggregator).id, "--yes")

    def are_ready(stats: list[NodeStatistics]) -> bool:
        return all(len(node.sealers) == len(aggregators) and node.worker is not None for node in stats)

    wait_until(swarm, guests, are_ready)
    for guest in guests:
        write_pause(guest.folder.path, None)


def find_preferred_aggregator(guest: NodeProcess, aggregators: list[NodeProcess]) -> NodeProcess:
    by_key = {bytes.fromhex(read_statistics(aggregator).id): aggregator for aggregator in aggregators}
    ranked = rank_aggregators(by_key, bytes.fromhex(read_statistics(guest).id))
    return by_key[ranked[0]]

"""A ticket that was posted before the run's first start outlives the sleep, death and moves of its only aggregator."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

import spikemesh
from spikemesh.notices import Code
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import get_public_ticket
from spikemesh.run.target import TICKET_NAME
from spikemesh.swarm.codec import decode_ticket
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess
from testbed.hang import wait_until
from testbed.network.lab import Host, Lab, run
from testbed.network.servers import RelayProcess, serve_on_loopback
from testbed.volunteers.public_run import create_key
from tests.network.test_relay import with_public_relays

pytestmark = pytest.mark.long

GUEST_OPTIONS = ["--set=nice=0", "--max-load=10"]
"""The test mostly waits for the network, so more steps would only take the CPU from other tests."""


def count_credit(guest: NodeProcess) -> int:
    stats = guest.statistics()
    return 0 if stats is None else stats.num_own_updates


def is_paused(guest: NodeProcess) -> bool:
    stats = guest.statistics()
    reason = stats and stats.worker and stats.worker.pause_reason
    return bool(reason and reason.code == Code.PAUSED_FOR_AGGREGATOR)


def test_guests_find_an_aggregator_that_returns_with_another_address_and_relay(lab: Lab, tmp_path: Path) -> None:
    homes = [lab.host(name, nat=True) for name in ("aggregator", "guest", "newcomer")]
    network = homes[0].public.rpartition(".")[0]
    # The last byte of the aggregator's address is 2 at first, and rises with each move.
    east = RelayProcess(lab.host("east"), f"{network}.4=1.5")
    west = RelayProcess(lab.host("west"), f"{network}.2=1.5", f"{network}.3=1.5")
    # A fast machine takes a thousand steps per round. Only at a low rate do such updates add up, and so earn credit.
    overrides = {"outer.round_s": 4, "train.learning_rate": 3e-5}
    spikemesh.create(tmp_path / "aggregator", preset="tiny", public=True, tokens="20M", overrides=overrides)
    ticket = get_public_ticket(RunFolder(tmp_path / "aggregator"))
    (tmp_path / "posted").mkdir()
    (tmp_path / "posted" / TICKET_NAME).write_text(ticket)

    def get_program(home: Host) -> list[str]:
        return [*with_public_relays(home, east.url, west.url), sys.executable, "-m", "spikemesh"]

    def make_node(home: Host, *options: str) -> NodeProcess:
        return NodeProcess(RunFolder(tmp_path / home.name), ["--threads", "1", *options], get_program(home))

    def wait_for(condition: Callable[[], bool], what: str) -> None:
        def check() -> bool:
            for node in swarm:
                node.check()
            return condition()

        wait_until(check, lambda: what)

    def wait_for_new_work(node: NodeProcess) -> None:
        before = count_credit(node)
        wait_for(lambda: count_credit(node) >= before + 2, f"the credit of the {node.name}")

    def wait_for_home(relay: RelayProcess) -> None:
        wait_for(lambda: decode_ticket(aggregator.wait_for_ticket()).peers[0].relay_url == relay.url, "the home relay")

    with ExitStack() as stack:
        for relay in (east, west):
            relay.start()
            stack.callback(relay.kill)
        aggregator = make_node(homes[0], "--no-train", "--bind", "0.0.0.0:4433")
        guest = make_node(homes[1], *GUEST_OPTIONS)
        newcomer = make_node(homes[2], *GUEST_OPTIONS)
        swarm = stack.enter_context(LocalSwarm([aggregator, guest, newcomer]))
        aggregator.start(str(aggregator.folder.path))
        wait_for_home(east)
        for node in (guest, newcomer):
            spikemesh.open(aggregator.folder.path).invite_guest(node.name, create_key(node.folder.path))
        guest.start(ticket)
        wait_for_new_work(guest)

        assert aggregator.pid is not None
        os.kill(aggregator.pid, signal.SIGSTOP)
        wait_for(lambda: is_paused(guest), "the pause")
        newcomer.start(serve_on_loopback(stack, homes[2], tmp_path / "posted"))
        wait_for(lambda: "waiting for the run" in newcomer.log_path.read_text(), "the newcomer's notice")
        newcomer.request_stop()
        newcomer.wait_until_stopped()
        lab.change_address(homes[0])
        os.kill(aggregator.pid, signal.SIGCONT)
        wait_for_new_work(guest)

        aggregator.kill()
        wait_for(lambda: is_paused(guest), "the pause")
        newcomer.start(str(newcomer.folder.path))
        wait_for(lambda: newcomer.log_path.read_text().count("waiting for the run") >= 2, "the newcomer's notice")
        lab.change_address(homes[0])
        # The guest has to find the aggregator, and not the reverse.
        for path in list(aggregator.folder.path.rglob("peers.json")):
            path.unlink()
        aggregator.start(str(aggregator.folder.path))
        wait_for_home(west)
        wait_for_new_work(guest)
        wait_for_new_work(newcomer)

        # This opens the node's fixed port twice, and dials peers that are gone.
        swarm.stop()
        run(*get_program(homes[0]), "admin", "steer", str(aggregator.folder.path), "--tokens", "30M", "--yes")

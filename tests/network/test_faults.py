"""Tests of single network faults, with real processes, sockets and stores but a fake trainer instead of torch.

These tests check that nodes converge. How soon they do depends on the machine, so `tests/swarm/sync/test_peers.py`
checks that in simulated time.
"""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

from spikemesh.run.folder import RunFolder
from spikemesh.swarm.codec import decode_ticket, encode_ticket
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.sync.peers import to_peer_address
from spikemesh.swarm.transport import PeerAddress
from spikemesh.ui.demo.processes import LocalSwarm
from testbed.hang import HANG_S
from testbed.network.lab import PUBLIC_PORT, Host, Lab
from testbed.volunteers.join import create_fake_run
from testbed.volunteers.processes import (
    ROOT,
    ControlledVolunteer,
    start_all,
    train_more_rounds,
    wait_for,
    wait_until_equal,
)

pytestmark = pytest.mark.long


def make_workers(folder: Path, hosts: Sequence[Host], *, first: Sequence[str] = ()) -> list[ControlledVolunteer]:
    """Create one volunteer per host. Only the first gets the extra options in `first`."""
    create_fake_run(folder / "volunteer-1")
    others = ["--allow-private-addresses"]  # A lab's relay has no certificate.
    return [
        ControlledVolunteer(
            folder / f"volunteer-{number}",
            [f"--set=seed={number}", "--bind", f"0.0.0.0:{PUBLIC_PORT + number}", *(first if number == 1 else others)],
            prefix=host.prefix,
        )
        for number, host in enumerate(hosts, 1)
    ]


def start_and_connect(volunteers: Sequence[ControlledVolunteer]) -> str:
    """Start all volunteers with the first one's ticket, wait until they know each other, and return the ticket."""
    ticket = start_all(volunteers)
    train_more_rounds(volunteers)
    num_peers = len(volunteers) - 1
    wait_for(lambda: all(len(m.folder.read_peers()) == num_peers for m in volunteers), volunteers)
    return ticket


def test_gossip_routes_around_one_way_link(lab: Lab, tmp_path: Path) -> None:
    """Packets from the second host to the third are dropped, but the first host can reach both."""
    hosts = [lab.host("one"), lab.host("two"), lab.host("three")]
    volunteers = make_workers(tmp_path, hosts)
    with LocalSwarm(list(volunteers)):
        start_and_connect(volunteers)
        wait_until_equal(volunteers)
        lab.set_faults(cut=[(hosts[1], hosts[2])])
        train_more_rounds(volunteers, 20)
        wait_until_equal(volunteers)


def test_swarm_converges_after_address_change(lab: Lab, tmp_path: Path) -> None:
    """The node that moved must reconnect to the volunteers that have public addresses."""
    hosts = [lab.host("mover"), lab.host("public"), lab.host("home", nat=True)]
    volunteers = make_workers(tmp_path, hosts)
    with LocalSwarm(list(volunteers)):
        start_and_connect(volunteers)
        wait_until_equal(volunteers)
        lab.change_address(hosts[0])
        train_more_rounds(volunteers, 20)
        wait_until_equal(volunteers)


def test_nodes_behind_nat_reconnect_to_restarted_public_peer(lab: Lab, tmp_path: Path) -> None:
    """The NAT blocks incoming connections, so the two inside must reconnect when the outside peer restarts."""
    outside = lab.host("outside")
    home = lab.host("home", nat=True)
    volunteers = make_workers(tmp_path, [outside, home, home])
    with LocalSwarm(list(volunteers)):
        start_and_connect(volunteers)
        wait_until_equal(volunteers)
        volunteers[0].kill()
        train_more_rounds(volunteers[1:], 5)
        volunteers[0].start(str(volunteers[0].folder.path))
        volunteers[0].wait_for_ticket()
        train_more_rounds(volunteers)
        wait_until_equal(volunteers)


# Joining through unresponsive contacts must time out with an error message.


def start_silent_peer(stack: ExitStack, *arguments: str, prefix: Sequence[str] = ()) -> str:
    """Start a peer that never replies and lives until `stack` closes. Return its ticket."""
    command = [*prefix, sys.executable, "-m", "tests.network.silent_peer", *arguments]
    process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    stack.callback(process.communicate)
    stack.callback(process.kill)
    assert process.stdout is not None
    return process.stdout.readline().strip()


def mute_socket_ticket(stack: ExitStack, run: RunFolder) -> str:
    """Return a ticket for a UDP port that receives packets and never sends any."""
    port = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    port.bind(("127.0.0.1", 0))
    peer = PeerAddress(id=Identity(b"mute".ljust(32, b".")).id, addresses=(f"127.0.0.1:{port.getsockname()[1]}",))
    return encode_ticket(run.read_run_id(), [peer])


def silent_node_ticket(stack: ExitStack, run: RunFolder) -> str:
    """Return a ticket for a node that accepts connections and requests but never replies."""
    return start_silent_peer(stack, "127.0.0.1:0", run.read_run_id().hex())


def closed_port_ticket(stack: ExitStack, run: RunFolder) -> str:
    peer = PeerAddress(id=Identity(b"gone".ljust(32, b".")).id, addresses=("127.0.0.1:9",))
    return encode_ticket(run.read_run_id(), [peer])


CONTACTS = [mute_socket_ticket, silent_node_ticket, closed_port_ticket]


def test_join_reports_unresponsive_contact(stack: ExitStack, tmp_path: Path) -> None:
    run = create_fake_run(tmp_path / "founder")
    command = [sys.executable, "-m", "testbed.volunteers.join", "--cheap", "0.05", "join"]
    joiners = {}
    for contact in CONTACTS:
        options = [contact(stack, run), "--bind", "127.0.0.1:0", "--folder", str(tmp_path / contact.__name__)]
        joiners[contact] = subprocess.Popen([*command, *options], cwd=ROOT, stderr=subprocess.PIPE, text=True)
        stack.callback(joiners[contact].kill)
    for contact, process in joiners.items():
        stderr = process.communicate(timeout=HANG_S)[1].strip()
        assert process.returncode == 4, contact
        assert stderr.startswith(("spikemesh: peer ", "spikemesh: cannot connect")) and len(stderr.splitlines()) == 1
        assert "did not" in stderr or "cannot connect to" in stderr


def test_node_with_unresponsive_peers_trains_alone(stack: ExitStack, tmp_path: Path) -> None:
    """The nodes keep training, and a new volunteer can still join them."""
    volunteers = []
    for number, contact in enumerate(CONTACTS, 1):
        run = create_fake_run(tmp_path / contact.__name__)
        run.write_peers((to_peer_address(decode_ticket(contact(stack, run)).peers[0]),))
        volunteers.append(ControlledVolunteer(run.path, [f"--set=seed={number}", "--bind", "127.0.0.1:0"]))
    late = ControlledVolunteer(tmp_path / "late", ["--set=seed=9", "--bind", "127.0.0.1:0"])
    with LocalSwarm([*volunteers, late]):
        for member in volunteers:
            member.start(str(member.folder.path))
        wait_for(lambda: all((seen := m.statistics()) and seen.num_own_updates > 3 for m in volunteers), volunteers)
        for member in volunteers[1:]:
            member.hold()
        late.start(volunteers[0].wait_for_ticket())
        late.wait_for_ticket()
        train_more_rounds([volunteers[0], late])
        wait_until_equal([volunteers[0], late])

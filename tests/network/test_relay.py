"""Tests with two volunteers behind separate NATs and public hosts that run only a relay."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from spikemesh.swarm.codec import decode_ticket
from spikemesh.swarm.sync.peers import to_peer_address
from spikemesh.ui.demo.processes import LocalSwarm
from testbed.network.lab import Host, Lab, run
from testbed.network.servers import RelayProcess
from testbed.volunteers.join import create_fake_run
from testbed.volunteers.processes import ControlledVolunteer, train_more_rounds, wait_for, wait_until_equal
from tests.network.test_doctor import run_doctor
from tests.network.test_faults import make_workers, start_and_connect

pytestmark = pytest.mark.long


@pytest.fixture
def relay(lab: Lab) -> Iterator[RelayProcess]:
    process = RelayProcess(lab.host("relay"))
    process.start()
    yield process
    process.kill()


@pytest.fixture
def crew(lab: Lab, relay: RelayProcess, tmp_path: Path) -> Iterator[list[ControlledVolunteer]]:
    """Create two volunteers, of which only the first is configured with the relay."""
    homes = [lab.host("left", nat=True), lab.host("right", nat=True)]
    crew = make_workers(tmp_path, homes, first=["--relay", relay.url])
    with LocalSwarm(list(crew)):
        yield crew


def test_swarm_converges_through_a_relay_after_restarts(relay: RelayProcess, crew: list[ControlledVolunteer]) -> None:
    ticket = start_and_connect(crew)
    assert decode_ticket(ticket).relays == relay.url
    wait_until_equal(crew)
    crew[1].kill()
    train_more_rounds(crew[:1])
    crew[1].start(str(crew[1].folder.path))  # The relay is saved in the node's folder.
    crew[1].wait_for_ticket()
    train_more_rounds(crew)
    wait_until_equal(crew)

    relay.kill()
    train_more_rounds(crew, 10)
    assert len({member.statistics().digest for member in crew}) == 2, "the nodes synchronized without the relay"  # type: ignore[union-attr]
    relay.start()
    wait_until_equal(crew)


def test_doctor_probes_through_relay(
    lab: Lab, relay: RelayProcess, crew: list[ControlledVolunteer], tmp_path: Path
) -> None:
    """The relay is the only route to a volunteer behind another NAT."""
    visitor = lab.host("visitor", nat=True)
    crew[0].start(str(crew[0].folder.path))
    ticket = crew[0].wait_for_ticket()
    code, findings = run_doctor(visitor, ticket, tmp_path / "new", f"--set=relay={relay.url}")
    assert code == 0 and findings["relay"]["state"] == findings["peers"]["state"] == "ok"
    assert any("is reachable (relayed)" in finding["message"] for finding in findings.values())
    relay.kill()
    code, findings = run_doctor(visitor, ticket, tmp_path / "new", f"--set=relay={relay.url}")
    assert code == 4 and findings["relay"]["state"] == "note" and "could not connect to" in findings["relay"]["message"]
    (peer,) = (finding for name, finding in findings.items() if name.startswith("peer "))
    assert "either directly or through a relay" in peer["message"]


def with_public_relays(host: Host, *urls: str) -> list[str]:
    """Return the command prefix that runs a program on `host`, with `urls` in place of the public relays."""
    return [*host.prefix, "env", f"SPIKEMESH_PUBLIC_RELAYS={','.join(urls)}"]


def wait_for_homes(crew: list[ControlledVolunteer], relays: list[RelayProcess]) -> None:
    """Wait until each volunteer's ticket names the relay at the same index as its home."""

    def read_homes() -> list[str | None]:
        return [decode_ticket(member.wait_for_ticket()).peers[0].relay_url for member in crew]

    wait_for(lambda: read_homes() == [relay.url for relay in relays], crew)


def test_homes_connect_without_options_and_after_moving(lab: Lab, tmp_path: Path) -> None:
    """Neither NAT lets a packet in, and the two nodes never have the same home relay."""
    homes = [lab.host("left", nat=True), lab.host("right", nat=True)]
    left, right = (home.public.rpartition(".")[0] for home in homes)
    # The last byte of a home's address is 2 at first, and rises with each move, which swaps the nearest relays. iroh
    # remembers each relay's lowest latency, so a running node changes its home only for an even lower one.
    east = RelayProcess(lab.host("east"), f"{left}.2=0.3", f"{right}.2=1.5", f"{left}.3=1.5", f"{right}.4=1.5")
    west = RelayProcess(lab.host("west"), f"{right}.2=0.3", f"{left}.2=1.5", f"{right}.3=1.5", f"{left}.4=1.5")
    with ExitStack() as stack:
        for relay in (east, west):
            relay.start()
            stack.callback(relay.kill)
        prefixes = {home.name: with_public_relays(home, east.url, west.url) for home in homes}
        crew = [ControlledVolunteer(tmp_path / name, prefix=prefix) for name, prefix in prefixes.items()]
        stack.enter_context(LocalSwarm(list(crew)))
        founder, friend = crew
        create_fake_run(founder.folder.path)
        for member in crew:
            member.hold()
        founder.start(str(founder.folder.path))
        ticket = founder.wait_for_ticket()
        # With the same port, the private address in the ticket leads to the wrong node: the friend's own.
        friend.folder.write_port(to_peer_address(decode_ticket(ticket).peers[0]))
        wait_for_homes([founder], [east])
        friend.start(ticket)
        wait_for_homes(crew, [east, west])
        train_more_rounds(crew)
        wait_until_equal(crew)
        status = [sys.executable, "-m", "spikemesh", "status", str(friend.folder.path)]
        assert ", relayed: " in run(*status)

        for home in homes:
            lab.change_address(home)
        wait_for_homes(crew, [west, east])
        train_more_rounds(crew)
        wait_until_equal(crew)

        # After a move while both are stopped, every saved address and home relay is wrong.
        wait_for(lambda: [m.folder.read_peers()[0].relay_url for m in crew] == [east.url, west.url], crew)
        for member, home in zip(crew, homes, strict=True):
            member.kill()
            lab.change_address(home)
        for member in crew:
            member.start(str(member.folder.path), reset_status=False)
        wait_for_homes(crew, [east, west])
        train_more_rounds(crew)
        wait_until_equal(crew)
    assert [member.log_path.read_text().count("rate-limited") for member in crew] == [1, 1]

"""Tests with two volunteers behind separate NATs and a public host that runs only a relay."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from spikemesh.swarm.codec import decode_ticket
from spikemesh.ui.demo.processes import LocalSwarm
from tests.network.lab import Host, Lab
from tests.network.test_doctor import run_doctor
from tests.network.test_faults import make_workers, start_and_connect, wait_converged
from tests.volunteers.processes import ROOT, ControlledVolunteer, train_more_rounds

PORT = 3340


class RelayProcess:
    """A relay process on a lab host."""

    def __init__(self, host: Host) -> None:
        self._command = [*host.prefix, sys.executable, "-m", "tests.network.relay", f"{host.public}:{PORT}"]

    def start(self) -> None:
        self._process = subprocess.Popen(self._command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
        assert self._process.stdout is not None
        self.url = self._process.stdout.readline().strip()
        assert self.url, "the relay exited before it was listening"

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()
        assert self._process.stdout is not None
        self._process.stdout.close()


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


def test_relay_is_passed_on_by_ticket(relay: RelayProcess, crew: list[ControlledVolunteer]) -> None:
    ticket = start_and_connect(crew)
    assert decode_ticket(ticket).peers[0].relay_url == relay.url
    wait_converged(crew)
    crew[1].kill()
    train_more_rounds(crew[:1])
    crew[1].start(str(crew[1].folder.path))  # The relay is saved in the node's folder.
    crew[1].wait_for_ticket()
    train_more_rounds(crew)
    wait_converged(crew)


def test_swarm_converges_after_relay_restart(
    relay: RelayProcess, crew: list[ControlledVolunteer], capsys: pytest.CaptureFixture[str]
) -> None:
    start_and_connect(crew)
    wait_converged(crew)
    relay.kill()
    train_more_rounds(crew, 10)
    assert len({member.statistics().digest for member in crew}) == 2, "the nodes synchronized without the relay"  # type: ignore[union-attr]
    relay.start()
    took_s = wait_converged(crew, None)  # No deadline, because iroh reconnects with exponential backoff.
    with capsys.disabled():
        print(f"\n{took_s:.1f} s to equal digests after a relay came back")  # noqa: T201


def test_doctor_probes_through_relay(
    lab: Lab, relay: RelayProcess, crew: list[ControlledVolunteer], tmp_path: Path
) -> None:
    """The relay is the only route to a volunteer behind another NAT."""
    visitor = lab.host("visitor", nat=True)
    crew[0].start(str(crew[0].folder.path))
    ticket = crew[0].wait_for_ticket()
    code, findings = run_doctor(visitor, ticket, tmp_path / "new")
    assert code == 0 and findings["relay"]["state"] == findings["peers"]["state"] == "ok"
    relay.kill()
    code, findings = run_doctor(visitor, ticket, tmp_path / "new")
    assert code == 4 and findings["relay"]["state"] == "note" and "could not connect to" in findings["relay"]["message"]
    (peer,) = (finding for name, finding in findings.items() if name.startswith("peer "))
    assert "either directly or through the relay" in peer["message"]

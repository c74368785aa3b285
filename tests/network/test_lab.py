"""Tests of the network lab itself, which measure its loss, delay, partitions and NAT with real packets."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from testbed.hang import HANG_S
from testbed.network.lab import Host, Lab, both_ways, run

pytestmark = pytest.mark.long

PROBE = str(Path(__file__).with_name("probe.py"))
PORT = "4400"


def listen(host: Host) -> subprocess.Popen[str]:
    process = subprocess.Popen([*host.prefix, sys.executable, PROBE, "answer", PORT], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None and process.stdout.readline() == "ready\n"
    return process


def probe(host: Host, address: str, count: int = 5) -> tuple[int, float, list[str]]:
    """Probe `address` and return the reply count, the fastest round trip in seconds and the source addresses seen."""
    answers, fastest, *sources = run(*host.prefix, sys.executable, PROBE, "ask", address, PORT, str(count)).split()
    return int(answers), float(fastest), sources


def test_loss_delay_and_partitions_take_effect(lab: Lab) -> None:
    middle = lab.host("middle")
    left = lab.host("left", nat=True)
    right = lab.host("right")
    for host in (middle, left, right):
        listen(host)
    assert probe(left, middle.public)[0] == probe(right, middle.public)[0] == 5
    lab.set_faults(loss=0.3)
    # 0.7 delivered each way gives 0.49. More packets could overflow the socket of an echo that the machine has stalled.
    assert 0.35 < probe(left, middle.public, 400)[0] / 400 < 0.63
    lab.set_faults(delay_s=0.2)
    answers, fastest_s, _ = probe(left, middle.public)
    num_delayed = lab.num_delayed()
    assert answers == 5 and fastest_s >= 0.4 and num_delayed >= 10
    lab.set_faults(cut=both_ways([left], [middle]))
    assert probe(left, middle.public)[0] == 0 and probe(right, middle.public)[0] == 5
    lab.set_faults(cut=[(right, middle)])
    assert probe(right, middle.public)[0] == probe(middle, right.public)[0] == 0  # An echo needs both directions.
    lab.set_faults()
    assert probe(left, middle.public)[0] == 5 and lab.num_delayed() < num_delayed + 5


def test_nat_allows_only_outbound_connections(lab: Lab) -> None:
    middle = lab.host("middle")
    left = lab.host("left", nat=True)
    right = lab.host("right", nat=True)
    for host in (middle, left, right):
        listen(host)
    assert left.local == right.local
    assert probe(left, middle.public)[2] == [left.public]
    assert [probe(middle, left.public)[0], probe(middle, left.local)[0], probe(right, left.public)[0]] == [0, 0, 0]
    assert probe(right, left.local)[2] == [right.local]  # That private address leads to the sender itself.
    before = left.public
    lab.change_address(left)
    assert left.public != before
    assert probe(left, middle.public)[2] == [left.public]


def test_lab_cleans_up_namespaces_and_processes(lab_works: None) -> None:
    with Lab() as lab:
        process = listen(lab.host("middle"))
        assert len(lab.namespaces()) == 2
    assert process.wait(HANG_S) == -9
    assert lab.namespaces() == []

"""Tests of `spikemesh doctor` on hosts that each have one network fault."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from spikemesh.ui.demo.processes import LocalSwarm
from tests.hang import HANG_S
from tests.network.lab import PUBLIC_PORT, Host, Lab, both_ways, run
from tests.volunteers.join import create_fake_run
from tests.volunteers.processes import ControlledVolunteer

NO_UDP_OUT = "table ip wall { chain out { type filter hook output priority filter; meta l4proto udp drop; }\n}\n"


def run_doctor(host: Host, ticket: str, folder: Path) -> tuple[int, dict[str, dict[str, Any]]]:
    command = [*host.prefix, sys.executable, "-m", "spikemesh", "doctor", ticket, "--folder", str(folder), "--json"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S)
    return result.returncode, {finding["name"]: finding for finding in json.loads(result.stdout)["findings"]}


def test_doctor_distinguishes_nat_partition_firewall_and_no_route(lab: Lab, tmp_path: Path) -> None:
    outside, home = lab.host("outside"), lab.host("home", nat=True)
    member = ControlledVolunteer(tmp_path / "volunteer", ["--bind", f"0.0.0.0:{PUBLIC_PORT}"], prefix=outside.prefix)
    create_fake_run(member.folder.path)
    with LocalSwarm([member]):
        member.start(str(member.folder.path))
        ticket = member.wait_for_ticket()
        code, findings = run_doctor(home, ticket, tmp_path / "new")
        assert code == 0 and findings["peers"]["state"] == "ok"
        assert findings["reachable"]["state"] == "note" and "behind NAT" in findings["reachable"]["message"]

        def diagnose() -> str:
            code, findings = run_doctor(home, ticket, tmp_path / "new")
            assert code == 4 and findings["peers"]["state"] == "error"
            (peer,) = (finding for name, finding in findings.items() if name.startswith("peer "))
            return str(peer["message"])

        lab.set_faults(cut=both_ways([home], [outside]))
        assert "no reply" in diagnose()
        lab.set_faults()
        run("ip", "netns", "exec", home.namespace, "nft", "-f", "-", stdin=NO_UDP_OUT)
        assert "a firewall on this machine blocks UDP" in diagnose()
        run("ip", "netns", "exec", home.namespace, "nft", "flush", "ruleset")
        run("ip", "-n", home.namespace, "route", "del", "default")
        assert "no route" in diagnose()

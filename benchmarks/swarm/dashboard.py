"""Measure how fast the dashboard loads, and how much CPU its server uses, in a run with many members and updates.

The founder's store is filled with signed updates from all members, and its metrics log and event log are filled to
their size limits. The founder then trains the `tiny` preset, so that the page keeps changing, while `spikemesh
dashboard` serves it to Chromium. A page counts as loaded when it shows the members and has painted the charts.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from blake3 import blake3
from msgspec.structs import replace
from playwright.sync_api import Browser, Page, sync_playwright

import spikemesh
from benchmarks.common.report import Report, Spread
from benchmarks.swarm.support.spikemesh_peer import sample_delta
from spikemesh.notices import Code, Notice
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import require_admin_key
from spikemesh.run.monitor.agreement import MAX_TRACKED
from spikemesh.run.monitor.event_log import LOG_NAME, MAX_LOG_BYTES, encode_event
from spikemesh.run.monitor.metrics_log import MAX_SAMPLES, MetricsLogWriter, PeerSample
from spikemesh.swarm.codec import compute_run_id, sign_proof, sign_record, view_weights
from spikemesh.swarm.crdt import Update
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.store import Store
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess
from testbed.sealing import seal_tail

NUM_LOADS = 5
WATCH_S = 60


def write_updates(folder: RunFolder, num_members: int, num_updates: int) -> None:
    """Add sealed updates that the members sign in turn. Their weight is so small that the model hardly changes."""
    genesis = folder.read_genesis()
    invite = Identity.load(folder.invite_path)
    assert invite is not None
    run_id = compute_run_id(genesis)
    members = [Identity.generate() for _ in range(num_members)]
    proofs = [sign_proof(run_id, member.id, invite.private_key) for member in members]
    delta = sample_delta(genesis.num_coordinates, genesis.fixed_point_exponent, 0, 0)
    records = []
    for index in range(num_updates):
        seq, number = divmod(index, num_members)
        body = Update(
            run_id=run_id,
            signer=members[number].id,
            proof=proofs[number],
            name=f"volunteer {number}",
            seq=seq + 1,
            round=seq + 1,
            weight=1,
            delta_hash=blake3(delta).digest(),
            delta_bytes=len(delta),
            num_tokens=512,
            time_s=int(time.time()),
        )
        records.append(sign_record(body, members[number].private_key))
    with Store.open(folder.path) as store:
        ledger = Ledger(store, genesis, run_id, view_weights(store.blobs.get(genesis.init_hash))["theta0"])
        ledger.insert(records, {blake3(delta).digest(): delta})
        seal_tail(ledger, require_admin_key(genesis))


def fill_logs(folder: RunFolder) -> None:
    """Write the longest possible metrics log, in which every peer changes its state every few samples."""
    stats = folder.read_statistics()
    writer = MetricsLogWriter(folder.path)
    assert stats is not None
    for index in range(MAX_SAMPLES - 1):
        states = [(index + number) // 10 % 3 for number in range(MAX_TRACKED)]
        peers = tuple(PeerSample(f"{n:010x}", f"{index:010x}", state < 2, state < 1) for n, state in enumerate(states))
        writer.append(replace(stats, time_s=time.time() - MAX_SAMPLES + index), peers)
    line = encode_event(
        Notice.info(Code.PEER_CONNECTED, "connected to peer ababababab (Ada)", peer="ab" * 32, name="Ada")
    )
    (folder.path / LOG_NAME).write_bytes(line * (MAX_LOG_BYTES // len(line) - 1000))


def read_cpu_s(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def load_page(browser: Browser, url: str, num_members: int) -> tuple[Page, float]:
    """Open the page with an empty cache, and return it with the seconds until it was painted."""
    page = browser.new_page()
    start_s = time.monotonic()
    page.goto(url)
    page.wait_for_function(f"() => state.member_list.members.length >= {num_members}")
    page.evaluate("new Promise(done => requestAnimationFrame(() => setTimeout(done)))")
    return page, time.monotonic() - start_s


def measure(report: Report, url: str, server_pid: int) -> None:
    size = f"{report.arguments.members} members, {report.arguments.updates} updates, while the node trains"
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        load_s = []
        for _ in range(NUM_LOADS):
            page, seconds = load_page(browser, url, report.arguments.members)
            load_s.append(seconds)
            page.close()
        report.record("load_seconds", Spread.from_values(load_s), "s", note=size)
        report.at_most("load_seconds.slowest", max(load_s), "s", target=2, note=f"of {NUM_LOADS} loads")
        page, _ = load_page(browser, url, report.arguments.members)
        updates_before = page.evaluate("state.node.numbers.num_updates")
        cpu_before_s = read_cpu_s(server_pid)
        page.wait_for_timeout(1000 * WATCH_S)
        fraction = (read_cpu_s(server_pid) - cpu_before_s) / WATCH_S
        num_new = page.evaluate("state.node.numbers.num_updates") - updates_before
        report.at_most("server_cpu", fraction, "fraction", target=0.03, note=f"of one core; one open page; {size}")
        report.at_least("new_updates_shown", num_new, "updates", target=1, note=f"in these {WATCH_S} s")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--members", type=int, default=1000)
    parser.add_argument("--updates", type=int, default=100_000)
    report = Report(__file__, parser=parser)
    with tempfile.TemporaryDirectory() as temp_dir:
        folder = RunFolder(spikemesh.create(Path(temp_dir, "run"), preset="tiny", tokens="1B").path)
        write_updates(folder, report.arguments.members, report.arguments.updates)
        founder = NodeProcess(folder, ["--bind", "127.0.0.1:0", "--threads", "1"])
        with LocalSwarm([founder]):
            founder.start(str(folder.path))
            while not (folder.path / "members.json").exists():
                founder.check()
                time.sleep(1)
        fill_logs(folder)
        command = [sys.executable, "-m", "spikemesh", "dashboard", folder.path, "--bind", "127.0.0.1:0"]
        with LocalSwarm([founder]), subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
            try:
                founder.start(str(folder.path))
                founder.wait_for_ticket()
                assert server.stdout is not None
                measure(report, server.stdout.readline().split()[1], server.pid)
            finally:
                server.terminate()
    return report.finish()

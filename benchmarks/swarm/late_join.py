"""Measure the time, traffic and memory that a node needs to join a large run.

The founder has a run with 250 million float32 weights (1 GB) and a history of contributions. A joining node uses the
ticket to download the initial weights and a snapshot of the accumulator. A second joining node is killed with SIGKILL
during its download and restarted. A node is done when it has materialized the weights that training would start from.

The baseline sends the same number of bytes over one TCP connection on loopback into a synced file.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from dataclasses import dataclass
from pathlib import Path

from blake3 import blake3

from benchmarks.common.report import Report
from benchmarks.swarm.support.history import seal_tail
from benchmarks.swarm.support.peer_process import SPIKEMESH_PEER, Peer, create_vector_run
from benchmarks.swarm.support.spikemesh_peer import WEIGHT, sample_delta
from spikemesh.codec import compute_run_id, sign_record, view_weights
from spikemesh.crdt import Contribution
from spikemesh.node import Identity, Ledger
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import require_admin_key
from spikemesh.store import Store

TOPK_FRACTION = 0.25
NUM_DELTAS = 2
"""The number of distinct random deltas. The history cycles through them."""
KILLED_AT = 2 / 3
"""The fraction of the download after which the second node is killed."""
POLL_S = 0.05


def write_history(folder: Path, num_contributions: int) -> int:
    """Add sealed contributions to the founder's ledger. Return the size of the deltas that a replay would download."""
    genesis = RunFolder(folder).read_genesis()
    identity = Identity.load_or_create(folder)
    with Store.open(folder) as store:
        initial_tensors = view_weights(store.blobs.get(genesis.init_hash))
        ledger = Ledger(store, genesis, compute_run_id(genesis), initial_tensors["theta0"])
        deltas = [
            sample_delta(ledger.num_coordinates, genesis.fixed_point_exponent, 0, index, TOPK_FRACTION)
            for index in range(NUM_DELTAS)
        ]
        blobs = {blake3(delta).digest(): delta for delta in deltas}
        records = []
        for seq in range(1, num_contributions + 1):
            delta = deltas[seq % len(deltas)]
            body = Contribution(
                run_id=ledger.run_id,
                author=identity.id,
                seq=seq,
                round=seq,
                weight=WEIGHT,
                delta_hash=blake3(delta).digest(),
                delta_bytes=len(delta),
                num_tokens=1,
            )
            records.append(sign_record(body, identity.private_key))
        ledger.insert(records, blobs)
        seal_tail(ledger, require_admin_key(genesis))
    return sum(record.body.delta_bytes for record in records)


def time_tcp_copy(num_bytes: int, file: Path) -> float:
    """Return the seconds needed to send `num_bytes` over TCP on loopback into a synced file."""
    block = os.urandom(1 << 20)

    def send(listener: socket.socket) -> None:
        with listener.accept()[0] as connection:
            for _ in range(-(-num_bytes // len(block))):
                connection.sendall(block)

    start_s = time.monotonic()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        sender = threading.Thread(target=send, args=(listener,))
        sender.start()
        with socket.create_connection(listener.getsockname()) as connection, file.open("wb") as out:
            while data := connection.recv(1 << 20):
                out.write(data)
            os.fsync(out.fileno())
        sender.join()
    return time.monotonic() - start_s


@dataclass(frozen=True)
class Run:
    """The run that a node joins."""

    ticket: str
    digest: str
    num_bytes: int
    """The combined size of the initial weights and the snapshot."""


def measure_join(report: Report, name: str, run: Run, folder: Path, existing_bytes: int = 0) -> float:
    """Join the run, with `existing_bytes` already downloaded. Report the costs and return the seconds taken."""
    start_s = time.monotonic()
    with Peer((sys.executable, SPIKEMESH_PEER, folder, "1", run.ticket)) as peer:
        peer.request(action="materialize")
        seconds = time.monotonic() - start_s
        status = peer.request(action="status")
    total = (existing_bytes + status["received_bytes"]) / run.num_bytes
    report.record(f"{name}.seconds", seconds, "s until ready to train", note="measured from process start")
    report.at_most(
        f"{name}.bytes", total, "times", target=1.1, note="relative to the size of the initial weights and the snapshot"
    )
    report.at_most(
        f"{name}.deltas",
        status["deltas_fetched"],
        "deltas",
        target=0,
        note="deltas of the history that were downloaded",
    )
    report.at_least(
        f"{name}.equal", status["digest"] == run.digest, "1 if true", target=1, note="the digest equals the founder's"
    )
    report.record(
        f"{name}.peak",
        status["peak_rss_bytes"] / run.num_bytes,
        "times",
        note="relative to the size of the initial weights and the snapshot",
    )
    return seconds


def kill_during_download(run: Run, folder: Path) -> int:
    """Start a joining node and kill it partway through its download. Return the bytes that it had downloaded."""
    command = [sys.executable, SPIKEMESH_PEER, folder, "1", run.ticket]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
    while (existing_bytes := count_downloaded_bytes(folder)) < KILLED_AT * run.num_bytes:
        if process.poll() is not None:
            raise RuntimeError(f"the joining node in {folder} exited early with code {process.returncode}")
        time.sleep(POLL_S)
    process.kill()
    process.wait()
    return existing_bytes


def count_downloaded_bytes(folder: Path) -> int:
    """Return the bytes of initial weights and snapshot pieces in a folder, including partial downloads."""
    total = 0
    for path in [*folder.glob("blobs/*/*"), *folder.glob("pieces/*/*")]:
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_size
    return total


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=float, default=1000.0, help="size of the float32 weights")
    parser.add_argument("--contributions", type=int, default=200)
    report = Report(__file__, parser=parser)
    num_values = int(report.arguments.megabytes * 1e6 / 4)
    num_bytes = 4 * num_values + 8 * num_values
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        folder = Path(name)
        create_vector_run(folder / "founder", num_values)
        history_bytes = write_history(folder / "founder", report.arguments.contributions)
        report.record("weights", 4 * num_values, "bytes", note="float32")
        report.record("snapshot", 8 * num_values, "bytes", note=f"a history of {history_bytes / 1e6:.0f} MB of deltas")
        copy_s = time_tcp_copy(num_bytes, folder / "copy")
        (folder / "copy").unlink()
        report.record("copy.seconds", copy_s, "s", note="the same bytes over TCP into a file")
        founder = stack.enter_context(Peer((sys.executable, SPIKEMESH_PEER, folder / "founder", "0")))
        run = Run(founder.hello["ticket"], founder.request(action="status")["digest"], num_bytes)
        seconds = measure_join(report, "join", run, folder / "first")
        report.record("join.ratio", seconds / copy_s, "times", note="relative to the TCP copy")
        existing_bytes = kill_during_download(run, folder / "second")
        report.record(
            "killed.at", existing_bytes / num_bytes, "fraction", note="of the download, when the node was killed"
        )
        measure_join(report, "killed", run, folder / "second", existing_bytes)
    return report.finish()

"""Measure real nodes of a run that already has a long history.

Training a million updates would take days, so the history is written directly. Its records have the usual size, but
placeholders for signatures, which nodes do not check in a sealed history. The archive is as full as the default disk
budget allows. Its deltas have the usual size and the right hashes, but random content. All later updates are real.

As a program, this module is `spikemesh` with a node that also publishes updates, and logs how long its work takes.
"""

from __future__ import annotations

import asyncio
import json
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
from blake3 import blake3
from msgspec.structs import replace

from benchmarks.common.report import Report
from benchmarks.model.support.processes import create_run, read_private_bytes
from spikemesh.diloco.rounds.participation import count_activity
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.codec import (
    TOP_K,
    QuantizedDelta,
    encode_delta,
    read_delta,
    sign_manifest,
    sign_proof,
    sign_record,
)
from spikemesh.swarm.codec.canonical import encode
from spikemesh.swarm.codec.signatures import SIGNATURE_BYTES
from spikemesh.swarm.crdt import WEIGHT_ONE, BlobRef, Genesis, Manifest, Record, Update
from spikemesh.swarm.crdt.history import PAGE_RECORDS, pack_records
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.ledger.ledger import BUDGET_BYTES, Ledger
from spikemesh.swarm.node import Node
from spikemesh.swarm.roles.sealer import Sealer
from spikemesh.swarm.store import Store, get_blob_path
from spikemesh.swarm.sync.repair import Repair
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess

NUM_WORKERS = 200
NUM_SEALS = 12
UPDATES_PER_S = 20
POLL_S = 0.02
HANG_S = 1800.0
OPTIONS = ["--no-train", "--bind", "127.0.0.1:0", "--nice", "0", "--keep-gb", str(BUDGET_BYTES / 1e9)]


class Workers:
    """Makes the updates of `NUM_WORKERS` members, who publish in turn."""

    def __init__(self, folder: RunFolder) -> None:
        self._genesis = folder.read_genesis()
        self._run_id = folder.read_run_id()
        invite = folder.read_invite()
        assert invite is not None
        self._keys = [Identity(blake3(b"worker %d" % number).digest()) for number in range(NUM_WORKERS)]
        self._proofs = [sign_proof(self._run_id, key.id, invite.private_key) for key in self._keys]

    def make_update(self, position: int, delta: bytes) -> Update:
        num_earlier, number = divmod(position, NUM_WORKERS)
        return Update(
            run_id=self._run_id,
            signer=self._keys[number].id,
            proof=self._proofs[number],
            weight=20,
            delta_hash=blake3(delta).digest(),
            delta_bytes=len(delta),
            seq=num_earlier + 1,
            round=num_earlier + 1,
            clock=position + 1,
            num_tokens=8192,
            time_s=int(time.time()),
            name=f"volunteer {number}",
            loss_change=-0.001,
        )

    def make_record(self, position: int) -> tuple[Record, bytes]:
        """Return a valid record and its delta."""
        delta = make_delta(self._genesis, position)
        key = self._keys[position % NUM_WORKERS]
        return sign_record(self.make_update(position, delta), key.private_key), delta


def make_delta(genesis: Genesis, seed: int) -> bytes:
    """Return a delta that changes a random quarter of the parameters, as `tiny` does."""
    rng = np.random.default_rng(seed)
    size = genesis.num_coordinates
    indices = np.sort(rng.choice(size, size // 4, replace=False))
    values = rng.normal(0, 0.01, len(indices)).astype(np.float32)
    return encode_delta(QuantizedDelta.from_values(values, indices, size, TOP_K, genesis.fixed_point_exponent))


# --- Preparing the run


def write_history(folder: RunFolder, num_updates: int) -> None:
    """Give a new run's founder a sealed history of `num_updates`."""
    genesis = folder.read_genesis()
    founder = Identity.load_or_create(folder.path)
    for number in range(256):
        (folder.path / "blobs" / f"{number:02x}").mkdir(exist_ok=True)
    with Store.open(folder.path) as store:
        ledger = Ledger(store, genesis, folder.read_run_id(), np.zeros(genesis.num_coordinates, np.float32))
        deltas = (read_delta(make_delta(genesis, seed), num_coordinates=genesis.num_coordinates) for seed in range(64))
        total = ledger.replica.accumulator.accumulate((delta, WEIGHT_ONE) for delta in deltas)
        body = replace(
            ledger.manifest.body,
            signer=founder.id,
            num_updates=num_updates,
            pages=tuple(_write_pages(folder, num_updates)),
            chunks=ledger.sums.store_chunks(total),
        )
        signed = sign_manifest(body, genesis, founder.private_key)
        ledger.adopt(Manifest(signed, ledger.index.open_history(body)))


def _write_pages(folder: RunFolder, num_updates: int) -> Iterator[BlobRef]:
    workers = Workers(folder)
    delta_bytes = len(make_delta(folder.read_genesis(), 0))
    filler = os.urandom(delta_bytes - 8)
    first_archived = num_updates - BUDGET_BYTES // delta_bytes
    for start in range(0, num_updates, PAGE_RECORDS):
        records = []
        for position in range(start, min(start + PAGE_RECORDS, num_updates)):
            delta = position.to_bytes(8, "little") + filler
            if position >= first_archived:
                _write_blob(folder, delta)
            update = workers.make_update(position, delta)
            records.append(Record(b"", update, bytes(SIGNATURE_BYTES) + encode(update)))
        yield _write_blob(folder, pack_records(records))


def _write_blob(folder: RunFolder, data: bytes) -> BlobRef:
    """Bypass the store, which would sync each of a million files."""
    ref = BlobRef.describe(data)
    get_blob_path(folder.path / "blobs", ref.hash).write_bytes(data)
    return ref


# --- Measuring


class MeteredNode(NodeProcess):
    """A node's process, with its peak private memory and the durations that it has logged."""

    def __init__(self, folder: Path, *, is_publishing: bool) -> None:
        program = [sys.executable, "-m", __name__, str(folder.with_suffix(".times")), str(int(is_publishing))]
        super().__init__(RunFolder(folder), OPTIONS, program)
        self.peak_bytes = 0

    def wait_until(self, condition: Callable[[], bool]) -> float:
        """Sample the memory until `condition` holds, and return the elapsed seconds."""
        start_s = time.perf_counter()
        while not condition():
            self.check()
            self.peak_bytes = max(self.peak_bytes, read_private_bytes(self.pid))
            if time.perf_counter() - start_s > HANG_S:
                raise TimeoutError(f"{self.name} has stopped making progress; see {self.log_path}")
            time.sleep(POLL_S)
        return time.perf_counter() - start_s

    def count_sealed(self) -> int:
        status = self.statistics()
        return 0 if status is None else status.num_sealed

    def read_durations(self, name: str) -> list[float]:
        path = self.folder.path.with_suffix(".times")
        lines = path.read_text().splitlines() if path.exists() else []
        return [duration_s for logged, duration_s in map(json.loads, lines) if logged == name]


def measure_long_run(report: Report, root: Path, num_updates: int) -> None:
    sealer = MeteredNode(root / "sealer", is_publishing=True)
    newcomer = MeteredNode(root / "newcomer", is_publishing=False)
    report.begin("the preparation of the history")
    create_run(sealer.folder.path, "tiny", {})
    write_history(sealer.folder, num_updates)
    os.sync()
    report.record("updates", num_updates, "updates", note=f"of `tiny`, by {NUM_WORKERS} workers, with a full archive")
    with LocalSwarm([sealer, newcomer]):
        sealer.start(str(sealer.folder.path))
        start_s = sealer.wait_until(lambda: sealer.count_sealed() >= num_updates)
        report.at_most("start", start_s, "s", target=5, note="from launching `join --no-train` to its first status")
        sealer.wait_until(lambda: len(sealer.read_durations("seal")) >= NUM_SEALS)
        sealer.wait_until(lambda: bool(sealer.read_durations("check")))
        _report_sealer(report, sealer)

        newcomer.start(sealer.wait_for_ticket())
        join_s = newcomer.wait_until(lambda: newcomer.count_sealed() >= num_updates)
        report.record("newcomer.join", join_s, "s", note="to download and index the history, over loopback")
        newcomer.wait_until(lambda: len(newcomer.read_durations("adopt")) >= 4)
        follow_s = statistics.median(newcomer.read_durations("adopt")[1:])
        report.at_most("newcomer.adopt", follow_s, "s", target=0.5, note="to adopt a later manifest, median")
        report.at_most("newcomer.memory", newcomer.peak_bytes / 1e6, "MB", target=300, note="peak private memory")


def _report_sealer(report: Report, sealer: MeteredNode) -> None:
    seals_s = sealer.read_durations("seal")
    note = f"to sum, sign, store and adopt about 200 updates; median of {len(seals_s)}"
    report.at_most("seal", statistics.median(seals_s), "s", target=0.5, note=note)
    report.record("seal.slowest", max(seals_s), "s", note="including those during the daily check of the store")
    note = "the node's share of a round: to count the active workers and store an update; median"
    report.record("round", statistics.median(sealer.read_durations("round")), "s", note=note)
    report.record("check", sealer.read_durations("check")[0], "s", note="the daily check, in the background")
    note = "peak private memory of the sealer, including that check"
    report.at_most("memory", sealer.peak_bytes / 1e6, "MB", target=300, note=note)


# --- The node's process


def _run_node(log_path: Path, *, is_publishing: bool) -> None:
    from spikemesh.ui.cli import main

    def log(name: str, start_s: float) -> None:
        with log_path.open("a") as file:
            file.write(json.dumps([name, time.perf_counter() - start_s]) + "\n")

    def time_calls(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def timed(*arguments: Any) -> Any:
            start_s = time.perf_counter()
            result = function(*arguments)
            log(name, start_s)
            return result

        return timed

    check = Repair.check
    run = Node.run

    async def time_check(repair: Repair) -> None:
        start_s = time.perf_counter()
        await check(repair)
        log("check", start_s)

    async def publish_forever(node: Node) -> None:
        assert node.ledger.store.folder is not None and "torch" not in sys.modules
        workers = Workers(RunFolder(node.ledger.store.folder))
        for position in count(len(node.ledger.records)):
            await asyncio.sleep(1 / UPDATES_PER_S)
            record, delta = workers.make_record(position)
            start_s = time.perf_counter()
            count_activity(node.ledger.records)
            await node.publish(record, delta)
            log("round", start_s)

    async def run_and_publish(node: Node) -> None:
        await asyncio.gather(run(node), publish_forever(node))

    Sealer._seal = time_calls("seal", Sealer._seal)
    Ledger.adopt = time_calls("adopt", Ledger.adopt)
    Repair.check = time_check
    if is_publishing:
        Node.run = run_and_publish
    main()


if __name__ == "__main__":
    _run_node(Path(sys.argv.pop(1)), is_publishing=sys.argv.pop(1) == "1")

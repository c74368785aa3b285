"""The `volunteer` and `swarm` parts of the `billion` benchmark, which run the command line in real processes."""

from __future__ import annotations

import contextlib
import math
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import numpy as np

import spikemesh
from benchmarks.common.report import Report, Spread
from benchmarks.model.support.training import DATASETS
from spikemesh.coordinates import compute_chunk_sizes
from spikemesh.demo.processes import LocalSwarm, VolunteerProcess, have_converged
from spikemesh.run.config.presets import load_preset
from spikemesh.run.folder import RunFolder
from spikemesh.run.size import estimate_size
from spikemesh.train import Corpus, bigram_loss
from spikemesh.train.data.corpus import Document
from spikemesh.units import nats_to_bits

COMMAND = sys.executable, "-m", "spikemesh"
LOCAL = "--bind", "127.0.0.1:0", "--threads", "1", "--device", "cpu", "--nice", "0"
FILE_TARGETS = {"float": 350e6, "int8": 100e6, "int4": 55e6}
POLL_S, HANG_S = 0.25, 3600.0

SWARM_TRAIN = {"train.batch_size": 2, "train.inner_steps": 30}
"""Small batches, because one CPU core reads less than 1 MB in 45 minutes."""
HELD_OUT_BYTES = 16_000
KILL_AT, LATE_JOIN_AT = 0.4, 0.7
"""When one volunteer is killed, and when the late peer joins, as fractions of the rounds."""

PEAK_OF_COMMAND = """
import os, subprocess, sys
print(os.wait4(subprocess.Popen(sys.argv[1:], stdout=subprocess.DEVNULL).pid, 0)[2].ru_maxrss * 1024)
"""
"""Prints a command's peak memory. A child inherits its parent's peak, so the parent must be a small process."""


def run_command(*arguments: object) -> float:
    """Run a subcommand, and return its wall time in seconds."""
    start_s = time.perf_counter()
    subprocess.run([*COMMAND, *map(str, arguments)], check=True, stdout=subprocess.DEVNULL)
    return time.perf_counter() - start_s


def create_run(folder: Path, preset: str, overrides: Mapping[str, object], *options: object) -> float:
    assignments = [item for key, value in overrides.items() for item in ("--set", f"{key}={value}")]
    return run_command("init", folder, "--preset", preset, *assignments, *options)


def export_all(run: Path) -> dict[str, Path]:
    """Export a run's model in every weight format."""
    paths = {kind: run.with_name(f"{kind}.safetensors") for kind in FILE_TARGETS}
    for kind, path in paths.items():
        run_command("export", run, "-o", path, "--quantize", "none" if kind == "float" else kind)
    return paths


class Monitor:
    """Watches volunteers, and records the peak memory and the peak folder size of any of them."""

    def __init__(self, volunteers: Sequence[VolunteerProcess]) -> None:
        self.volunteers, self.peak_memory, self.peak_disk = volunteers, 0, 0

    def wait_until(self, condition: Callable[[], bool]) -> None:
        deadline_s = time.monotonic() + HANG_S
        while not condition():
            if time.monotonic() > deadline_s:
                raise TimeoutError("the volunteers have stopped making progress")
            for volunteer in self.volunteers:
                volunteer.check()
                if (statistics := volunteer.statistics()) is not None:
                    self.peak_memory = max(self.peak_memory, statistics.peak_rss_bytes)
                    self.peak_disk = max(self.peak_disk, count_bytes_without_deltas(volunteer.folder))
            time.sleep(POLL_S)


def count_bytes_without_deltas(folder: RunFolder) -> int:
    """Return the size of the folder. Of its blobs, only the initial weights and the sealed accumulator count."""
    genesis, total = folder.read_genesis(), 0
    sizes = {genesis.init_bytes, *(np.dtype(np.int64).itemsize * compute_chunk_sizes(genesis.num_coordinates)).tolist()}
    for path in folder.path.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            size = path.stat().st_size if path.is_file() else 0
            total += size if size in sizes or "blobs" not in path.relative_to(folder.path).parts else 0
    return total


def count_rounds(volunteer: VolunteerProcess) -> int:
    statistics = volunteer.statistics()
    return statistics.volunteer.round if statistics and statistics.volunteer else 0


def report_measured(
    report: Report, name: str, measured: float, estimate: float, target: float | None, note: str
) -> None:
    report.at_most(name, measured, "bytes", target=target, note=note)
    note = f"`inspect --preset` estimates {estimate:,.0f} bytes"
    report.at_most(f"{name}.estimate_error", abs(estimate / measured - 1), "of measured", target=0.25, note=note)


def measure_volunteer(report: Report, root: Path, preset: str) -> None:
    """Train four short rounds at micro-batch 1 x 256, with a manifest and a restart halfway. Then use the model."""
    folder, overrides = root / "volunteer", {"train.batch_size": 2, "train.inner_steps": 2, "train.num_rounds": 4}
    size = estimate_size(*load_preset(preset))
    report.record("weights", size.num_weights, "weights", note="dense count, tables included")
    report.record("parameters", size.num_parameters, "trainable parameters", note="all others are zero")
    report.record("init", create_run(folder, preset, overrides), "s", note="`spikemesh init` on all cores")
    volunteer = VolunteerProcess(RunFolder(folder), [*LOCAL, "--micro-batch", "1"])
    monitor = Monitor([volunteer])
    with LocalSwarm([volunteer]):
        volunteer.start(str(folder))
        monitor.wait_until(lambda: count_rounds(volunteer) >= 2)
        volunteer.kill()
        run_command("sync", folder)  # Four rounds are too few for the node to seal them by itself.
        volunteer.start(str(folder))
        monitor.wait_until(lambda: have_converged([volunteer.statistics()]))
    note = "micro-batch 1 x 256, including a restart"
    report_measured(report, "memory", monitor.peak_memory, size.train_bytes, 6e9, note)
    report_measured(report, "folder", monitor.peak_disk, size.folder_bytes, 6e9, "peak, without deltas")

    for kind, path in export_all(folder).items():
        report_measured(
            report, f"file.{kind}", path.stat().st_size, size.file_bytes[kind], FILE_TARGETS[kind], "on disk"
        )
        command = [sys.executable, "-c", PEAK_OF_COMMAND, *COMMAND, "generate", str(path), "--length", "500"]
        peak_bytes, target = int(subprocess.check_output(command)), 400e6 if kind == "int8" else None
        note = "`spikemesh generate`, including the mapped file"
        report_measured(report, f"generate.{kind}.memory", peak_bytes, size.inference_bytes[kind], target, note)
        seconds = Spread.from_values([run_command("generate", path, "--length", "1") for _ in range(5)])
        note = "a whole process that generates one byte; the file is in the page cache"
        report.at_most(f"generate.{kind}.startup", seconds.median, "s", target=2 if kind == "int8" else None, note=note)


def estimate_rounds(root: Path, preset: str, duration_s: float) -> int:
    """Return how many rounds fit in `duration_s`, from timing the second round of a throwaway run of two volunteers."""
    volunteers = start_volunteers(root / "trial", preset, 1000)
    with LocalSwarm(volunteers):
        monitor, times = Monitor(volunteers), []
        for number in (1, 2):
            monitor.wait_until(lambda number=number: count_rounds(volunteers[0]) >= number)
            times.append(time.monotonic())
        for volunteer in volunteers:
            volunteer.kill()
    shutil.rmtree(root / "trial")
    return max(5, math.floor(duration_s / (times[1] - times[0])) - 1)  # The restart takes about one round.


def start_volunteers(root: Path, preset: str, num_rounds: int) -> list[VolunteerProcess]:
    data = str(DATASETS["prose"])
    create_run(root / "first", preset, SWARM_TRAIN | {"train.num_rounds": num_rounds}, "--data", data)
    first, second = (
        VolunteerProcess(
            RunFolder(root / name),
            [*LOCAL, "--micro-batch", "2", "--data", data, "--data-shard", f"{shard}/2", "--seed", str(shard)],
        )
        for shard, name in enumerate(("first", "second"))
    )
    first.start(str(first.folder.path))
    second.start(first.wait_for_ticket())
    return [first, second]


def measure_swarm(report: Report, root: Path, preset: str, duration_s: float) -> None:
    num_rounds = estimate_rounds(root, preset, duration_s)
    first, second = start_volunteers(root, preset, num_rounds)
    late, start_s = VolunteerProcess(RunFolder(root / "late"), [*LOCAL, "--no-train"]), time.monotonic()
    monitor = Monitor(nodes := [first, second, late])
    with LocalSwarm(nodes):
        monitor.wait_until(lambda: count_rounds(second) >= KILL_AT * num_rounds)
        second.kill()
        second.start(str(second.folder.path))
        monitor.wait_until(lambda: count_rounds(first) >= LATE_JOIN_AT * num_rounds)
        late.start(first.wait_for_ticket())
        monitor.wait_until(lambda: have_converged([first.statistics(), second.statistics()]))
        report.record("minutes", (time.monotonic() - start_s) / 60, "minutes", note=f"{num_rounds} rounds")
        monitor.wait_until(lambda: len({s and s.set_digest for s in map(VolunteerProcess.statistics, nodes)}) == 1)
        statistics = [node.statistics() for node in nodes]
    report.at_most("digests", len({s.digest for s in statistics}), "distinct", target=1, note="among three nodes")
    report.record("memory", monitor.peak_memory, "bytes", note="peak of any node")
    report.record("folder", monitor.peak_disk, "bytes", note="peak of any node, without deltas")
    train_config = load_preset(preset, SWARM_TRAIN).train
    num_bytes = (
        statistics[0].num_contributions * train_config.inner_steps * train_config.batch_size * train_config.seq_len
    )
    report.record("trained", num_bytes, "bytes of text", note=f"{statistics[0].num_contributions} updates")
    report_losses(report, late.folder.path, num_bytes)


def report_losses(report: Report, run: Path, num_bytes: int) -> None:
    """Score the run's model, a bigram model and `nano` on the same held-out text."""
    corpus, path = Corpus.load(DATASETS["prose"]), run.with_name("held_out.txt")
    text = bytes(np.asarray(corpus.held_out_text[:HELD_OUT_BYTES])).decode(errors="ignore").encode()
    path.write_bytes(text)
    bigram = nats_to_bits(bigram_loss(Corpus(train=corpus.train, held_out=(Document("held_out", text),))))
    report.record("loss.bigram", bigram, "bits per byte", note="fitted on the whole training split")
    for kind, model in export_all(run).items():
        loss = spikemesh.evaluate(model, path).bits_per_byte
        report.at_most(f"loss.{kind}", loss, "bits per byte", target=bigram, note=f"{len(text):,} held-out bytes")
    create_run(
        nano := run.with_name("nano"),
        "nano",
        {"train.num_rounds": count_nano_rounds(num_bytes)},
        "--data",
        DATASETS["prose"],
    )
    volunteer = VolunteerProcess(RunFolder(nano), [*LOCAL, "--data", str(DATASETS["prose"])])
    with LocalSwarm([volunteer]):
        volunteer.start(str(nano))
        Monitor([volunteer]).wait_until(lambda: have_converged([volunteer.statistics()]))
    note = "one volunteer that trained on as many bytes as the whole swarm"
    report.record("loss.nano", spikemesh.evaluate(nano, path).bits_per_byte, "bits per byte", note=note)


def count_nano_rounds(num_bytes: int) -> int:
    config = load_preset("nano").train
    return max(1, round(num_bytes / (config.inner_steps * config.batch_size * config.seq_len)))

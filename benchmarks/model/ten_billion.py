"""Create, train and run the `10b` preset on a CPU, and compare memory and disk with the planner's estimates.

The benchmark has six parts, and saves each as its own result file:

    device      GPU memory for 512 tokens, from counting live tensors on the `meta` device.
    1b          `init`, `run` and all model files with the preset `1b`.
    init        The time and the memory of `spikemesh init`.
    run         A volunteer trains three rounds and is killed once. A second node follows it without training.
    model       The follower's model in 4 bits: its held-out loss, and `generate` on one core.
    planner     The planner's estimates against the committed results of `1b`, `run` and `model`.

`init`, `run` and `model` build on each other, in a temporary folder. To run them one at a time, pass the same
`--folder` to each, and delete it afterward. The benchmark needs Linux, 16 GB of memory, the Debian package `anarchism`,
and 45 GB of disk. With less disk, it halves the layers. With `--preset`, a smaller model can check that it works.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks import ROOT
from benchmarks.common.datasets import PROSE
from benchmarks.common.report import Report, Spread
from benchmarks.model.support.device_memory import report_device_memory
from benchmarks.model.support.processes import (
    COMMAND,
    LOCAL,
    Monitor,
    count_rounds,
    create_run,
    export,
    report_estimate,
    run_command,
    run_on_one_core,
    wait_until,
    write_held_out_text,
)
from spikemesh.lm.data import Corpus
from spikemesh.lm.plan.planner import RunPlan, Scenario, plan_run
from spikemesh.lm.presets import Preset, load_preset, read_preset
from spikemesh.models.spiking.size import estimate_spiking_size
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_records
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess
from spikemesh.utils.files.capacity import check_space

PARTS = "device", "1b", "init", "run", "model", "planner"
NUM_ROUNDS = 3
INNER_STEPS = 4
TRAIN = {
    "train.batch_size": 1,
    "train.seq_len": 256,
    "train.inner_steps": INNER_STEPS,
    "train.budget_tokens": NUM_ROUNDS * INNER_STEPS * 256,
    "train.warmup_steps": 1,
}
HELD_OUT_BYTES = 4000
GENERATED_BYTES = 2000
MIN_GAIN_BPB = 0.01
"""A smaller fall in the loss could be noise."""
DISK_BYTES = 45e9

TARGETS_10B = {
    "init.seconds": 1800,
    "init.memory": 4e9,
    "memory": 12e9,
    "follower.memory": 1e9,
    "folders": DISK_BYTES,
    "generate.int4.memory": 1e9,
}
TARGETS_1B = {
    "memory": 3e9,
    "folder": 3.5e9,
    "follower.memory": 1e9,
    "file.float": 350e6,
    "file.int8": 100e6,
    "file.int4": 55e6,
    "generate.int8.memory": 400e6,
    "generate.int8.startup": 2,
}


@dataclass
class Experiment:
    """The measurements of one model, whose folders `initial`, `volunteer` and `follower` are in `root`."""

    report: Report
    root: Path
    targets: Mapping[str, float]
    _lap_s: float = field(default=0.0, init=False)

    def measure_init(self, preset: str, overrides: Mapping[str, object] = {}) -> None:
        configs = load_preset(preset, TRAIN | dict(overrides))
        plan = _plan(configs)
        shutil.rmtree(self.root / "initial", ignore_errors=True)
        check_space(self.root, plan.disk_bytes + plan.follower_disk_bytes)
        note = f"{preset}, with {configs.model.num_layers} layers" + " because the disk is small" * bool(overrides)
        self.report.record("weights", plan.size.num_weights, "weights", note=note)
        self.report.record("parameters", plan.size.num_parameters, "trainable parameters", note="all others are zero")
        seconds, peak_bytes = create_run(self.root / "initial", preset, {**TRAIN, **overrides}, "--data", PROSE)
        self._check("init.seconds", seconds, "s", "`spikemesh init` on all cores")
        self._check("init.memory", peak_bytes, "bytes", "peak private memory")

    def measure_run(self) -> None:
        plan = self._read_plan()
        for name in ("volunteer", "follower"):
            shutil.rmtree(self.root / name, ignore_errors=True)
        check_space(self.root, plan.disk_bytes + plan.follower_disk_bytes)
        shutil.copytree(self.root / "initial", self.root / "volunteer", copy_function=_link_or_copy)
        volunteer = NodeProcess(RunFolder(self.root / "volunteer"), [*LOCAL, "--micro-batch", "1"])
        follower = NodeProcess(RunFolder(self.root / "follower"), [*LOCAL, "--no-train"])
        nodes = [volunteer, follower]
        with LocalSwarm(nodes), Monitor(nodes) as monitor:
            self._train(volunteer, follower)
            digests = {node.statistics().digest for node in nodes}
        self.report.at_most("digests", len(digests), "distinct", target=1, note="of the volunteer and the follower")
        sizes = [record.body.delta_bytes for record in read_records(follower.folder.path).iter_visible()]
        self.report.at_least("updates", len(sizes), "updates", target=NUM_ROUNDS, note="that the follower has merged")
        self._check("update", max(sizes, default=1), "bytes", "the largest")

        note = "peak private memory; micro-batch 1 x 256, with a restart and two manifests"
        self._check("memory", monitor.peak_memory["volunteer"], "bytes", note)
        self._check("follower.memory", monitor.peak_memory["follower"], "bytes", "peak private memory")
        note = "peak, including unlinked scratch files and the three deltas"
        self._check("folder", monitor.peak_disk["volunteer"], "bytes", note)
        self._check("follower.folder", monitor.peak_disk["follower"], "bytes", note)
        self._check("folders", monitor.peak_total_disk, "bytes", "peak of both together")

    def _train(self, volunteer: NodeProcess, follower: NodeProcess) -> None:
        """Train one round, seal it, kill the volunteer, train the other rounds, and seal again."""
        nodes = [volunteer, follower]
        path = volunteer.folder.path

        def wait(phase: str, note: str, condition: Callable[[], bool]) -> None:
            wait_until(nodes, condition)
            self._record_phase(phase, note)

        def count_steps(num_starts: int) -> int:
            status = volunteer.statistics()
            return status.worker.step if status and status.worker and status.num_starts == num_starts else 0

        def has_followed(num_sealed: int) -> bool:
            ours, theirs = (node.statistics() for node in nodes)
            return theirs is not None and theirs.num_sealed >= num_sealed and theirs.set_digest == ours.set_digest

        self._lap_s = time.monotonic()
        volunteer.start(str(path))
        follower.start(volunteer.wait_for_ticket())
        wait("start", "start-up, an evaluation and the first step", lambda: count_steps(1) >= 1)
        wait("steps", f"{INNER_STEPS - 1} steps on one core", lambda: count_steps(1) >= INNER_STEPS)
        wait("publish", "computing, checking, saving and merging an update", lambda: count_rounds(volunteer) >= 1)
        run_command("admin", "sync", path)
        self._record_phase("seal", "`spikemesh admin sync` while the volunteer trains")
        wait("join", "what remains of the follower's start-up", lambda: follower.statistics() is not None)
        volunteer.kill()
        volunteer.start(str(path))
        wait("restart", "until the next step", lambda: count_steps(2) >= 1 or count_rounds(volunteer) >= NUM_ROUNDS)
        wait("rounds", "the rest of the training", lambda: count_rounds(volunteer) >= NUM_ROUNDS)
        run_command("admin", "sync", path)
        self._record_phase("second_seal", "`spikemesh admin sync`")
        num_sealed = read_records(path).manifest.body.num_updates
        wait("follow", "until the follower has adopted the last manifest", lambda: has_followed(num_sealed))

    def measure_file(self, weight_format: str) -> Path:
        """Export the follower's model, and measure `generate` with that file."""
        name = f"generate.{weight_format}"
        self._lap_s = time.monotonic()
        path = export(self.root / "follower", weight_format)
        self._record_phase(f"export.{weight_format}", "`spikemesh export`")
        self._check(f"file.{weight_format}", path.stat().st_size, "bytes", "on disk")
        _, peak_bytes = run_on_one_core("generate", path, "--length", GENERATED_BYTES)
        self._check(f"{name}.memory", peak_bytes, "bytes", "including the mapped file")
        startup_s = Spread.from_values([run_on_one_core("generate", path, "--length", 1)[0] for _ in range(3)]).median
        self._check(
            f"{name}.startup", startup_s, "s", "a process that generates one byte; the file is in the page cache"
        )
        # The model may end its text early, so only the command knows how much it has generated.
        command = [*COMMAND, "generate", path, "--length", str(GENERATED_BYTES), "--json"]
        result = json.loads(subprocess.check_output(command))
        note = f"on one core; {result['tokens_per_second']:.1f} tokens/s"
        self.report.record(f"{name}.speed", result["bytes_per_second"], "bytes/s", note=note)
        return path

    def measure_loss(self, trained: Path) -> None:
        """Score the initial weights and the 4-bit file `trained` on held-out text, at the same time."""
        path = self.root / "held_out.txt"
        text = write_held_out_text(path, Corpus.load(PROSE), HELD_OUT_BYTES)
        self._lap_s = time.monotonic()
        with ThreadPoolExecutor(2) as threads:
            before, after = threads.map(lambda model: score(model, path), (self.root / "initial", trained))
        self._record_phase("eval", "`spikemesh eval` of both models")
        note = f"{len(text):,} held-out bytes, in 4 bits"
        self.report.record("loss.before", before, "bits per byte", note=note)
        self.report.at_most("loss.after", after, "bits per byte", target=round(before - MIN_GAIN_BPB, 3), note=note)

    def _read_plan(self) -> RunPlan:
        genesis = RunFolder.open_existing(self.root / "initial").read_genesis()
        return _plan(read_preset(genesis))

    def _check(self, name: str, value: float, unit: str, note: str) -> None:
        self.report.at_most(name, value, unit, target=self.targets.get(name), note=note)

    def _record_phase(self, name: str, note: str) -> None:
        start_s = self._lap_s
        self._lap_s = time.monotonic()
        self.report.record(f"seconds.{name}", self._lap_s - start_s, "s", note=note)


def _plan(preset: Preset) -> RunPlan:
    return plan_run(preset, Scenario(num_workers=1, mbit=50, keep_gb=NodeConfig().keep_gb))


def _link_or_copy(source: str, target: str) -> None:
    """Link blobs, which never change, so that the initial weights take no extra space."""
    (os.link if "blobs" in Path(source).parts[-3:] else shutil.copy2)(source, target)


def score(model: Path, text: Path) -> float:
    output = subprocess.check_output([*COMMAND, "eval", model, "--data", text, "--quantize", "int4", "--json"])
    return float(json.loads(output)["bits_per_byte"])


def compare_with_planner(report: Report, preset: str, parts: Sequence[str]) -> None:
    configs = load_preset(preset, TRAIN)
    plan = _plan(configs)
    spiking = estimate_spiking_size(configs.model)
    estimates = {
        "update": plan.size.update_bytes,
        "memory": plan.size.train_bytes,
        "follower.memory": plan.size.follower_bytes,
        "folder": plan.disk_bytes,
        "follower.folder": plan.follower_disk_bytes,
        **{f"file.{kind}": num_bytes for kind, num_bytes in spiking.file_bytes.items()},
        **{f"generate.{kind}.memory": num_bytes for kind, num_bytes in spiking.inference_bytes.items()},
    }
    for part in parts:
        for line in json.loads((ROOT / f"benchmarks/results/ten_billion.{part}.json").read_text())["results"]:
            if line["name"] in estimates:
                report_estimate(report, f"{preset}.{line['name']}", line["value"], estimates[line["name"]])


def run_part(report: Report, part: str, root: Path) -> None:
    preset = report.arguments.preset or "10b"
    experiment = Experiment(report, root, TARGETS_10B)
    if part == "device":
        report_device_memory(report, preset, micro_batch=1, target_bytes=13e9)
    elif part == "1b":
        with tempfile.TemporaryDirectory(dir=root) as folder:
            experiment = Experiment(report, Path(folder), TARGETS_1B)
            experiment.measure_init(report.arguments.preset or "1b")
            experiment.measure_run()
            for weight_format in ("float", "int8", "int4"):
                experiment.measure_file(weight_format)
    elif part == "init":
        is_short = preset == "10b" and shutil.disk_usage(root).free < DISK_BYTES
        num_layers = load_preset(preset).model.num_layers
        experiment.measure_init(preset, {"model.num_layers": num_layers // 2} if is_short else {})
    elif part == "run":
        experiment.measure_run()
    elif part == "model":
        experiment.measure_loss(experiment.measure_file("int4"))
    else:
        compare_with_planner(report, "1b", ["1b"])
        compare_with_planner(report, "10b", ["run", "model"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--part", choices=PARTS, nargs="+", default=PARTS, help="run only these parts")
    parser.add_argument("--preset", help="a preset to use instead of both 1b and 10b")
    parser.add_argument("--folder", type=Path, help="work in this folder, and keep it")
    arguments = parser.parse_known_args()[0]
    code = 0
    with contextlib.nullcontext(arguments.folder) if arguments.folder else tempfile.TemporaryDirectory() as folder:
        (root := Path(folder).absolute()).mkdir(parents=True, exist_ok=True)
        os.environ["SPIKEMESH_ADMIN_KEYS"] = str(root / "keys")  # A later `run` needs the key from `init`.
        for part in arguments.part:
            report = Report(__file__, parser=argparse.ArgumentParser(parents=[parser], add_help=False))
            run_part(report, part, root)
            code |= report.finish(part)
    return code

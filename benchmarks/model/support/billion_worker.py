"""The parts `1b` and `10b` of the benchmark `billion`: the memory, the folder and the files of one volunteer."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import spikemesh
from benchmarks.common.datasets import PROSE
from benchmarks.common.report import Report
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
from spikemesh.lm.plan.planner import Scenario, plan_run
from spikemesh.lm.presets import load_preset
from spikemesh.models.spiking.size import estimate_spiking_size
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_records
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess
from spikemesh.utils.files.capacity import check_space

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


class Experiment:
    """The measurements of one model, whose folders `initial`, `volunteer` and `follower` are in `root`."""

    def __init__(self, report: Report, root: Path, preset: str) -> None:
        self.report = report
        self.root = root
        self.preset = preset
        configs = load_preset(preset, TRAIN)
        self.plan = plan_run(configs, Scenario(num_workers=1, mbit=50, keep_gb=NodeConfig().keep_gb))
        self.spiking_size = estimate_spiking_size(configs.model)

    def measure_init(self) -> None:
        plan = self.plan
        check_space(self.root, plan.disk_bytes + plan.follower_disk_bytes)
        self.report.record("weights", plan.size.num_weights, "weights", note=self.preset)
        self.report.record("parameters", plan.size.num_parameters, "trainable parameters", note="all others are zero")
        seconds, peak_bytes = create_run(self.root / "initial", self.preset, TRAIN, "--data", PROSE)
        self.report.record("init.seconds", seconds, "s", note="`spikemesh init` on all cores")
        self.report.record("init.memory", peak_bytes, "bytes", note="peak private memory")

    def measure_run(self) -> None:
        plan = self.plan
        shutil.copytree(self.root / "initial", self.root / "volunteer", copy_function=_link_or_copy)
        volunteer = NodeProcess(RunFolder(self.root / "volunteer"), [*LOCAL, "--set=micro-batch=1"])
        follower = NodeProcess(RunFolder(self.root / "follower"), [*LOCAL, "--no-train"])
        nodes = [volunteer, follower]
        with LocalSwarm(nodes), Monitor(nodes) as monitor:
            self._train(volunteer, follower)
            digests = {node.statistics().digest for node in nodes}
        self.report.at_most("digests", len(digests), "distinct", target=1, note="of the volunteer and the follower")
        sizes = [record.body.delta_bytes for record in read_records(follower.folder.path).iter_visible()]
        self.report.at_least("updates", len(sizes), "updates", target=NUM_ROUNDS, note="that the follower has merged")
        self._record_bytes("update", max(sizes, default=1), plan.size.update_bytes, "the largest")

        note = "peak private memory; micro-batch 1 x 256, with a restart and two manifests"
        self._record_bytes("memory", monitor.peak_memory["volunteer"], plan.size.train_bytes, note)
        self._record_bytes(
            "follower.memory", monitor.peak_memory["follower"], plan.size.follower_bytes, "peak private memory"
        )
        note = "peak, including unlinked scratch files and the three deltas"
        self._record_bytes("folder", monitor.peak_disk["volunteer"], plan.disk_bytes, note)
        self._record_bytes("follower.folder", monitor.peak_disk["follower"], plan.follower_disk_bytes, note)
        self.report.record("folders", monitor.peak_total_disk, "bytes", note="peak of both together")

    def _train(self, volunteer: NodeProcess, follower: NodeProcess) -> None:
        """Train one round, seal it, kill the volunteer, train the other rounds, and seal again."""
        nodes = [volunteer, follower]
        path = volunteer.folder.path

        def has_followed(num_sealed: int) -> bool:
            ours, theirs = (node.statistics() for node in nodes)
            return theirs is not None and theirs.num_sealed >= num_sealed and theirs.set_digest == ours.set_digest

        volunteer.start(str(path))
        follower.start(volunteer.wait_for_ticket())
        wait_until(nodes, lambda: count_rounds(volunteer) >= 1)
        run_command("admin", "sync", path)
        wait_until(nodes, lambda: follower.statistics() is not None)
        volunteer.kill()
        volunteer.start(str(path))
        wait_until(nodes, lambda: count_rounds(volunteer) >= NUM_ROUNDS)
        run_command("admin", "sync", path)
        num_sealed = read_records(path).manifest.body.num_updates
        wait_until(nodes, lambda: has_followed(num_sealed))

    def measure_file(self, weight_format: str) -> Path:
        """Export the follower's model, and measure `generate` with that file."""
        name = f"generate.{weight_format}"
        path = export(self.root / "follower", weight_format)
        self._record_bytes(
            f"file.{weight_format}", path.stat().st_size, self.spiking_size.file_bytes[weight_format], "on disk"
        )
        _, peak_bytes = run_on_one_core("generate", path, "--length", GENERATED_BYTES)
        self._record_bytes(
            f"{name}.memory", peak_bytes, self.spiking_size.inference_bytes[weight_format], "including the mapped file"
        )
        # The model may end its text early, so only the command knows how much it has generated.
        command = [*COMMAND, "generate", path, "--length", str(GENERATED_BYTES), "--json"]
        result = json.loads(subprocess.check_output(command))
        note = f"on one core; {result['tokens_per_second']:.1f} tokens/s"
        self.report.record(f"{name}.speed", result["bytes_per_second"], "bytes/s", note=note)
        return path

    def measure_loss(self, trained: Path) -> None:
        """Score the initial weights and the 4-bit file `trained` on held-out text."""
        path = self.root / "held_out.txt"
        text = write_held_out_text(path, Corpus.load(PROSE), HELD_OUT_BYTES)
        before = spikemesh.evaluate(export(self.root / "initial", "int4"), path).bits_per_byte
        after = spikemesh.evaluate(trained, path).bits_per_byte
        note = f"{len(text):,} held-out bytes, in 4 bits"
        self.report.record("loss.before", before, "bits per byte", note=note)
        self.report.record("loss.after", after, "bits per byte", note=note)

    def _record_bytes(self, name: str, measured: float, estimate: float, note: str) -> None:
        self.report.record(name, measured, "bytes", note=note)
        report_estimate(self.report, name, measured, estimate)


def _link_or_copy(source: str, target: str) -> None:
    """Link blobs, which never change, so that the initial weights take no extra space."""
    (os.link if "blobs" in Path(source).parts[-3:] else shutil.copy2)(source, target)

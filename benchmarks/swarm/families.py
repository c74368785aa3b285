"""Train other models than the built-in one in a public run, with real processes.

    pretrained   Two guests continue a model of Hugging Face. A process with only transformers then scores the export.
    own_module   Three guests train examples/spiking_transformer.

One sealer screens their updates, and does not train. Apart from the budget, the run and the nodes have their default
options, and those that let all processes share one machine. Each node uses one thread. This needs Linux.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

from benchmarks import ROOT
from benchmarks.common.report import Report
from benchmarks.model.support.processes import Monitor, wait_until
from benchmarks.swarm.public_run_parts.processes import (
    make_paused_guest,
    make_sealer,
    read_durations,
    read_statistics,
    run_command,
    start_together,
)
from spikemesh.lm.registry import FAMILIES_VARIABLE
from spikemesh.lm.train import TrainConfig
from spikemesh.lm.validation import load_validation_set
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.pooling.limits import compute_default_round_s
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess
from spikemesh.utils.units import nats_to_bits

BPB = "bits per byte"
PRETRAINED = "hf:HuggingFaceTB/SmolLM2-135M-Instruct"
EXAMPLE = ROOT / "examples" / "spiking_transformer" / "spiking_transformer.py"
SCORE_EXPORT = Path(__file__).parent / "support" / "score_export.py"

DEFAULT_TOKENS = {"pretrained": 80_000, "own_module": 500_000}
MIN_GAIN_BPB = 0.005
MAX_EXPORT_ERROR_BPB = 0.001


def measure_run(report: Report, folder: RunFolder, model: str, num_guests: int, *guest_options: str) -> float:
    """Create a run in `folder`, and spend its budget. Return the last loss that its sealer has signed."""
    data = ("--data", str(report.arguments.data))
    num_tokens = report.arguments.tokens or DEFAULT_TOKENS[report.arguments.part]
    run_command("init", folder.path, "--public", "--model", model, "--tokens", num_tokens, *data)
    # The curve's first point comes only after the first pool.
    before = json.loads(run_command("eval", folder.path, "--json"))
    note = f"{Path(model).name} on its validation set, {before['num_bytes']:,} bytes"
    report.record("loss.before", before["bits_per_byte"], BPB, note=note)

    sealer = make_sealer(folder.path, *data)
    paths = [folder.path.with_name(f"guest{index}") for index in range(num_guests)]
    guests = [make_paused_guest(path, *data, *guest_options) for path in paths]
    nodes = [*guests, sealer]
    with LocalSwarm(nodes) as swarm, Monitor(nodes) as monitor:
        start_together(swarm, [sealer], guests)
        for share in (0.25, 0.5, 0.75):  # Each wait has a time limit, which a whole run may exceed.
            wait_until(nodes, partial(has_reached, sealer, share))
        wait_until(nodes, lambda: has_finished(sealer, guests))
        final = [read_statistics(node) for node in nodes]

    point = final[-1].validation_curve[-1]
    report.record("loss.after", point.bits_per_byte, BPB, note=f"after {point.num_tokens:,} tokens")
    report.at_least("gain", before["bits_per_byte"] - point.bits_per_byte, BPB, target=MIN_GAIN_BPB, note="")
    digests = {stats.digest for stats in final}
    report.at_most("digests", len(digests), "digests", target=1, note=f"among {num_guests} guests and the sealer")

    totals = [stats.guest for stats in final if stats.guest is not None]
    num_submitted = sum(total.num_submitted for total in totals)
    num_used = [total.num_credited_updates for total in totals]
    note = f"of {num_submitted} updates, including those that came after the budget was spent"
    report.record("used", 100 * sum(num_used) / num_submitted, "%", note=note)
    report.at_least("used.fewest", min(num_used), "updates", target=1, note="of any guest")

    round_s = statistics.median(duration_s for guest in guests for duration_s in read_durations(guest)[0])
    default_s = compute_default_round_s(folder.read_genesis().num_coordinates, num_sealers=1)
    report.record("round", round_s, "s", note=f"the median; a slow sealer stretches the default of {default_s:.0f} s")
    note = "peak private memory, without child processes"
    report.record("memory.guest", max(monitor.peak_memory[guest.name] for guest in guests), "bytes", note=note)
    report.record("memory.sealer", monitor.peak_memory[sealer.name], "bytes", note=note)
    return point.bits_per_byte


def has_reached(sealer: NodeProcess, progress: float) -> bool:
    return read_statistics(sealer).progress >= progress


def has_finished(sealer: NodeProcess, guests: list[NodeProcess]) -> bool:
    """Return whether the guests have stopped and have the sealer's updates, and the sealer has scored its model."""
    sealed = read_statistics(sealer)
    for stats in map(read_statistics, guests):
        if stats.worker is None or stats.worker.state != "done" or stats.set_digest != sealed.set_digest:
            return False
    return any(point.digest == sealed.digest for point in sealed.validation_curve)


def measure_export(report: Report, folder: RunFolder, signed_bpb: float) -> None:
    exported = folder.path.with_name("export")
    run_command("export", folder.path, "-o", exported)
    genesis = folder.read_genesis()
    documents = load_validation_set(genesis, folder)
    texts = json.dumps([document.decode(errors="replace") for document in documents])
    command = [sys.executable, "-P", SCORE_EXPORT, exported, TrainConfig.from_run(genesis.train).seq_len]
    total_nats = float(subprocess.check_output([*map(str, command)], input=texts, text=True))
    loss = nats_to_bits(total_nats / sum(map(len, documents)))
    report.record("export.loss", loss, BPB, note="in a process that does not import spikemesh")
    report.at_most("export.error", abs(loss - signed_bpb), BPB, target=MAX_EXPORT_ERROR_BPB, note="against loss.after")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=DEFAULT_TOKENS)
    parser.add_argument("--model", default=PRETRAINED, help="the model of `pretrained`; default: %(default)s")
    parser.add_argument("--data", type=Path, default=Path("build/data/tinystories"), help="default: %(default)s")
    parser.add_argument("--tokens", type=int, help=f"the budget; default: {DEFAULT_TOKENS}")
    parser.add_argument("--keep", type=Path, help="a new folder in which to keep the nodes and their logs")
    report = Report(__file__, parser=parser)
    arguments = report.arguments
    if not arguments.data.exists():
        parser.error(f"there is no text at {arguments.data}; pass a local file or folder with --data")

    with tempfile.TemporaryDirectory(prefix="families-") as scratch:
        root = arguments.keep or Path(scratch)
        os.environ[FAMILIES_VARIABLE] = str(root / "families")  # The user's own commands must not find the example.
        folder = RunFolder(root / "sealer")
        if arguments.part == "pretrained":
            signed_bpb = measure_run(report, folder, arguments.model, 2)
            measure_export(report, folder, signed_bpb)
        else:
            measure_run(report, folder, str(EXAMPLE), 3, "--model", str(EXAMPLE))
    return report.finish(arguments.part)

"""Time the neuron kernels on one core against other spiking libraries and the memory's bandwidth.

A step is the forward and backward pass of leaky integrate-and-fire neurons (8 time steps, batch 4,096, width 512). The
baselines are SpikingJelly 2.0 (torch backend), snnTorch 1.0, norse 1.1, our own loop in torch, and the bandwidth at
which this core copies or adds arrays of the same size.

Each contender runs in its own process, and the processes take turns. A ratio is the median over paired steps. The other
libraries are installed under --work-dir on first use.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmarks import ROOT
from benchmarks.common.environments import ensure_environment
from benchmarks.common.report import Report, Spread
from benchmarks.kernels.workers.driver import build_command, run_in_turns

PACKAGES = ("spikingjelly==2.0.0", "snntorch==1.0.0", "norse==1.1.0", "nir==1.0.8", "nirtorch==2.6")
DEPENDENCIES = ("numpy", "h5py", "loguru")
"""The dependencies that `PACKAGES` actually import here. They declare more, such as torchvision."""
LIBRARIES = {
    "spikingjelly": "SpikingJelly 2.0",
    "snntorch": "snnTorch 1.0",
    "norse": "norse 1.1",
}
NEURON_BYTES = 5 * 4 * 8 * 4096 * 512
"""The memory traffic of one step: five float32 arrays (currents twice, spikes and two gradients)."""


def measure_neurons(report: Report, work_dir: Path, rounds: int) -> None:
    python = ensure_environment(work_dir, packages=DEPENDENCIES, no_deps=PACKAGES) / "python"
    commands = {
        "kernel": build_command("lif", "spikemesh"),
        "copy": build_command("bandwidth", "copy"),
        "add": build_command("bandwidth", "add"),
        "loop": build_command("lif", "spikemesh_torch"),
        **{name: ["env", "PYTHONPATH=", *build_command("lif", name, python=python)] for name in LIBRARIES},
    }
    replies = run_in_turns(commands, rounds)
    check_equal_rates({name: steps[0]["rate"] for name, steps in replies.items() if "rate" in steps[0]})
    seconds = {name: [step["seconds"] for step in steps] for name, steps in replies.items()}
    report_bandwidth(report, seconds, {name: replies[name][0]["bytes"] for name in ("copy", "add")})
    for name in ("kernel", "loop", *LIBRARIES):
        step_ms = Spread.from_values([1000 * step_s for step_s in seconds[name]])
        report.record(f"neurons.{name}", step_ms, "ms", note="forward and backward")
    over_loop = Spread.from_ratios(seconds["loop"], seconds["kernel"])
    report.record("neurons.over_loop", over_loop, "times faster", note="our loop in torch")
    for name, title in LIBRARIES.items():
        report.record(
            f"neurons.over_{name}", Spread.from_ratios(seconds[name], seconds["kernel"]), "times faster", note=title
        )


def report_bandwidth(report: Report, seconds: Mapping[str, Sequence[float]], num_bytes: Mapping[str, int]) -> None:
    """Report the memory bandwidth of a copy and an add loop, and our kernel's fraction of the higher one."""
    for name, count in num_bytes.items():
        rate = Spread.from_values([count / step_s / 1e9 for step_s in seconds[name]])
        report.record(f"bandwidth.{name}", rate, "GB/s", note=f"one core; {count / 1e6:.0f} MB read and written")
    best = max(num_bytes, key=lambda name: num_bytes[name] / statistics.median(seconds[name]))
    factor = NEURON_BYTES / num_bytes[best]
    fraction = Spread.from_ratios([factor * step_s for step_s in seconds[best]], seconds["kernel"])
    note = f"{best}; {NEURON_BYTES / 1e6:.0f} MB counted: currents twice, spikes, two gradients"
    report.record("neurons.bandwidth_fraction", fraction, "of memory bandwidth", note=note)


def check_equal_rates(rates: Mapping[str, float]) -> None:
    """Check that all libraries do the same work. The tolerance covers potentials that lie exactly at the threshold."""
    if max(rates.values()) - min(rates.values()) > 1e-4:
        raise RuntimeError(f"expected equal spike rates, got {rates}; check the parameters in workers/lif.py")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=15, help="timed repetitions of each step (default: 15)")
    parser.add_argument(
        "--work-dir",
        type=Path,
        default=ROOT / "build" / "spiking",
        help="folder for the libraries (default: build/spiking)",
    )
    report = Report(__file__, parser=parser)
    measure_neurons(report, report.arguments.work_dir.resolve(), report.arguments.rounds)
    return report.finish()

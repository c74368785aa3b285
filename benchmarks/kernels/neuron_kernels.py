"""The kernels, measured on one core: against other spiking libraries, torch, and plain x86-64.

  neurons   leaky integrate-and-fire, forward and backward, T = 8, batch 4,096, width 512: SpikingJelly 2.0 (torch
            backend), snnTorch 1.0, norse 1.1, and our own loop in torch; and as a share of the bandwidth with which
            this core copies or adds arrays of that size
  synapses  a training step of a layer 512 x 2048 with 93 % zeros, 4,096 tokens: dense weights with a mask in torch
  alone     each kernel at shapes of the demo, against the same one compiled for plain x86-64; also those of a delta and
            of a merge

Each program runs in a process of its own and all take their steps in turn; ratios are medians of these pairs, and
printed with the least and the largest. All of it once per instruction set that the machine has, others limited alike
(`sets`). The libraries live in a virtual environment under --work-dir, made on first use.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from benchmarks import ROOT
from benchmarks.common.environments import environment
from benchmarks.common.instruction_sets import run_per_instruction_set, target_if_simd
from benchmarks.common.report import Report, Spread
from benchmarks.kernels.workers.driver import Worker, build_command, in_turn, seconds_of

LOOP = {"SPIKEMESH_KERNELS": "numpy"}
PLAIN = {"SPIKEMESH_KERNELS": "generic"}
PACKAGES = ("spikingjelly==2.0.0", "snntorch==1.0.0", "norse==1.1.0", "nir==1.0.8", "nirtorch==2.6")
NEEDS = ("numpy", "h5py", "loguru")
"""What the packages import here; they ask for more, such as torchvision."""
PEERS = {"spikingjelly": ("SpikingJelly 2.0", 8.0), "snntorch": ("snnTorch 1.0", 10.0), "norse": ("norse 1.1", 10.0)}
NEURON_BYTES = 5 * 4 * 8 * 4096 * 512
"""Forward reads currents and writes spikes; backward reads currents and a gradient and writes one."""
ENOUGH_BANDWIDTH = 0.8
"""Who is this near to what memory can do cannot be ten times faster than others."""


def measure_neurons(report: Report, place: Path, rounds: int) -> None:
    python = environment(place, packages=NEEDS, alone=PACKAGES) / "python"
    makers = {
        "kernel": partial(Worker, build_command("lif", "spikemesh")),
        "copy": partial(Worker, build_command("bandwidth", "copy")),
        "add": partial(Worker, build_command("bandwidth", "add")),
        "loop": partial(Worker, build_command("lif", "spikemesh"), LOOP),
        **{name: partial(Worker, build_command("lif", name, python=python), {"PYTHONPATH": ""}) for name in PEERS},
    }
    answers = in_turn(makers, rounds)
    check_alike({name: given[0]["rate"] for name, given in answers.items() if "rate" in given[0]})
    seconds = seconds_of(answers)
    share = report_bandwidth(report, seconds, {name: answers[name][0]["bytes"] for name in ("copy", "add")})
    for name in ("kernel", "loop", *PEERS):
        report_ms(report, f"neurons.{name}", seconds[name], "forward and backward")
    over_loop = Spread.of_ratios(seconds["loop"], seconds["kernel"])
    report.record("neurons.over_loop", over_loop, "times faster", note="our loop in torch")
    for name, (title, target) in PEERS.items():
        report.at_least(
            f"neurons.over_{name}",
            Spread.of_ratios(seconds[name], seconds["kernel"]),
            "times faster",
            target=target_if_simd(report, target),
            note=f"{title}; or {ENOUGH_BANDWIDTH:.0%} of memory bandwidth",
            unless=share.median >= ENOUGH_BANDWIDTH,
        )


def report_bandwidth(report: Report, seconds: Mapping[str, Sequence[float]], num_bytes: Mapping[str, int]) -> Spread:
    """Returns our share of the faster of two plain loops."""
    for name, count in num_bytes.items():
        rate = Spread.of([count / each / 1e9 for each in seconds[name]])
        report.record(f"bandwidth.{name}", rate, "GB/s", note=f"one core; {count / 1e6:.0f} MB read and written")
    best = max(num_bytes, key=lambda name: num_bytes[name] / statistics.median(seconds[name]))
    factor = NEURON_BYTES / num_bytes[best]
    share = Spread.of_ratios([factor * each for each in seconds[best]], seconds["kernel"])
    note = f"{best}; {NEURON_BYTES / 1e6:.0f} MB counted: currents twice, spikes, two gradients"
    report.record("neurons.of_bandwidth", share, "of memory bandwidth", note=note)
    return share


def report_ms(report: Report, name: str, seconds: Sequence[float], note: str) -> None:
    report.record(name, Spread.of([1000 * each for each in seconds]), "ms", note=note)


def check_alike(rates: Mapping[str, float]) -> None:
    """Neurons that fire differently do different work; a spike on the threshold may fall on either side."""
    if max(rates.values()) - min(rates.values()) > 1e-4:
        raise RuntimeError(f"expected equal rates of spikes, got {rates}; the parameters in lif_worker.py differ")


def measure_synapses(report: Report, rounds: int) -> None:
    makers = {how: partial(Worker, build_command("layer", how)) for how in ("masked", "synapses", "moved")}
    seconds = seconds_of(in_turn(makers, rounds))
    for name, values in seconds.items():
        report_ms(report, f"synapses.{name}", values, "forward, backward, AdamW")
    note = "dense weights with a mask in torch"
    ratio = Spread.of_ratios(seconds["masked"], seconds["synapses"])
    report.at_least("synapses.over_masked", ratio, "times faster", target=target_if_simd(report, 4.0), note=note)
    moved = Spread.of_ratios(seconds["masked"], seconds["moved"])
    note = f"{note}; layout changed before and after"
    report.record("synapses.moved_over_masked", moved, "times faster", note=note)


def measure_alone(report: Report, rounds: int) -> None:
    """Instructions of its own must be worth their while, kernel by kernel; a difference within the spread holds."""
    command = build_command("each_kernel")
    makers = {"own": partial(Worker, command), "generic": partial(Worker, command, PLAIN)}
    if report.instruction_set == "generic":
        del makers["generic"]
    answers = in_turn(makers, rounds)
    for kernel, shape in answers["own"][0]["shapes"].items():
        seconds = {
            name: [answer["kernels"][kernel] for answer in given if answer["counts"]] for name, given in answers.items()
        }
        report_ms(report, f"alone.{kernel}", seconds["own"], shape)
        if "generic" in seconds:
            ratio = Spread.of_ratios(seconds["generic"], seconds["own"])
            note = f"the same for plain x86-64; {shape}"
            name = f"alone.{kernel}.over_generic"
            within = ratio.most >= 1.0
            report.at_least(name, ratio, "times faster", target=target_if_simd(report, 1.0), note=note, unless=within)


PARTS = ("neurons", "synapses", "alone")


def measure(report: Report) -> None:
    arguments = report.arguments
    parts = (arguments.only,) if arguments.only else PARTS
    if "neurons" in parts:
        measure_neurons(report, arguments.work_dir.resolve(), arguments.rounds)
    if "synapses" in parts:
        measure_synapses(report, arguments.rounds)
    if "alone" in parts:
        measure_alone(report, arguments.rounds)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=PARTS)
    parser.add_argument("--rounds", type=int, default=15, help="how often each step is timed (default 15)")
    parser.add_argument("--work-dir", type=Path, default=ROOT / "build" / "spiking", help="default build/spiking")
    return run_per_instruction_set(__file__, parser, measure)

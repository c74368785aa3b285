"""Run the kernel benchmarks at a small scale, and check that both sides do the same work and report targets."""

from __future__ import annotations

import json
import subprocess
import sys
from functools import partial

import pytest

from benchmarks import ROOT
from benchmarks.kernels.workers import bandwidth, lif
from benchmarks.kernels.workers.driver import Worker, extract_seconds, run_in_turns
from spikemesh.kernels import native
from spikemesh.models.spiking.layers import compiled
from testbed.hang import HANG_S


def run_benchmark(name: str, *arguments: str) -> dict[str, dict[str, object]]:
    command = [sys.executable, "-m", "benchmarks", name, "--set", native.instruction_sets[0], *arguments]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=HANG_S, check=False)
    lines = [json.loads(line) for line in process.stdout.splitlines()]
    assert lines, process.stderr
    assert {line["set"] for line in lines} == {native.instruction_sets[0]}
    return {line["name"]: line for line in lines}


def test_lif_kernel_and_torch_loop_have_equal_spike_rates(monkeypatch: pytest.MonkeyPatch) -> None:
    replies = []
    monkeypatch.setattr(lif, "BATCH", 64)
    monkeypatch.setattr(lif, "serve_steps", lambda step: replies.append(step()))
    monkeypatch.setattr(compiled, "KERNEL_DEVICES", compiled.KERNEL_DEVICES)  # The second worker changes it.
    for name in ("spikemesh", "spikemesh_torch"):
        monkeypatch.setattr(sys, "argv", ["lif", name])
        lif.main()
    kernel, loop = (reply["rate"] for reply in replies)
    assert kernel == pytest.approx(loop, abs=1e-4) and 0.05 < kernel < 0.5


@pytest.mark.long
def test_only_the_second_step_of_each_turn_is_timed() -> None:
    script = """
from benchmarks.kernels.workers.protocol import serve_steps
step_numbers = iter(range(100))
serve_steps(lambda: {"seconds": next(step_numbers)})
"""
    replies = run_in_turns(dict.fromkeys("ab", partial(Worker, [sys.executable, "-c", script])), 2)
    assert extract_seconds(replies) == {"a": [3, 5], "b": [3, 5]}


@pytest.mark.long
def test_failed_worker_raises_with_its_exit_code() -> None:
    with pytest.raises(RuntimeError, match="exited with code 3"), Worker([sys.executable, "-c", "raise SystemExit(3)"]):
        pass


@pytest.mark.long
def test_each_kernel_is_compared_with_the_generic_build() -> None:
    lines = run_benchmark("neuron_kernels", "--only", "each_kernel", "--rounds", "1")
    kernels = {"lif_forward", "lif_backward", "select", "quantize", "encode", "accumulate", "combine"}
    assert {f"each_kernel.{kernel}" for kernel in kernels} <= set(lines)
    compared = {f"each_kernel.{kernel}.over_generic" for kernel in kernels}
    assert (compared <= set(lines)) == (native.instruction_sets[0] != "generic")


@pytest.mark.parametrize("loop", ["copy", "add"])
def test_bandwidth_counts_reads_and_writes(loop: str, monkeypatch: pytest.MonkeyPatch) -> None:
    replies = []
    monkeypatch.setattr(bandwidth, "NUM_VALUES", 100)
    monkeypatch.setattr(bandwidth, "serve_steps", lambda step: replies.append(step()))
    monkeypatch.setattr(sys, "argv", ["bandwidth", loop])
    bandwidth.main()
    assert replies == [{"bytes": {"copy": 4, "add": 6}[loop] * 4 * 100}]

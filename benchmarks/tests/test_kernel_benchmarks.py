"""Run the kernel benchmarks at a small scale, and check that both sides do the same work."""

from __future__ import annotations

import sys

import pytest

from benchmarks.kernels.workers import bandwidth, lif
from benchmarks.kernels.workers.driver import run_in_turns
from spikemesh.models.spiking.layers import compiled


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


def test_only_the_second_step_of_each_turn_is_timed() -> None:
    script = """
from benchmarks.kernels.workers.protocol import serve_steps
step_numbers = iter(range(100))
serve_steps(lambda: {"seconds": next(step_numbers)})
"""
    replies = run_in_turns({name: [sys.executable, "-c", script] for name in "ab"}, 2)
    assert replies["a"] == replies["b"] == [{"seconds": 3}, {"seconds": 5}]


def test_failed_worker_raises_with_its_exit_code() -> None:
    with pytest.raises(RuntimeError, match="exited with code 3"):
        run_in_turns({"a": [sys.executable, "-c", "raise SystemExit(3)"]}, 1)


@pytest.mark.parametrize("loop", ["copy", "add"])
def test_bandwidth_counts_reads_and_writes(loop: str, monkeypatch: pytest.MonkeyPatch) -> None:
    replies = []
    monkeypatch.setattr(bandwidth, "NUM_VALUES", 100)
    monkeypatch.setattr(bandwidth, "serve_steps", lambda step: replies.append(step()))
    monkeypatch.setattr(sys, "argv", ["bandwidth", loop])
    bandwidth.main()
    assert replies == [{"bytes": {"copy": 4, "add": 6}[loop] * 4 * 100}]

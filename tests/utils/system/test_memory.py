"""Memory statistics, and allocator settings, which are measured in page faults and huge pages."""

from __future__ import annotations

import ctypes
import json
import os
import statistics
import subprocess
import sys
from functools import cache
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli import main
from spikemesh.ui.cli.shutdown import GracefulShutdown
from spikemesh.utils.system import memory
from spikemesh.utils.system.memory import request_huge_pages
from testbed.machine import require_posix, skip_unsupported

join_module = import_module("spikemesh.ui.cli.commands.join")

PROGRAM = """
import json, resource, sys, threading
import torch
from spikemesh.models.spiking.layers import LIF
from spikemesh.utils.system.memory import keep_freed_memory

keeps = "keep" in sys.argv
results = {"is_glibc": not keeps or keep_freed_memory()}
threading.Thread(target=threading.Event().wait, daemon=True).start()  # Like the network threads during training.
torch.set_num_threads(1)
torch.manual_seed(0)

def measure_huge_kib(_tensor):
    lines = open("/proc/self/smaps").read().splitlines() if sys.platform == "linux" else []
    return sum(int(line.split()[1]) for line in lines if line.startswith("AnonHugePages:"))

results["tensor_huge_kib"] = measure_huge_kib(torch.ones(1 << 24))
if not keeps:
    neurons = LIF(1024, beta=0.5, surrogate_slope=2.0)
    results["spikes_huge_kib"] = measure_huge_kib(neurons(torch.zeros(8, 1024, 1024)))

ROWS = 272 * 1024  # Times 64 float32 is 68 MiB, more than a thread's arena can hold.
model = torch.nn.Sequential(torch.nn.Linear(8, 64), torch.nn.ReLU(), torch.nn.Linear(64, 1))
x = torch.randn(ROWS, 8)

def train(where):
    results[where] = []
    for _ in range(7):
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        model.zero_grad()
        model(x).square().mean().backward()
        results[where].append(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)

if keeps:
    train("main")
worker = threading.Thread(target=train, args=["thread"])
worker.start()
worker.join()
print(json.dumps(results))
"""

TENSOR_PAGES = 68 * 256
"""The size of one hidden layer's activations in 4 KiB pages."""


def run(program: str, *arguments: str) -> str:
    """Run `program` in a fresh process, unaffected by allocator settings of earlier tests, and return its output."""
    environment = {**os.environ}
    environment.pop("THP_MEM_ALLOC_ENABLE", None)
    command = [sys.executable, "-c", program, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=True, env=environment).stdout


@cache
def measure(*, keep: bool) -> dict[str, Any]:
    """Return the results of `PROGRAM`, with or without `keep_freed_memory`."""
    return dict(json.loads(run(PROGRAM, "keep" if keep else "default")))


def faults_per_step(where: str, *, keep: bool) -> float:
    """Return the median number of page faults per step after two warm-up steps."""
    require_posix("glibc")
    results = measure(keep=keep)
    if sys.platform != "linux" or not results["is_glibc"]:
        skip_unsupported("does not use glibc")
    return statistics.median(results[where][2:])


@pytest.mark.long
@pytest.mark.parametrize("where", ["main", "thread"])
def test_training_steps_reuse_memory(where: str) -> None:
    """A few faults are allowed, because a busy system may reclaim idle pages."""
    assert faults_per_step(where, keep=True) < TENSOR_PAGES / 2


@pytest.mark.long
def test_steps_page_fault_without_keep_freed_memory() -> None:
    """This is the control for the previous test. If it fails, the setting is no longer needed."""
    assert faults_per_step("thread", keep=False) > 2 * TENSOR_PAGES


def require_huge_pages() -> None:
    require_posix("glibc")
    enabled = Path("/sys/kernel/mm/transparent_hugepage/enabled")
    if not enabled.exists() or "[madvise]" not in enabled.read_text():
        skip_unsupported("does not have transparent huge pages in madvise mode")


@pytest.mark.long
@pytest.mark.parametrize("keep", [True, False])
def test_large_tensors_use_huge_pages(keep: bool) -> None:
    require_huge_pages()
    assert (measure(keep=keep)["tensor_huge_kib"] > 32 << 10) == keep


def test_join_configures_the_allocator_before_starting_threads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    order: list[str] = []
    joining = SimpleNamespace(folder=RunFolder(tmp_path), config=NodeConfig(), training="whatever it is")
    monkeypatch.setattr(join_module, "prepare_join", lambda *_, **__: joining)
    monkeypatch.setattr(join_module, "run_node", lambda *_, **__: "network")
    monkeypatch.setattr(join_module, "keep_freed_memory", lambda: order.append("memory"))
    monkeypatch.setattr(GracefulShutdown, "run", lambda _, part: order.append(part))
    monkeypatch.setattr(sys, "argv", ["spikemesh", "join", str(tmp_path)])
    with pytest.raises(SystemExit):
        main()
    assert order == ["memory", "network"]


@given(st.integers(0, 1 << 24), st.integers(0, 1 << 24))
def test_huge_pages_are_requested_only_within_the_buffer(address: int, num_bytes: int) -> None:
    requested: list[tuple[int, int]] = []

    def madvise(first: ctypes.c_void_p, size: ctypes.c_size_t, _advice: int) -> None:
        requested.append((first.value or 0, size.value))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(memory, "find_libc_function", {"madvise": madvise}.get)
        request_huge_pages(address, num_bytes)
    page = 2 << 20
    whole = [start for start in range(0, 1 << 25, page) if address <= start and start + page <= address + num_bytes]
    assert requested == ([(whole[0], len(whole) * page)] if whole else [])


@pytest.mark.long
def test_spikes_use_huge_pages_without_allocator_settings() -> None:
    """Library users do not call `keep_freed_memory`, so each step allocates its large arrays again."""
    require_huge_pages()
    assert measure(keep=False)["spikes_huge_kib"] > 16 << 10


def test_available_memory_respects_the_limit_of_a_container(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(available=8_000_000))
    monkeypatch.setattr(memory, "CGROUP", tmp_path)
    assert memory.available_memory_bytes() == 8_000_000
    (tmp_path / "memory.max").write_text("5000000\n")
    (tmp_path / "memory.current").write_text("1000000\n")
    assert memory.available_memory_bytes() == 4_000_000
    (tmp_path / "memory.stat").write_text("anon 700000\nactive_file 100000\ninactive_file 200000\n")
    assert memory.available_memory_bytes() == 4_300_000
    (tmp_path / "memory.max").write_text("max\n")
    assert memory.available_memory_bytes() == 8_000_000


def test_peak_memory_is_in_bytes() -> None:
    data = b"x" * (32 << 20)
    assert len(data) < memory.peak_rss_bytes() < 4 * memory.total_memory_bytes()

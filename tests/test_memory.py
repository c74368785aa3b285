"""Page faults of a step of dense training, counted: with the setting, a step takes no pages that an earlier one had."""

from __future__ import annotations

import ctypes
import json
import os
import statistics
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh import memory
from spikemesh.cli import main
from spikemesh.cli.shutdown import Leaving
from spikemesh.memory import ask_for_huge_pages
from spikemesh.run.folder import RunFolder
from tests.machine import cannot

join_module = import_module("spikemesh.cli.commands.join")

PROGRAM = """
import json, resource, sys, threading
from spikemesh.memory import keep_freed_memory
if "keep" in sys.argv and not keep_freed_memory():
    print("null")
    sys.exit()
started = threading.Event()
other = threading.Thread(target=started.wait, daemon=True)  # as the network's threads run beside training
other.start()

import torch
torch.set_num_threads(1)
torch.manual_seed(0)
ROWS = 272 * 1024  # of 64 float32: 68 MiB, above what an arena of a thread can hold
model = torch.nn.Sequential(torch.nn.Linear(8, 64), torch.nn.ReLU(), torch.nn.Linear(64, 1))
x, faults = torch.randn(ROWS, 8), []

def train():
    for _ in range(7):
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        model.zero_grad()
        model(x).square().mean().backward()
        faults.append(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)

if "thread" in sys.argv:
    worker = threading.Thread(target=train)
    worker.start()
    worker.join()
else:
    train()
started.set()
print(json.dumps(faults))
"""

TENSOR_PAGES = 68 * 256
"""Of 4 KiB, of one hidden layer's activations."""


def run(program: str, *words: str) -> str:
    """What a process of its own prints. A test before this one may have trained, here, and left its settings behind."""
    environment = {**os.environ}
    environment.pop("THP_MEM_ALLOC_ENABLE", None)
    command = [sys.executable, "-c", program, *words]
    return subprocess.run(command, capture_output=True, text=True, check=True, env=environment).stdout


def faults_per_step(*words: str) -> float:
    """The median of the last steps'. The allocator has then seen every size in every order."""
    faults = json.loads(run(PROGRAM, *words))
    if faults is None:
        cannot("has another C library than glibc")
    return statistics.median(faults[2:])


@pytest.mark.parametrize("where", ["main", "thread"])
def test_a_step_takes_no_pages_that_an_earlier_one_had(where: str) -> None:
    """Nearly none: a system may take pages back that lie idle for long, as they do on a machine that is busy."""
    assert faults_per_step("keep", where) < TENSOR_PAGES / 2


def test_without_the_setting_every_step_pays_for_its_tensors_again() -> None:
    """Otherwise the test above proves nothing, and the setting can go."""
    if sys.platform != "linux":
        cannot("has another C library than glibc")
    assert faults_per_step("thread") > 2 * TENSOR_PAGES


COUNT = """
lines = open("/proc/self/smaps").read().splitlines()
print(sum(int(line.split()[1]) for line in lines if line.startswith("AnonHugePages:")))
"""

HUGE = (
    """
import sys
import torch
from spikemesh.memory import keep_freed_memory
if "keep" in sys.argv:
    keep_freed_memory()
tensor = torch.ones(1 << 24)
"""
    + COUNT
)


def require_huge_pages() -> None:
    enabled = Path("/sys/kernel/mm/transparent_hugepage/enabled")
    if not enabled.exists() or "[madvise]" not in enabled.read_text():
        cannot("does not give huge pages to those who ask for them, and to them alone")


@pytest.mark.parametrize("keep", [True, False])
def test_large_tensors_lie_in_huge_pages(keep: bool) -> None:
    require_huge_pages()
    words = ["keep"] if keep else []
    assert (int(run(HUGE, *words)) > 32 << 10) == keep


def test_a_volunteer_sets_it_before_the_network_starts_its_threads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    order: list[str] = []
    joining = SimpleNamespace(folder=RunFolder(tmp_path), training="whatever it is")
    monkeypatch.setattr(join_module, "prepare", lambda *_, **__: joining)
    monkeypatch.setattr(join_module, "take_part", lambda *_, **__: "network")
    monkeypatch.setattr(join_module, "keep_freed_memory", lambda: order.append("memory"))
    monkeypatch.setattr(Leaving, "run", lambda _, part: order.append(part))
    monkeypatch.setattr(sys, "argv", ["spikemesh", "join", str(tmp_path)])
    with pytest.raises(SystemExit):
        main()
    assert order == ["memory", "network"]


@given(st.integers(0, 1 << 24), st.integers(0, 1 << 24))
def test_huge_pages_are_asked_for_within_the_array(address: int, num_bytes: int) -> None:
    asked: list[tuple[int, int]] = []

    class Library:
        def madvise(self, first: ctypes.c_void_p, size: ctypes.c_size_t, _advice: int) -> None:
            asked.append((first.value or 0, size.value))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(memory, "_c_library", Library)
        patch.setattr(sys, "platform", "linux")
        ask_for_huge_pages(address, num_bytes)
    page = 2 << 20
    whole = [start for start in range(0, 1 << 25, page) if address <= start and start + page <= address + num_bytes]
    assert asked == ([(whole[0], len(whole) * page)] if whole else [])


NEURONS = (
    """
import torch
from spikemesh.snn import LIF
spikes, _ = LIF(1024, leak=0.5, sharpness=2.0)(torch.zeros(8, 1024, 1024))
"""
    + COUNT
)


def test_spikes_of_a_library_user_lie_in_huge_pages() -> None:
    """Nobody has called `keep_freed_memory` there, and each step makes its large arrays anew."""
    require_huge_pages()
    assert int(run(NEURONS)) > 16 << 10

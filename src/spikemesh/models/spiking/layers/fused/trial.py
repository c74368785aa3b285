"""Find out which fused operations do not work on a GPU, so that each of them can fall back to plain torch alone.

The trial runs in a child process. Triton and the compilers that it calls print hundreds of lines when they fail, and
within one process, those could not be told from the output of other threads. A compiler may also abort its process,
and an illegal memory access leaves CUDA unusable in it. The parent later loads the kernels from Triton's cache on disk.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import StrEnum
from functools import cache

import torch

from spikemesh.models.spiking.layers.fused.check import Case, find_problem
from spikemesh.models.spiking.layers.fused.passed_trials import PassedTrials

CHILD_COMMAND = (sys.executable, "-P", "-m", "spikemesh.models.spiking.model.fused_check")
"""That module has the cases, and passes them to `run_child`."""
OUT_OF_MEMORY_STATUS = 75


class FusedOp(StrEnum):
    """An operation that falls back as a whole, with the kernels of both passes. The values are the names of cases."""

    INPUT_NEURONS = "the input neurons"
    GATED_NEURONS = "the gated neurons"
    HIDDEN_NEURONS = "the hidden neurons"
    RECURRENCE = "the recurrence"
    COPY_HEAD = "the copy head"
    LIF = "the neurons of the plain layers"


def find_broken_ops(device: torch.device, dtype: torch.dtype) -> Mapping[FusedOp, str]:
    """Return the operations that fail on a GPU, each with its reason in one line. Other devices are not tried.

    The first call for each GPU and dtype takes up to a minute, unless an earlier process has found no fault.

    Raises:
        torch.OutOfMemoryError: The GPU had no memory left for the trial. The next call repeats it.
    """
    if device.type != "cuda":
        return {}
    index = torch.cuda.current_device() if device.index is None else device.index
    return _run_trial(f"cuda:{index}", dtype)


@cache
def _run_trial(device: str, dtype: torch.dtype) -> Mapping[FusedOp, str]:
    passed = PassedTrials(device, dtype)
    ops = [op for op in FusedOp if op.name not in passed]
    problems: list[str | None] = []
    while untried := ops[len(problems) :]:
        command = [*CHILD_COMMAND, device, str(dtype).removeprefix("torch."), *untried]
        child = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace")
        if child.returncode == OUT_OF_MEMORY_STATUS:
            raise torch.OutOfMemoryError(f"{device} has no memory left for trying the fused kernels")
        # What a library prints while it is imported comes before the child can redirect it.
        problems += [json.loads(line)["problem"] for line in child.stdout.splitlines() if line.startswith('{"problem"')]
        if len(problems) < len(ops):  # The next operation has ended the child. A new one tries the rest.
            last_line = child.stderr.strip().rpartition("\n")[2]
            problems.append(f"its trial crashed with status {child.returncode}: {last_line:.200}")
    broken = {}
    for op, problem in zip(ops, problems, strict=True):
        if problem is None:
            passed.add(op.name)
        else:
            broken[op] = problem
    return broken


def run_child(make_cases: Callable[[torch.dtype], Iterable[Case]], arguments: Sequence[str]) -> None:
    """Print one line of JSON for each operation. The `arguments` are a device, a dtype and the operations' names."""
    device, dtype_name, *names = arguments
    dtype = getattr(torch, dtype_name)
    cases = list(make_cases(dtype))
    with os.fdopen(os.dup(1), "w", encoding="utf-8") as results:
        os.dup2(2, 1)  # What a compiler prints must not end up within a result.
        for name in names:
            own_cases = [case for case in cases if case.name == name]
            try:
                problem = find_problem(own_cases.copy, torch.device(device), dtype)
            except torch.OutOfMemoryError:
                sys.exit(OUT_OF_MEMORY_STATUS)
            print(json.dumps({"problem": problem}), file=results, flush=True)

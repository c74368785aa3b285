"""The trial of the kernels in a child process. That child is this module, in which the CPU stands in for a GPU."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor

from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.layers import functional
from spikemesh.models.spiking.layers.fused import check, passed_trials, trial
from spikemesh.models.spiking.layers.fused.check import Case, run_both_passes
from spikemesh.models.spiking.layers.fused.trial import FusedOp
from spikemesh.models.spiking.model import ModelConfig, fused_check

pytestmark = pytest.mark.long

GPU = torch.device("cuda", 0)


def fail_noisily(_: Tensor) -> list[Tensor]:
    os.write(2, b"from a library\n")
    subprocess.run([sys.executable, "-c", "print('from a compiler')"], check=True)
    sys.stdout.write("from Python, without a newline")
    sys.stdout.flush()
    raise RuntimeError("at 3:4:\n  source\nunsupported target\n")


def end_process(_: Tensor) -> list[Tensor]:
    os.write(2, b"LLVM ERROR: Cannot select\n")
    os._exit(1)


def break_gpu(_: Tensor) -> list[Tensor]:
    check._still_works = lambda device: False
    raise RuntimeError("an illegal memory access")


def exhaust_memory(_: Tensor) -> list[Tensor]:
    raise RuntimeError("Triton Error [CUDA]: out of memory")


def make_cases(faults: Mapping[FusedOp, Any], _: torch.dtype) -> list[Case]:
    return [Case(op, faults.get(op, lambda x: [x]), lambda x: [x], [torch.ones(2)]) for op in FusedOp]


def make_assembling_cases(capability: int, dtype: torch.dtype) -> list[Case]:
    """Return cases that pass if Triton and NVIDIA's assembler accept all kernels of their operation."""
    from triton.backends.compiler import GPUTarget
    from triton.compiler import make_backend

    from tests.support.ptx import Launch, intercept_launches

    backend = make_backend(GPUTarget("cuda", capability, 32))

    def assemble(case: Case) -> list[Tensor]:
        launches: list[Launch] = []
        with intercept_launches(launches.append):
            run_both_passes(case.fused, case.inputs)
        for launch in launches:
            backend.make_cubin(launch.compile(capability).ptx, {}, backend.parse_options({}), capability)
        return []

    return [Case(case.name, partial(assemble, case), list, []) for case in fused_check.list_all_cases(dtype)]


FAULTS = {
    FusedOp.INPUT_NEURONS: fail_noisily,
    FusedOp.GATED_NEURONS: end_process,
    FusedOp.RECURRENCE: lambda x: [x + 1],
    FusedOp.LIF: break_gpu,
}
SCENARIOS = {
    "faults": partial(make_cases, FAULTS),
    "full": partial(make_cases, {FusedOp.RECURRENCE: exhaust_memory}),
    "sm_61": partial(make_assembling_cases, 61),
}


@pytest.fixture(autouse=True)
def forget_results() -> Iterator[None]:
    yield
    trial._run_trial.cache_clear()
    functional._passes_comparison.cache_clear()


def use_scenario(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(Path(__file__).parents[5])
    module = "tests.models.spiking.layers.fused.test_trial"
    monkeypatch.setattr(trial, "CHILD_COMMAND", (sys.executable, "-m", module, name))


def test_each_fault_costs_only_its_operation_and_prints_nothing(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    use_scenario("faults", monkeypatch)
    broken = trial.find_broken_ops(GPU, torch.float16)
    assert broken.keys() == FAULTS.keys()
    causes = ["RuntimeError: unsupported target", "LLVM ERROR", "wrong result", "illegal memory access"]
    for cause, problem in zip(causes, broken.values(), strict=True):
        assert cause in problem and "\n" not in problem
    assert capfd.readouterr() == ("", "")

    currents: Any = SimpleNamespace(is_cuda=True, device=GPU, dtype=torch.float16)
    for _ in range(2):
        assert not functional._has_gpu_kernel(currents, torch.ones(1))
    assert len(caplog.messages) == 1


def test_passes_are_remembered_until_the_driver_or_the_code_changes(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    source = tmp_path / "sources" / "kernel.py"
    source.parent.mkdir()
    source.write_text("1")
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setattr(passed_trials, "SOURCES", source.parent)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(uuid="card"))
    tried = []

    def run_child(command: list[str], **_: object) -> SimpleNamespace:
        names = command[len(trial.CHILD_COMMAND) + 2 :]
        tried.append(names)
        lines = [json.dumps({"problem": "no compiler" if name == FusedOp.LIF else None}) for name in names]
        return SimpleNamespace(returncode=0, stdout="\n".join(lines))

    def start_node() -> None:
        trial._run_trial.cache_clear()
        assert trial.find_broken_ops(GPU, torch.float16) == {FusedOp.LIF: "no compiler"}

    monkeypatch.setattr(trial, "subprocess", SimpleNamespace(run=run_child, DEVNULL=None))
    start_node()
    start_node()
    monkeypatch.setattr(passed_trials, "read_driver_version", lambda: "999.9")
    start_node()
    source.write_text("2")
    start_node()
    assert tried == [list(FusedOp), [FusedOp.LIF], list(FusedOp), list(FusedOp)]


def test_out_of_memory_is_not_blamed_on_a_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    use_scenario("full", monkeypatch)
    with pytest.raises(torch.OutOfMemoryError):
        trial.find_broken_ops(GPU, torch.float16)


def test_a_gtx_1060_loses_only_the_copy_head(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    use_scenario("sm_61", monkeypatch)
    broken = trial.find_broken_ops(GPU, torch.float32)
    assert list(broken) == [FusedOp.COPY_HEAD]
    assert "requires .target sm_70" in broken[FusedOp.COPY_HEAD]
    assert capfd.readouterr() == ("", "")


def test_a_machine_that_runs_no_kernel_uses_the_plain_layers(monkeypatch: pytest.MonkeyPatch) -> None:
    """This starts the real child, for which Triton rejects tensors on the CPU."""
    broken = trial._run_trial("cpu", torch.float32)
    assert all("Triton failed" in broken[op] for op in FusedOp)
    monkeypatch.setattr(fused_check, "find_broken_ops", lambda *_: broken)
    assert "Triton failed" in str(fused_check.find_fused_problem(SpikingFamily(ModelConfig()), GPU, torch.float32))


if __name__ == "__main__":
    scenario, _, *arguments = sys.argv[1:]
    trial.run_child(SCENARIOS[scenario], ["cpu", *arguments])

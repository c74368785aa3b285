"""Which versions of the kernels training launches, what they need of a GPU, and how they address large tensors."""

from __future__ import annotations

import ast
import re
import subprocess
from contextlib import suppress
from functools import cache
from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
from torch import Tensor

from spikemesh.lm.presets import load_preset
from spikemesh.models.spiking.layers.fused.check import run_both_passes
from spikemesh.models.spiking.model import FusedModel, ModelConfig, SpikingLM
from tests.models.spiking.layers.fused.targets import T4_FP16, TARGETS, Target, list_cases
from tests.models.spiking.model.conftest import VARIANTS
from tests.support.ptx import Kernel, Launch, execute, intercept_launches, materialize

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[5]
GPU_PRESETS = ["dense-85m", "sparse-1b", "sparse-deep", "sparse-10b"]
SHORT_RUN = 4000
"""Enough instructions for a few tokens in every kernel."""


def list_kernel_names() -> set[str]:
    """Return the functions in the source that have the decorator `kernel`."""
    return {
        f"{path.stem}.{node.name}"
        for path in (ROOT / "src/spikemesh/models/spiking/layers/fused/kernels").glob("*.py")
        for node in ast.parse(path.read_text()).body
        if isinstance(node, ast.FunctionDef) and any(ast.unparse(d).startswith("kernel(") for d in node.decorator_list)
    }


@cache
def compile_comparison(target: Target) -> set[Kernel]:
    """Return the kernels that the comparison at startup launches."""
    launches: list[Launch] = []
    with intercept_launches(launches.append):
        for case in list_cases(target.dtype):
            run_both_passes(case.fused, case.inputs)
    return {launch.compile(target.capability) for launch in launches}


@cache
def record_step(config: ModelConfig, dtype: torch.dtype, batch_size: int, length: int) -> list[Launch]:
    """Return the launches of both passes through one block and the head. Their tensors are on the `meta` device."""
    with torch.device("meta"):
        model = SpikingLM(config.replace(num_layers=1))
    launches: list[Launch] = []
    with intercept_launches(launches.append):
        tokens = torch.zeros(batch_size, length, dtype=torch.int64, device="meta")
        nats, _ = FusedModel(model, dtype).compute_nats(tokens, tokens, model.initial_state(batch_size))
        nats.sum().backward()
    return launches


def test_the_installed_triton_is_the_pinned_one() -> None:
    """Another version compiles other code. No test of a kernel is skipped without Triton, so CI cannot miss them."""
    assert f"triton=={version('triton')}" in (ROOT / "constraints.txt").read_text().splitlines()


@pytest.mark.parametrize("target", TARGETS, ids=str)
def test_the_comparison_at_startup_launches_every_kernel(target: Target) -> None:
    assert {kernel.name for kernel in compile_comparison(target)} == list_kernel_names()


@pytest.mark.parametrize("dtype", [torch.float16, torch.float32], ids=str)
@pytest.mark.parametrize("variant", VARIANTS)
def test_training_launches_only_versions_that_were_compared(variant: str, dtype: torch.dtype) -> None:
    """By default, Triton would compile other versions for sizes of 1 and for multiples of 16."""
    compared = compile_comparison(Target(75, dtype))
    for batch_size, length in ((1, 1), (3, 5), (16, 16)):
        for launch in record_step(VARIANTS[variant], dtype, batch_size, length):
            is_compared = launch.compile(75) in compared
            assert is_compared, f"the comparison misses {launch.name} for {batch_size} rows of {length} tokens"


class Resources(NamedTuple):
    """What a thread needs: its registers, and the bytes that do not fit into them."""

    registers: int
    spilled_bytes: int


def assemble(kernel: Kernel, capability: int, folder: Path) -> Resources:
    """Run NVIDIA's assembler, with the options that Triton gives it."""
    from triton import knobs

    source = folder / "kernel.ptx"
    source.write_text(kernel.ptx)
    options = ["-v", "--regAllocOptLevel=2", f"--gpu-name=sm_{capability}", "-o", folder / "kernel.cubin"]
    log = subprocess.run([knobs.nvidia.ptxas.path, *options, source], capture_output=True, text=True, check=True).stderr
    (registers,) = re.findall(r"Used (\d+) registers", log)
    spills = re.findall(r"(\d+) bytes (?:stack frame|spill)", log)
    assert len(spills) == 3, log
    return Resources(int(registers), sum(map(int, spills)))


@pytest.mark.parametrize("target", TARGETS, ids=str)
def test_kernels_fit_into_the_registers(target: Target, tmp_path: Path) -> None:
    for kernel in compile_comparison(target):
        registers, spilled_bytes = assemble(kernel, target.capability, tmp_path)
        assert spilled_bytes == 0, kernel.name
        if target.capability == 75 and kernel.name.startswith(("neurons", "recurrence")):
            assert registers <= 96, "these kernels need most of a T4's threads to hide the memory's latency"


class InstructionLimit:
    """An observer that ends an execution after a number of instructions."""

    class Reached(Exception):
        pass

    def __init__(self, num_instructions: float) -> None:
        self._remaining = num_instructions

    def on_instruction(self, *_: object) -> None:
        self._remaining -= 1
        if self._remaining < 0:
            raise self.Reached

    def on_global_access(self, *_: object) -> None:
        pass


def run_outermost_programs(launch: Launch, capability: int, max_instructions: float) -> None:
    """Run the first and the last program on zeros. The emulator fails if an address is wrong."""
    arguments = {name: materialize(x) if isinstance(x, Tensor) else x for name, x in launch.arguments.items()}
    if (destination := arguments.get("destination")) is not None:  # Zeros would send all neurons to the same row.
        destination.copy_(torch.arange(len(destination)).flip(0))
    programs = sorted({(0,) * len(launch.grid), tuple(size - 1 for size in launch.grid)})
    with suppress(InstructionLimit.Reached):
        limit = InstructionLimit(max_instructions)
        execute(launch.compile(capability), launch.grid, arguments, programs=programs, observer=limit)


@pytest.mark.parametrize("preset", GPU_PRESETS)
@pytest.mark.parametrize("target", TARGETS, ids=str)
def test_launches_of_the_presets_are_compared_and_stay_in_bounds(target: Target, preset: str) -> None:
    family, train_config, _ = load_preset(preset)
    config = family.config
    # One combination follows whole sequences, so that the code after the loops runs too.
    max_instructions = torch.inf if (target, preset) == (T4_FP16, "sparse-1b") else SHORT_RUN
    for launch in record_step(config, target.dtype, 16, train_config.seq_len):
        is_compared = launch.compile(target.capability) in compile_comparison(target)
        assert is_compared, launch.name
        run_outermost_programs(launch, target.capability, max_instructions)


def test_offsets_do_not_overflow_32_bits() -> None:
    config = load_preset("sparse-10b").model
    batch_size = 64
    length = 8192
    assert min(config.d_model, config.d_memory) * batch_size * length > 2**31
    for launch in record_step(config, T4_FP16.dtype, batch_size, length):
        run_outermost_programs(launch, T4_FP16.capability, max_instructions=SHORT_RUN)

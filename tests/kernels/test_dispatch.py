"""Test how the instruction set is selected, and the error when the compiled kernels are missing."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from spikemesh.kernels import native
from testbed.hang import HANG_S
from tests.kernels.implementations import COMPILED

pytestmark = pytest.mark.long

SCRIPT = """
import numpy as np
from spikemesh.kernels import ALL_DTYPES, Method, combine, instruction_set, scan
F32 = ALL_DTYPES["F32"]
data = np.array([1, 2, 3], np.float32).view(np.uint8)
out = np.empty_like(data)
combine(Method.SUM, [data, data], dtype=F32, out=out, out_dtype=F32, weights=[1, 1])
print(instruction_set, out.view(np.float32).tolist(), scan(data, F32).largest)
"""


def run_python(code: str, requested: str | None = None) -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if name != "SPIKEMESH_KERNELS"}
    if requested is not None:
        environment["SPIKEMESH_KERNELS"] = requested
    return subprocess.run(
        [sys.executable, "-c", code], env=environment, capture_output=True, text=True, timeout=HANG_S, check=False
    )


@pytest.mark.parametrize("name", COMPILED)
def test_environment_variable_selects_the_instruction_set(name: str) -> None:
    result = run_python(SCRIPT, name)
    assert result.stdout == f"{name} [2.0, 4.0, 6.0] 3.0\n", result.stderr
    assert result.stderr == ""


def test_best_instruction_set_is_the_default() -> None:
    for requested in (None, ""):
        assert run_python(SCRIPT, requested).stdout.startswith(f"{COMPILED[0]} ")


def test_rejects_unknown_instruction_set() -> None:
    result = run_python(SCRIPT, "avx3")
    choices = ", ".join(COMPILED)
    assert f"ValueError: SPIKEMESH_KERNELS must be one of {choices}, got 'avx3'" in result.stderr
    with pytest.raises(ValueError, match="this CPU does not support the instruction set 'avx3'"):
        native.use_instruction_set("avx3")


def test_missing_kernels_are_reported_with_advice() -> None:
    result = run_python("import sys; sys.modules['spikemesh.kernels._native'] = None\n" + SCRIPT)
    message = result.stderr.splitlines()[-1]
    assert result.returncode != 0
    assert message.startswith("ImportError: ") and "C++17" in message


def test_kernels_for_another_cpu_are_refused_with_advice() -> None:
    result = run_python("import spikemesh.kernels._native as native; native.instruction_sets = ()\n" + SCRIPT)
    assert result.returncode == 1 and "make install-portable" in result.stderr.splitlines()[-1]

"""Test the text output, JSON output and exit codes of `spikemesh verify`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from spikemesh.checkpoint import merge
from tests.checkpoint.files import f32, write_safetensors
from tests.ui.cli.conftest import Run


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    for name, numbers in {"a": (1, 0, 3), "b": (3, 2, 0), "base": (1, 1, 1)}.items():
        write_safetensors(tmp_path / f"{name}.safetensors", {f"w{i}": f32(*numbers) for i in range(7)})
    merge(["a.safetensors", "b.safetensors"], out="out.safetensors", base="base.safetensors", mask_from="a.safetensors")
    return tmp_path


INPUTS = ("a.safetensors", "b.safetensors")
EXTRAS = ("--base", "base.safetensors", "--mask-from", "a.safetensors")


def test_intact_file_passes(run: Run, files: Path) -> None:
    expected = "out.safetensors matches its 2 inputs bit for bit (active-mean; 7 tensors, 84 B).\n"
    assert run("verify", "out.safetensors", *INPUTS, *EXTRAS) == (0, expected, "")
    code, stdout, _ = run("verify", "out.safetensors", *INPUTS, *EXTRAS, "--json")
    assert code == 0 and json.loads(stdout) == {"equal": True, "differences": []}


def test_modified_file_fails_and_lists_differences(run: Run, files: Path) -> None:
    data = bytearray((files / "out.safetensors").read_bytes())
    for number in range(7):
        data[-12 * number - 1] ^= 0x80  # Flip the sign of each tensor's last element.
    (files / "out.safetensors").write_bytes(data)
    code, stdout, stderr = run("verify", "out.safetensors", *INPUTS, *EXTRAS)
    assert (code, stdout) == (9, "")
    assert stderr.startswith(
        "spikemesh: out.safetensors does not match its inputs: 'w0' differs at element 2 (expected '0000c03f', found "
        "'0000c0bf'); 'w1' differs "
    )
    assert "; 'w4' differs " in stderr and "'w5'" not in stderr
    assert stderr.endswith(", and 2 more. Do not use this file. Run the merge again.\n")
    code, stdout, stderr = run("verify", "out.safetensors", *INPUTS, *EXTRAS, "--json")
    result = json.loads(stdout)
    assert code == 9 and result["equal"] is False and len(result["differences"]) == 7
    assert result["differences"][0] == {"tensor": "w0", "element": 2, "expected": "0000c03f", "actual": "0000c0bf"}

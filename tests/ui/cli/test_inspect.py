"""Test the table, JSON output and exit codes of `spikemesh inspect`."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from spikemesh.checkpoint import inspect, merge
from tests.checkpoint.files import Raw, f32, i64, to_torch_tensors, write_safetensors, write_torch
from tests.ui.cli.conftest import Run


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "60")  # The table must ignore this width.
    numbers = {"layers.0.a_rather_long_name_of_a_weight.weight": f32(1, 0, -2.5, float("inf"), shape=(2, 2))}
    write_safetensors(
        tmp_path / "a.safetensors", {**numbers, "step": Raw("I64", (), i64(3).data), "[red]x[/red]": f32(0)}
    )
    return tmp_path


def split_rows(stdout: str) -> list[list[str]]:
    return [line.split() for line in stdout.splitlines()]


def test_table_output(run: Run, files: Path) -> None:
    code, stdout, stderr = run("inspect", "a.safetensors")
    assert (code, stderr) == (0, "")
    assert split_rows(stdout)[:4] == [
        ["tensor", "dtype", "shape", "nonzero", "min", "max", "NaN", "infinite"],
        ["[red]x[/red]", "F32", "1", "0.00%", "0", "0"],
        ["layers.0.a_rather_long_name_of_a_weight.weight", "F32", "2x2", "75.00%", "-2.5", "1", "1"],
        ["step", "I64", "scalar", "100.00%", "3", "3"],
    ]
    content = inspect("a.safetensors").content_hash
    assert stdout.splitlines()[-1] == (
        f"a.safetensors: 3 tensors, 6 elements, 28 B, 66.67% nonzero, 1 non-finite; content hash {content}."
    )


def test_table_rows_are_cheap_to_format(run: Run, files: Path) -> None:
    """Regression: 20,000 rows took 30 s. Count function calls, which do not depend on the machine's speed."""

    def num_calls(num_tensors: int) -> int:
        write_safetensors(files / "many.safetensors", {f"layers.{i}.w": f32(1) for i in range(num_tensors)})
        events: list[str] = []
        sys.setprofile(lambda _frame, event, _what: events.append(event))
        try:
            run("inspect", "many.safetensors")
        finally:
            sys.setprofile(None)
        return events.count("call") + events.count("c_call")

    num_calls(10)  # Warm up the imports.
    assert num_calls(110) - num_calls(10) < 100 * 300


def test_json_output(run: Run, files: Path) -> None:
    code, stdout, _ = run("inspect", "a.safetensors", "--json")
    result = json.loads(stdout)
    assert code == 0 and result["merged"] is None and result["non_finite"] == 1 and result["size_bytes"] == 28
    assert result["tensors"][2] == {
        "name": "step",
        "dtype": "I64",
        "shape": [],
        "density": 1.0,
        "non_finite": 0,
        "nan": 0,
        "infinite": 0,
        "min": 3.0,
        "max": 3.0,
    }


def test_shows_the_sources_of_a_merge(run: Run, files: Path) -> None:
    write_safetensors(files / "b.safetensors", {"w": f32(1, 1)})
    write_safetensors(files / "c.safetensors", {"w": f32(2, -0.0)})
    merge(["b.safetensors", "c.safetensors"], out="out.safetensors", weights=[1, "0.5"], base="b.safetensors")
    content = inspect("b.safetensors").content_hash
    _, stdout, _ = run("inspect", "out.safetensors")
    lines = stdout.splitlines()[3:]
    assert lines[0] == f"Merged by active-mean from 2 checkpoints against the base {content[:16]}:"
    assert f"  weight 2  hash {content[:16]}" in lines
    result = json.loads(run("inspect", "out.safetensors", "--json")[1])["merged"]
    assert result["base"] == content and result["unchanged"] is True
    assert {source["weight"]: source["content_hash"] for source in result["sources"]} == {
        "2": content,
        "1": inspect("c.safetensors").content_hash,
    }
    with (files / "out.safetensors").open("r+b") as file:
        file.seek(-1, 2)
        file.write(b"\x3f")
    assert ", and modified since:" in run("inspect", "out.safetensors")[1]


def test_non_tensor_values_are_counted(run: Run, files: Path) -> None:
    write_torch(files / "a.pt", {**to_torch_tensors({"w": f32(1)}), "epoch": 1, "lr": 0.1})
    assert "Ignored in a.pt: epoch, lr (not a tensor)." in run("inspect", "a.pt")[1]
    assert json.loads(run("inspect", "a.pt", "--json")[1])["ignored"] == dict.fromkeys(["epoch", "lr"], "not a tensor")

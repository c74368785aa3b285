"""Errors carry their advice as remedies, which are worded for Python or for the command line."""

from __future__ import annotations

import ast
import doctest
import inspect
import pickle
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import spikemesh
from spikemesh import advice, checkpoint
from spikemesh.advice import Interface, Remedy, Task, describe_remedies, get_flag
from spikemesh.errors import CheckpointError, describe_error
from tests.checkpoint.files import f32, write_safetensors
from tests.test_docs_examples import get_flags
from tests.ui.cli.conftest import Run, run  # noqa: F401 - a fixture
from tests.ui.cli.test_advice import FLAG, PACKAGE, iter_strings

WITHOUT_FLAGS = ("checkpoint", "kernels", "run/monitor/health.py")
"""The parts of the package that name no flag and no subcommand. Add each part once it is converted."""


def list_modules(part: str) -> list[Path]:
    path = PACKAGE / part
    return sorted(path.rglob("*.py")) if path.is_dir() else [path]


def iter_messages(path: Path) -> Iterator[str]:
    """Yield the strings of a module, except for its docstrings."""
    tree = ast.parse(path.read_text())
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            node.value.value = None
    return iter_strings(tree)


@pytest.mark.parametrize("part", WITHOUT_FLAGS)
def test_converted_part_names_no_flag_or_subcommand(part: str) -> None:
    subcommand = re.compile(rf"spikemesh ({'|'.join(filter(None, get_flags()))})\b")
    for path in list_modules(part):
        found = [text for text in iter_messages(path) if FLAG.search(text) or subcommand.search(text)]
        assert not found, path


def find_remedy_options(part: str) -> set[str]:
    """Return the options that the remedies in `part` name. A remedy with a task has only a path."""
    names = set()
    for path in list_modules(part):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and ast.unparse(node.func) == "Remedy" and len(node.args) == 1:
                names |= {str(keyword.arg) for keyword in node.keywords}
    return names


def test_remedies_of_a_merge_name_options_that_exist() -> None:
    names = find_remedy_options("checkpoint")
    parameters = {*checkpoint.MergeKwargs.__annotations__}
    for function in (spikemesh.merge, checkpoint.replay):
        parameters.update(inspect.signature(function).parameters)
    assert len(names) > 10 and names <= parameters
    assert set(map(get_flag, names)) <= get_flags()["merge"]


@pytest.mark.parametrize(
    ("remedy", "in_python", "on_command_line"),
    [
        (Remedy("wait"), "Wait.", "Wait."),
        (
            Remedy("go", no_expand=True, dtype="f32"),
            "Go (no_expand=True, dtype='f32').",
            "Go (--no-expand --dtype f32).",
        ),
        (Remedy("go", take=["a.*=1", "b=2"]), "Go (take=['a.*=1', 'b=2']).", "Go (--take 'a.*=1' --take b=2)."),
        (Remedy("go", buckets=[...]), "Go (buckets=[...]).", "Go (--bucket)."),
        (Remedy("go", shard_bytes=None), "Go (shard_bytes=None).", "Go (omit --shard-size)."),
        (
            Remedy("look", Task.INSPECT, path=Path("my {file}")),
            "Look with `spikemesh.inspect('my {file}')`.",
            "Look with `spikemesh inspect 'my {file}'`.",
        ),
    ],
)
def test_wording(remedy: Remedy, in_python: str, on_command_line: str) -> None:
    assert describe_remedies([remedy], Interface.PYTHON) == in_python
    assert describe_remedies([remedy], Interface.COMMAND_LINE) == on_command_line


def test_example_in_the_docstring() -> None:
    failed, attempted = doctest.testmod(advice)
    assert attempted and not failed


def test_remedies_survive_pickling() -> None:
    error = CheckpointError("it exists.", Remedy("replace it", force=True))
    copy = pickle.loads(pickle.dumps(error))  # noqa: S301 - our own bytes
    assert str(copy) == "it exists. Replace it (force=True)."
    assert describe_error(copy, Interface.COMMAND_LINE) == "it exists. Replace it (--force)."


def test_each_caller_gets_advice_that_it_can_follow(tmp_path: Path, run: Run) -> None:  # noqa: F811
    source = tmp_path / "a.safetensors"
    write_safetensors(source, {"w": f32(1)})
    out = tmp_path / "out.safetensors"
    out.touch()
    assert "replace it (--force)" in run("merge", source, "-o", out)[2]
    assert "(--base)" in run("merge", source, "-o", tmp_path / "new", "--method", "task-arithmetic")[2]
    with pytest.raises(CheckpointError, match=r"replace it \(force=True\)") as raised:
        spikemesh.merge([source], out=out)
    spikemesh.merge([source], out=out, **raised.value.remedies[-1].options)
    assert out.stat().st_size > 0

"""Errors and events carry their advice as remedies, which are worded for Python or for the command line."""

from __future__ import annotations

import ast
import doctest
import inspect
import logging
import pickle
import re
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

import spikemesh
from spikemesh import advice, checkpoint
from spikemesh.advice import Interface, Remedy, Task, describe_remedies, format_task, get_flag
from spikemesh.errors import CheckpointError
from spikemesh.run.admin import execution
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.swarm.roles.admin import make_beyond_archive_error
from tests.checkpoint.files import f32, write_safetensors
from tests.test_docs_examples import get_commands, get_flags
from tests.ui.cli.conftest import Run, run  # noqa: F401 - a fixture
from tests.ui.cli.test_advice import FLAG, PACKAGE, iter_strings

MODULES = sorted(PACKAGE.rglob("*.py"))

OPTION_USERS = {
    "checkpoint": (spikemesh.merge, "merge"),
    "lm/create.py": (spikemesh.create, "init"),
    "lm/export": (spikemesh.export_hf, "export"),
    "run/admin": (spikemesh.Run.ban, "admin ban"),
}
"""The function and the subcommand whose options the remedies in each part name. Other parts name those of `join`."""

SINGLE_OPTION_USERS = {("swarm/roles/admin.py", "force"): (spikemesh.Run.rollback, "admin rollback")}
"""The same for single options, in modules whose other remedies are for `join`."""


def iter_messages(path: Path) -> Iterator[str]:
    """Yield the strings of a module, except for its docstrings."""
    tree = ast.parse(path.read_text())
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            node.value.value = None
    return iter_strings(tree)


def test_only_the_user_interface_names_flags_and_subcommands() -> None:
    subcommand = re.compile(rf"spikemesh ({'|'.join(filter(None, get_flags()))})\b")
    found = []
    for path in MODULES:
        if path.is_relative_to(PACKAGE / "ui") or path == PACKAGE / "advice.py":
            continue
        found += [(path, text) for text in iter_messages(path) if FLAG.search(text) or subcommand.search(text)]
    assert not found


def iter_remedy_options(path: Path) -> Iterator[str]:
    """Yield the options that the remedies in a module name. A remedy with a task has at most a path."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "Remedy":
            names = [keyword.arg for keyword in node.keywords if keyword.arg is not None]
            if len(node.args) == 1:
                yield from names
            else:
                assert names in ([], ["path"]), ast.unparse(node)


def get_python_options(function: Callable[..., object]) -> set[str]:
    """Return the options that `function` accepts in the form in which the advice writes them."""
    names = set(inspect.signature(function).parameters)
    if function is spikemesh.merge:
        names |= {*checkpoint.MergeKwargs.__annotations__, *inspect.signature(checkpoint.replay).parameters}
    names -= advice.NODE_OPTIONS
    if "options" in inspect.signature(function).parameters:
        saved = {name.replace("-", "_") for name in NodeConfig.__struct_encode_fields__}
        names |= advice.NODE_OPTIONS & saved
    return names


def test_remedies_name_options_that_exist_in_both_interfaces() -> None:
    flags = get_flags()
    checked = set()
    for path in MODULES:
        users = [user for part, user in OPTION_USERS.items() if path.is_relative_to(PACKAGE / part)]
        default = users[0] if users else (spikemesh.join, "join")
        for name in iter_remedy_options(path):
            function, subcommand = SINGLE_OPTION_USERS.get((path.relative_to(PACKAGE).as_posix(), name), default)
            assert name in get_python_options(function), path
            assert get_flag(name) in flags[subcommand], path
            checked.add(name)
    assert len(checked) > 20


@pytest.mark.parametrize("task", [task for task in Task if task is not Task.STOP])  # That one is a key press.
def test_command_of_each_task_parses(task: Task) -> None:
    program, *words = shlex.split(task.command.format(path="FOLDER"))
    num_name_words = 2 if words[0] == "admin" else 1
    command = get_commands()[" ".join(words[:num_name_words])]
    parser = command.make_parser(command.context_class(command))
    values, extra_words, _ = parser.parse_args(words[num_name_words:])
    missing = [param.name for param in command.params if param.required and not values.get(param.name)]
    assert (program, extra_words, missing) == ("spikemesh", [], [])


def resolve(node: ast.expr) -> Any:
    """Return the function or property that an expression ends with, and check the arguments of each call in it."""
    if isinstance(node, ast.Name):
        return {"spikemesh": spikemesh}[node.id]
    if isinstance(node, ast.Attribute):
        return getattr(resolve(node.value), node.attr)
    assert isinstance(node, ast.Call)
    function = resolve(node.func)
    is_method = "self" in inspect.signature(function).parameters
    arguments = [None, *node.args] if is_method else node.args
    inspect.signature(function).bind(*arguments, **{str(keyword.arg): None for keyword in node.keywords})
    result_types: dict[object, type] = {spikemesh.open: spikemesh.Run, spikemesh.Run.load_model: spikemesh.SpikingLM}
    return result_types.get(function, function)


@pytest.mark.parametrize("task", [task for task in Task if task.expression is not None])
def test_expression_of_each_task_fits_the_api(task: Task) -> None:
    expression = format_task(task, Interface.PYTHON, "my run").strip("`")
    assert resolve(ast.parse(expression, mode="eval").body) is not None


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
        (Remedy("go", train=False), "Go (train=False).", "Go (--no-train)."),
        (Remedy("go", keep_gb=...), "Go (options={'keep-gb': ...}).", "Go (--keep-gb)."),
        (Remedy("look", Task.STATUS), "Look with `spikemesh status FOLDER`.", "Look with `spikemesh status FOLDER`."),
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
    assert copy.word_for(Interface.COMMAND_LINE) == "it exists. Replace it (--force)."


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


def test_remedies_survive_the_reply_of_a_running_node() -> None:
    error = make_beyond_archive_error()
    reply = msgspec.msgpack.encode(execution._to_refusal(error))
    copy = execution._to_error(msgspec.msgpack.decode(reply, type=execution._Refusal))
    assert [copy.word_for(interface) for interface in Interface] == [error.word_for(i) for i in Interface]


def test_logged_warning_is_worded_for_the_command_line(run: Run, capsys: pytest.CaptureFixture[str]) -> None:  # noqa: F811
    run("--version")
    error = CheckpointError("it exists.", Remedy("replace it", force=True))
    logging.Logger("without handlers").warning("warning: %s", error)
    assert "warning: it exists. Replace it (--force)." in capsys.readouterr().err

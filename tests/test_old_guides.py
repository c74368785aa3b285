"""The examples in the guides of 3.1.0 still work, after the upgrade steps that the changelog gives.

Most of them need a network or hours, so they are checked against the parser and the signatures. The sessions of the
Python guide also run, in `test_docs_examples.py`.
"""

from __future__ import annotations

import ast
import doctest
import inspect
import pkgutil
import re
import shlex
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import pytest
import typer

import spikemesh
from spikemesh.lm.presets import PRESET_NAMES
from tests.test_docs_examples import OLD_GUIDES, ROOT, check_spikemesh_call, get_commands, iter_commands, read_sessions

UPGRADES = re.findall(r"^\| `(--preset \S+)` \| `(--preset \S+)`", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
VARIABLES = {"spikemesh": spikemesh, "run": spikemesh.Run, "node": spikemesh.Run, "swarm": spikemesh.Swarm}
"""What the examples' variables stand for."""


def upgrade(text: str) -> str:
    for old, new in UPGRADES:
        text = re.sub(rf"{old}(?=\s)", new, text)
    return text


def find_command_problems(arguments: list[str]) -> Iterator[str]:
    yield from check_spikemesh_call(arguments)
    preset = dict(pairwise(arguments)).get("--preset")
    if preset and not preset.endswith(".toml") and preset not in PRESET_NAMES:
        yield f"unknown preset {preset}"

    num_words = 2 if arguments[0] == "admin" else 1
    command = get_commands()[" ".join(arguments[:num_words])]
    _, surplus, _ = command.make_parser(typer.Context(command)).parse_args(arguments[num_words:])
    if surplus:
        yield f"surplus arguments {surplus}"


def resolve(node: ast.expr) -> Any:
    """Return the object of spikemesh that an expression names, or None if it names something else."""
    if isinstance(node, ast.Name):
        return VARIABLES.get(node.id)
    if isinstance(node, ast.Attribute):
        owner = resolve(node.value)
        if inspect.isclass(owner) and re.search(rf"self\.{node.attr}(: .*)? = ", inspect.getsource(owner)):
            return None  # Only instances have this attribute.
        if inspect.ismodule(owner) or inspect.isclass(owner):
            return getattr(owner, node.attr)
    return None


def check_python(source: str) -> None:
    """Raise `AttributeError` for a name that is gone, and `TypeError` for arguments that no longer fit."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute):
            resolve(node)
        if isinstance(node, ast.Call) and callable(function := resolve(node.func)):
            signature = inspect.signature(function)
            instance = [None] if "self" in signature.parameters else []
            signature.bind(*instance, *node.args, **{str(keyword.arg): None for keyword in node.keywords})


def test_commands_are_accepted() -> None:
    calls = list(iter_commands(upgrade(OLD_GUIDES), "spikemesh"))
    assert len(calls) > 100
    problems = [f"{shlex.join(call)}: {problem}" for call in calls for problem in find_command_problems(call)]
    assert problems == []


@pytest.mark.parametrize("command", ["init run --preset 1b", "pause one two", "init run --rounds=3"])
def test_outdated_command_is_found(command: str) -> None:
    assert next(find_command_problems(command.split()))


@pytest.mark.long
def test_python_examples_fit_the_signatures() -> None:
    scripts = re.findall(r"^```python\n(.*?)^```", OLD_GUIDES, re.MULTILINE | re.DOTALL)
    lines = [example.source for example in doctest.DocTestParser().get_examples(read_sessions(OLD_GUIDES))]
    assert scripts and lines
    for source in scripts + lines:
        check_python(source)


@pytest.mark.parametrize("source", ["spikemesh.start()", "run.kick('a')", "spikemesh.open('a', mode='r')"])
def test_outdated_python_is_found(source: str) -> None:
    with pytest.raises((AttributeError, TypeError)):
        check_python(source)


@pytest.mark.long
def test_entries_of_the_reference_exist() -> None:
    paths = re.findall(r"^::: (.+)", OLD_GUIDES, re.MULTILINE)
    assert paths
    for path in paths:
        pkgutil.resolve_name(path)

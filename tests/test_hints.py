"""The commands, flags, extras and files that hints and other messages name exist."""

from __future__ import annotations

import ast
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from spikemesh.run.config.node_config import DESCRIPTIONS
from tests.test_docs_examples import ROOT, get_flags

PACKAGE = ROOT / "src" / "spikemesh"
COMMANDS = PACKAGE / "ui" / "cli" / "commands"
EXTRAS = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
FLAG = re.compile(r"(?<![\w-])--[a-z][a-z-]*")
NAME = r"((?:admin )?[a-z][a-z-]*)\b"
COMMAND = re.compile(rf"`(spikemesh )?{NAME}([^`]*)`|(?:: |^ {{6,}}|(?<=X\n))(spikemesh ){NAME}(.*)", re.MULTILINE)
"""A command in backticks, after a colon, or on a line of its own. In backticks, the program's name is optional."""
OTHER_PROGRAMS = re.compile(
    r"(systemctl|journalctl|torchrun|pip install|uv tool install|zstd) .*"
    r"|--(index-url|upgrade|reinstall-package)\b|var\(--|--[\w-]+: |--series-"
)
"""Text with flags that are not ours, including CSS variables."""


def iter_strings(node: ast.AST) -> Iterator[str]:
    """Yield every string literal under `node`. The fields of an f-string become X."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(str(part.value) if isinstance(part, ast.Constant) else "X" for part in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    else:
        for child in ast.iter_child_nodes(node):
            yield from iter_strings(child)


def find_bad_names(source: str, subcommand: str) -> Iterator[str]:
    """Yield each name in `source` that does not exist. If it implements a subcommand, lone flags must belong to it."""
    flags = get_flags()
    own_flags = flags[subcommand] if subcommand else set().union(*flags.values())
    for text in iter_strings(ast.parse(source)):
        for match in COMMAND.finditer(text):
            program, name, arguments = match.groups()[:3] if match[2] else match.groups()[3:]
            if name in flags:
                yield from (f"{name} {flag}" for flag in FLAG.findall(arguments) if flag not in flags[name])
                text = text.replace(match[0], "")
            elif program:
                yield f"spikemesh {name}"
        yield from (flag for flag in FLAG.findall(OTHER_PROGRAMS.sub("", text)) if flag not in own_flags)
        yield from (
            path for path in re.findall(r"\b(?:docs|examples)/[\w/-]+\.\w+", text) if not (ROOT / path).exists()
        )
        yield from (name for name in re.findall(r"--set[ =]([a-z-]+)=", text) if name not in DESCRIPTIONS)
        yield from re.findall(r"""pip install ["']?spikemesh""", text)  # The package is not on PyPI.
    extras = re.findall(r"(?:require_extras|missing_packages)\(((?:\"\w+\"(?:, )?)+)|\"\.\[([\w,]+)\]\"", source)
    yield from (f"[{extra}]" for extra in re.findall(r"\w+", str(extras)) if extra not in EXTRAS)


def split_by_subcommand(path: Path) -> Iterator[tuple[str, str]]:
    """Yield the parts of the module at `path`, each with the subcommand that it implements, or "" if there is none."""
    source = path.read_text()
    if path.is_relative_to(PACKAGE / "checkpoint"):
        yield source, "merge"
    elif not path.is_relative_to(COMMANDS) or path.stem == "__init__":
        yield source, ""
    elif path == COMMANDS / "admin/steer.py":
        yield source, "admin steer"
    elif path == COMMANDS / "admin/door.py":
        yield source, ""
    elif path == COMMANDS / "admin/command.py":
        header, *commands = re.split(r"@admin\.command.*\n", source)
        yield header, ""
        for command in commands:
            yield command, f"admin {command.removeprefix('def ').partition('(')[0].replace('_', '-')}"
    else:
        yield source, path.relative_to(COMMANDS).with_suffix("").parts[0]


def test_recommended_names_exist() -> None:
    problems = {}
    for path in PACKAGE.rglob("*.py"):
        # The flags in these are those of uv, pip, git and nvidia-smi.
        if path in (PACKAGE / "utils/system/install.py", PACKAGE / "ui/site/packages.py", PACKAGE / "ui/site/git.py"):
            continue
        if found := sorted({name for part in split_by_subcommand(path) for name in find_bad_names(*part)}):
            problems[str(path.relative_to(PACKAGE))] = found
    assert problems == {}


@pytest.mark.parametrize(
    ("source", "problem"),
    [
        ('f"Run `spikemesh settings {folder}`."', "spikemesh settings"),
        ('f"start it with: spikemesh admin sync {folder} " "--bucket URL"', "admin sync --bucket"),
        ('"Run `spikemesh ban`."', "spikemesh ban"),
        ('"See `export --keep-gb`."', "export --keep-gb"),
        ('"Pass --bucket."', "--bucket"),
        ('"See docs/how-to/nothing.md."', "docs/how-to/nothing.md"),
        ('"pip install spikemesh[s3]"', "pip install spikemesh"),
        ('require_extras("node", "torch", what="this")', "[torch]"),
    ],
)
def test_bad_name_is_found(source: str, problem: str) -> None:
    assert [*find_bad_names(source, "status")] == [problem]

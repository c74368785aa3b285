"""The commands, flags, extras and files that hints and other messages name exist, and the commands parse."""

from __future__ import annotations

import ast
import re
import shlex
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
import typer

from spikemesh.run.config.node_config import DESCRIPTIONS, parse_options
from tests.test_docs_examples import ROOT, get_commands, get_flags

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


def iter_full_commands(source: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the arguments of each command to paste. One without arguments only names a command."""
    for text in iter_strings(ast.parse(source)):
        for match in COMMAND.finditer(text):
            program, name, arguments = match.groups()[:3] if match[2] else match.groups()[3:]
            if program and name in get_flags() and name != "admin" and arguments.strip():
                yield name, arguments


def find_parse_error(name: str, arguments: str) -> str | None:
    """Parse a command whose placeholders are in capitals, and return why it would be refused."""
    command = get_commands()[name]
    words = shlex.split(arguments.partition(" > ")[0], comments=True)
    if "--help" in words or (len(words) == 1 and words[0].startswith("-")):  # The latter only names an option.
        return None
    try:
        values, extra, _ = command.make_parser(typer.Context(command)).parse_args(args=[*words])
        assignments = values.get("assignments") or () if name in ("join", "config") else ()
        parse_options(text for text in assignments if not re.search("[A-Z]", text))
    except Exception as error:  # noqa: BLE001 - typer does not export the errors of its parser
        return str(error)
    if extra:
        return f"unexpected {extra[0]}"
    if any(value == "FOLDER" and key not in ("folder", "run", "model", "source") for key, value in values.items()):
        return "misplaced FOLDER"
    # A message may mention an option without the rest of its command. The field of an f-string may hold several words.
    is_mention = words[0].startswith("-") or "X" in words[-1]
    missing = [
        param.name
        for param in command.params
        if param.required and not isinstance(values.get(param.name), str | list | tuple)
    ]
    return f"missing {missing[0]}" if missing and not is_mention else None


def test_recommended_commands_parse() -> None:
    commands = {command for path in PACKAGE.rglob("*.py") for command in iter_full_commands(path.read_text("utf-8"))}
    assert len(commands) > 100
    assert {command: error for command in commands if (error := find_parse_error(*command))} == {}


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("admin rollback", "FOLDER --to-tokens"),
        ("admin invite", "FOLDER"),
        ("admin retract", "UPDATE FOLDER MORE --yes=1"),
        ("stop", "FOLDER now"),
        ("recover", "FOLDER BACKUP"),
        ("config", "FOLDER --set hours=9-5"),
    ],
)
def test_command_that_would_be_refused_is_found(name: str, arguments: str) -> None:
    assert find_parse_error(name, arguments)

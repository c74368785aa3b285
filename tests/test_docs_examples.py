"""The commands in the README and the documentation exist, and their Python examples run."""

from __future__ import annotations

import doctest
import re
import shlex
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import typer

import spikemesh
from spikemesh.lm.presets import DEFAULT_PRESET, load_preset, parse_overrides
from spikemesh.run.config.node_config import parse_options
from spikemesh.ui.cli import build_app

ROOT = Path(__file__).parent.parent
PAGES = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])
OLD_GUIDES = (ROOT / "tests" / "guides_3_1.txt").read_text()
SHELL_BLOCK = re.compile(r"^ *```(?:sh|bash|shell)\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
MAKEFILES = (ROOT / "Makefile").read_text() + (ROOT / ".ci" / "windows" / "targets.mk").read_text()
MAKE_TARGETS = set(re.findall(r"^([a-z][a-z0-9-]*):", MAKEFILES, re.MULTILINE))


@cache
def get_commands() -> dict[str, Any]:
    """Return each command by its words, such as "join" or "admin ban". The key "" is `spikemesh` itself."""
    app: Any = typer.main.get_command(build_app())
    admin_commands = {f"admin {name}": command for name, command in app.commands["admin"].commands.items()}
    return {"": app, **app.commands, **admin_commands}


@cache
def get_flags() -> dict[str, set[str]]:
    """Return the flags of each command in `get_commands`."""
    return {
        name: {"--help", *(flag for param in command.params for flag in (*param.opts, *param.secondary_opts))}
        for name, command in get_commands().items()
    }


def iter_commands(page: str, program: str) -> Iterator[list[str]]:
    """Yield the arguments of every call of `program` in a shell block, including calls in `$(...)` and in pipes."""
    for block in SHELL_BLOCK.findall(page):
        text = block.replace("\\\n", " ")
        for call in re.finditer(rf"(?:^|\$\(|[|;&] ) *(?:\S*/)?{program} ", text, re.MULTILINE):
            # A quoted argument may span lines. Outside quotes, a comment or a shell operator ends the call.
            arguments = re.match(r"""(?:"[^"]*"|'[^']*'|[^\n"'#|;&<>)])*""", text[call.end() :])
            assert arguments is not None
            yield shlex.split(arguments[0])


def check_spikemesh_call(arguments: list[str]) -> Iterator[str]:
    subcommand = "" if arguments[0].startswith("-") else arguments[0]
    if subcommand == "admin":
        subcommand = " ".join(arguments[:2]).removesuffix(" --help")
    if subcommand not in get_flags():
        yield f"unknown subcommand {subcommand}"
        return
    for flag in (word.partition("=")[0] for word in arguments if re.match(r"--?[a-z]", word)):
        if flag not in get_flags()[subcommand]:
            yield f"{subcommand} has no flag {flag}"
    if "--model" in arguments:  # It has other keys. The test of its guide runs the command.
        return
    if assignments := [value for flag, value in pairwise(arguments) if flag == "--set"]:
        preset = dict(pairwise(arguments)).get("--preset", DEFAULT_PRESET)
        try:
            if subcommand in ("join", "config"):
                parse_options(assignments)
            else:
                load_preset(DEFAULT_PRESET if preset.endswith(".toml") else preset, parse_overrides(assignments))
        except ValueError as error:
            yield str(error)


def find_problems(page: str) -> list[str]:
    """Describe each subcommand, flag, config key and make target in `page` that does not exist."""
    problems = [problem for call in iter_commands(page, "spikemesh") for problem in check_spikemesh_call(call)]
    make_calls = [*iter_commands(page, "make"), *map(shlex.split, re.findall(r"`make ([^`\n]+)`", page))]
    targets = [word for call in make_calls for word in call if "=" not in word and not word.startswith("-")]
    return problems + [f"unknown make target {target}" for target in targets if target not in MAKE_TARGETS]


@pytest.mark.parametrize("path", PAGES, ids=lambda path: path.relative_to(ROOT).as_posix())
def test_documented_commands_exist(path: Path) -> None:
    assert find_problems(path.read_text()) == []


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("spikemesh settings run", "unknown subcommand settings"),
        ("spikemesh admin kick run", "unknown subcommand admin kick"),
        ("spikemesh admin ban run --measure", "admin ban has no flag --measure"),
        (".venv/bin/spikemesh status run --force  # A comment.", "status has no flag --force"),
        ('spikemesh join "$(spikemesh ticket run --short)"', "ticket has no flag --short"),
        ('spikemesh generate run --prompt "a\n#b" \\\n    --recall notes', "generate has no flag --recall"),
        ("spikemesh init run --set model.width=8", "unknown config key 'model.width'"),
        ("make test && make tests ARGS='-k merge'", "unknown make target tests"),
    ],
)
def test_wrong_commands_are_found(command: str, problem: str) -> None:
    (found,) = find_problems(f"```sh\n{command}\n```\n")
    assert problem in found


def test_reference_shows_exactly_the_package_s_own_names() -> None:
    entries = re.findall(r"^::: .*\.(\w+)$", (ROOT / "docs" / "reference" / "api.md").read_text(), re.MULTILINE)
    assert sorted(entries) == sorted(spikemesh.__all__)


def read_sessions(page: str) -> str:
    return "\n".join(re.findall(r"^```pycon\n(.*?)^```", page, re.MULTILINE | re.DOTALL))


SESSIONS = {
    read_sessions(OLD_GUIDES.partition("# docs/how-to/python.md")[2].partition("\n# docs/")[0]): "3.1",
    read_sessions((ROOT / "docs" / "how-to" / "python.md").read_text()): "current",
}
"""While the guide has the same examples as in 3.1, they run only once."""


@pytest.mark.long
@pytest.mark.parametrize("session", SESSIONS, ids=SESSIONS.values())
def test_python_guide_examples_run(session: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    examples = doctest.DocTestParser().get_doctest(session, {}, "python.md", "docs/how-to/python.md", 0)
    failed, attempted = doctest.DocTestRunner().run(examples)
    assert failed == 0
    assert attempted >= 10

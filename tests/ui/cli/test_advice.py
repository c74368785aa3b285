"""The commands, flags, extras and files that messages recommend exist, and the advice fits the user's mistake."""

from __future__ import annotations

import ast
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

import spikemesh
from spikemesh.lm.model import ModelConfig, SpikingLM
from spikemesh.run.folder import RunFolder
from tests.checkpoint.files import f32, write_safetensors
from tests.test_docs_examples import ROOT, get_flags
from tests.ui.cli.conftest import Run
from tests.volunteers.join import create_fake_run

PACKAGE = ROOT / "src" / "spikemesh"
COMMANDS = PACKAGE / "ui" / "cli" / "commands"
EXTRAS = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
FLAG = re.compile(r"(?<![\w-])--[a-z][a-z-]*")
NAME = r"((?:admin )?[a-z]+)\b"
COMMAND = re.compile(rf"`(spikemesh )?{NAME}([^`]*)`|(?:: |^ {{6,}}|(?<=X\n))(spikemesh ){NAME}(.*)", re.MULTILINE)
"""A command in backticks, after a colon, or on a line of its own. In backticks, the program's name is optional."""
OTHER_PROGRAMS = re.compile(r"(systemctl|journalctl|torchrun) .*|var\(--|--[\w-]+: |--series-")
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


def find_bad_advice(source: str, subcommand: str) -> Iterator[str]:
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
        yield from re.findall(r"""pip install ["']?spikemesh""", text)  # The package is not on PyPI.
    extras = re.findall(r"(?:require_extras|missing_packages)\(((?:\"\w+\"(?:, )?)+)|\"\.\[([\w,]+)\]\"", source)
    yield from (f"[{extra}]" for extra in re.findall(r"\w+", str(extras)) if extra not in EXTRAS)


def get_subcommand(path: Path) -> str:
    """Return the subcommand that the module at `path` implements, or "" if there is none."""
    if not path.is_relative_to(COMMANDS) or path.stem == "__init__":
        return ""
    parts = path.relative_to(COMMANDS).with_suffix("").parts
    return " ".join(parts) if parts[0] == "admin" else parts[0]


def test_recommended_names_exist() -> None:
    problems = {}
    for path in PACKAGE.rglob("*.py"):
        if found := sorted(set(find_bad_advice(path.read_text(), get_subcommand(path)))):
            problems[str(path.relative_to(PACKAGE))] = found
    assert problems == {}


@pytest.mark.parametrize(
    ("source", "problem"),
    [
        ('f"Run `spikemesh settings {folder}`."', "spikemesh settings"),
        ('f"start it with: spikemesh admin sync {folder} " "--bucket URL"', "admin sync --bucket"),
        ('"Run `spikemesh ban`."', "spikemesh ban"),
        ('"See `export --data-shard`."', "export --data-shard"),
        ('"Pass --bucket."', "--bucket"),
        ('"See docs/how-to/nothing.md."', "docs/how-to/nothing.md"),
        ('"pip install spikemesh[s3]"', "pip install spikemesh"),
        ('require_extras("node", "torch", what="this")', "[torch]"),
    ],
)
def test_bad_advice_is_found(source: str, problem: str) -> None:
    assert [*find_bad_advice(source, "status")] == [problem]


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunFolder:
    """Create the run `runs/ada` in the current directory."""
    monkeypatch.chdir(tmp_path)
    return create_fake_run(tmp_path / "runs" / "ada")


@pytest.mark.parametrize("folder", ["runs/adam", "ada", "runs"])
def test_wrong_folder_leads_to_the_run(run: Run, node: RunFolder, folder: str) -> None:
    for subcommand in ("ticket", "status", "generate"):
        code, _, err = run(subcommand, folder)
        assert code == 3 and "did you mean runs/ada?" in err and f"init {folder}" not in err


def test_missing_folder_names_every_way_to_create_one(run: Run, node: RunFolder) -> None:
    err = run("ticket", "other")[2]
    assert "`spikemesh init " in err and "`spikemesh join " in err and "`spikemesh.attach`" in err
    assert "there is no folder 'runs/adam'" in run("doctor", "runs/adam")[2]
    assert "hf download" not in run("inspect", "runs/other")[2]


@pytest.mark.parametrize("weights", ["model.safetensors", "model-00001-of-00002.safetensors"])
def test_hugging_face_model_leads_to_transformers(run: Run, tmp_path: Path, weights: str) -> None:
    write_safetensors(tmp_path / weights, {"wte.weight": f32(1)})
    (tmp_path / "config.json").write_text('{"model_type": "gpt2"}')
    err = run("generate", tmp_path)[2]
    assert "spikemesh's own spiking models" in err and "transformers" in err and "spikemesh export" not in err


def test_column_is_recommended_only_where_it_works(run: Run, tmp_path: Path) -> None:
    model = SpikingLM(ModelConfig(d_model=32, d_ff=8)).save_pretrained(tmp_path)
    table = tmp_path / "rows.jsonl"
    table.write_text("".join(f'{{"body": "row {number} of the table"}}\n' for number in range(99)))
    evaluate = ("eval", model, "--data", table)
    assert "--column" in run(*evaluate)[2] and run(*evaluate, "--column", "body")[0] == 0
    code, _, err = run("demo", "--folder", tmp_path / "demo", "--data", table)
    assert code == 8 and "'body'" in err and "only the column 'text'" in err and "--column" not in err


def test_python_accepts_a_data_shard_as_the_messages_write_it(node: RunFolder) -> None:
    with spikemesh.join(node.path, data_shard="1/12", train=False, bind="127.0.0.1:0"):
        assert node.read_config().data_shard == "1/12"
    with pytest.raises(ValueError, match="expected a data shard I/N"):
        spikemesh.join(node.path, data_shard="12", train=False, bind="127.0.0.1:0")

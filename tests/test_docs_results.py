"""The figures in the README and the documentation are those that `make results` generates from benchmarks/results."""

from __future__ import annotations

import itertools
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from docs.results import FIGURE, FigureError, Result, find_changes, main, render_line

ROOT = Path(__file__).parent.parent
DOCUMENTS = {path.stem: json.loads(path.read_text()) for path in (ROOT / "benchmarks" / "results").glob("*.json")}

EXAMPLES = {
    "a:loss": Result(1.0, "nats per byte"),
    "a:small": Result(2e9, "bytes"),
    "a:large": Result(3e9, "bytes"),
    "b:cost": Result(-0.0123, "share"),
}


def test_make_results_changes_nothing() -> None:
    assert list(find_changes(ROOT)) == [], "Run `make results`."


def test_every_table_of_results_is_generated() -> None:
    lines = (ROOT / "docs" / "benchmarks" / "index.md").read_text().splitlines()
    headers = {line for line, next_line in itertools.pairwise(lines) if next_line.startswith("|--")}
    rows = [line for line in lines if line.startswith("| ") and line not in headers]
    typed_rows = [row for row in rows if "<!--" not in row]
    assert typed_rows == []


@pytest.mark.parametrize("name", ["README.md", "docs/benchmarks/index.md"])
def test_every_loss_in_a_sentence_is_generated(name: str) -> None:
    text = re.sub(rf"-->{FIGURE}( \|.*)?", "", (ROOT / name).read_text())
    typed = re.findall(r"(?<!up to )\b\d+\.\d+ (?:bpb|bits per byte|nats)", text)
    assert typed == []


@pytest.mark.parametrize(
    ("template", "old", "new"),
    [
        ("It is <!--a:loss;bpb-->{}, or less.", "0.000", "1.443"),
        ("It takes <!--a:large;MB-->{} MB.", "7", "3,000"),
        ("It takes <!--a:small;GB-->{} GB.", "9.9", "2.0"),
        ("It costs <!--b:cost;%-->{}.", "0.0", "-1.2"),
        ("At most <!--a:{{small,large}};GB;max-->{} GB.", "0", "3"),
        ("| both | <!--a:{{s*,large}};GB;sum-->{} |", "0", "5"),
        ("| size | <!--a:{{small,large}};GB-->{} |", "0.0 | 0", "2.0 | 3.0"),
    ],
)
def test_figure_is_rewritten_once(template: str, old: str, new: str) -> None:
    assert render_line(template.format(old), EXAMPLES) == template.format(new)
    assert render_line(template.format(new), EXAMPLES) == template.format(new)


@pytest.mark.parametrize(
    "line",
    [
        "A <!--a:{loss,absent}-->1",
        "A <!--a:loss;furlongs-->1",
        "A <!--a:loss--> 1",
        "A <!--a:{small,large}-->1",
        "| a | <!--a:{small,large}-->1 |",
        "| a | <!--a:loss-->1 | 2 | 3 |",
    ],
)
def test_comment_that_does_not_fit_is_refused(line: str) -> None:
    with pytest.raises(FigureError):
        render_line(line, EXAMPLES)


def test_missing_result_is_named_before_any_page_is_written(tmp_path: Path) -> None:
    results = tmp_path / "benchmarks" / "results"
    results.mkdir(parents=True)
    line = {"name": "size", "value": 2, "unit": "MB"}
    (results / "a.json").write_text(json.dumps({"results": [line]}))
    readme = tmp_path / "README.md"
    readme.write_text("It is <!--a:size-->1.\n")
    page = tmp_path / "docs" / "page.md"
    page.parent.mkdir()
    page.write_text("# Title\nIt is <!--a:absent-->1.\n")

    with pytest.raises(SystemExit, match=r"docs/page\.md:2: .*a:absent"):
        main(tmp_path)
    assert readme.read_text() == "It is <!--a:size-->1.\n"

    page.unlink()
    main(tmp_path)
    assert readme.read_text() == "It is <!--a:size-->2.\n"


@pytest.mark.long
def test_make_results_does_not_import_torch() -> None:
    script = "import sys, docs.results as r; r.find_changes(r.ROOT); assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", script], cwd=ROOT, check=True)


@pytest.mark.parametrize("stem", sorted(DOCUMENTS))
def test_results_name_their_command_commit_date_and_hardware(stem: str) -> None:
    document = DOCUMENTS[stem]
    assert document["command"].startswith("python -m benchmarks ")
    assert re.fullmatch(r"[0-9a-f]{8,}(-dirty)?", document["commit"])
    assert document["date"] and document["hardware"]["cpu"]

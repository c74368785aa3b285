"""The figures in the README and the documentation are those that `make results` generates from benchmarks/results."""

from __future__ import annotations

import itertools
import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import pytest

from docs.results import (
    FIGURE,
    FigureError,
    Result,
    expand_braces,
    find_changes,
    load_results,
    main,
    render_line,
    select,
)

ROOT = Path(__file__).parent.parent
PAGE = (ROOT / "docs" / "benchmarks" / "index.md").read_text()
DOCUMENTS = {path.stem: json.loads(path.read_text()) for path in (ROOT / "benchmarks" / "results").glob("*.json")}
RESULTS = load_results(ROOT / "benchmarks" / "results")

EXAMPLES = {
    "a:loss": Result(1.0, "nats per byte", None, holds=True),
    "a:small": Result(2e9, "bytes", 2.5e9, holds=True),
    "a:large": Result(3e9, "bytes", 2.5e9, holds=False),
    "b:cost": Result(-0.0123, "share", 0.035, holds=True),
}


def test_make_results_changes_nothing() -> None:
    assert list(find_changes(ROOT)) == [], "Run `make results`."


@pytest.mark.parametrize("name", ["README.md", "docs/benchmarks/index.md"])
def test_every_table_of_results_is_generated(name: str) -> None:
    lines = (ROOT / name).read_text().splitlines()
    headers = {line for line, next_line in itertools.pairwise(lines) if next_line.startswith("|--")}
    rows = [line for line in lines if line.startswith("| ") and line not in headers]
    typed_rows = [row for row in rows if "<!--" not in row]
    assert typed_rows == []


@pytest.mark.parametrize("name", ["README.md", "docs/benchmarks/index.md", "docs/claims.md"])
def test_every_loss_and_bold_figure_in_a_sentence_is_generated(name: str) -> None:
    text = re.sub(rf"-->{FIGURE}( \|.*)?", "", (ROOT / name).read_text())
    typed = re.findall(r"\*\*-?[\d.,]+\*\*|(?<!up to )\b\d+\.\d+ (?:bpb|bits per byte|nats)", text)
    assert typed == []


def test_exactly_the_missed_targets_are_listed() -> None:
    section = PAGE.partition("## Missed targets")[2].partition("\n## ")[0]
    listed = {name for pattern in re.findall(r"<!--missed=(\S+?)-->", section) for name in expand_braces(pattern)}
    missed = {name for name, result in RESULTS.items() if not result.holds}
    assert listed == missed, "Update the section 'Missed targets' of docs/benchmarks/index.md."


@pytest.mark.parametrize(
    ("template", "old", "new"),
    [
        ("It is <!--a:loss;bpb-->{}, or less.", "0.000", "1.443"),
        ("It takes <!--a:large;MB-->{} MB.", "7", "**3,000**"),
        ("It takes <!--a:small;GB-->{} GB.", "**9.9**", "2.0"),
        ("It costs <!--b:cost;%-->{}.", "0.0", "-1.2"),
        ("The target is <!--b:cost;%;target-->{} %.", "3", "3.5"),
        ("At most <!--a:{{small,large}};GB;max-->{} GB.", "0", "**3**"),
        ("| both | <!--a:{{s*,large}};GB;sum-->{} |", "0", "**5**"),
        ("| size | <!--a:{{small,large}};GB-->{} |", "0.0 | 0 | ≤ 9", "2.0 | **3.0** | ≤ 2.5"),
        ("| loss | <!--a:loss-->{}|", "0.0 | ≤ 9 ", "1.0 | "),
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
        "A <!--a:loss;target-->1",
        "A <!--a:{small,large}-->1",
        "| a | <!--a:{small,large}-->1 |",
        "| a | <!--a:loss-->1 | 2 | 3 |",
        "| a | <!--{a:small,b:cost}-->1 | 2 | ≤ 3 |",
    ],
)
def test_comment_that_does_not_fit_is_refused(line: str) -> None:
    with pytest.raises(FigureError):
        render_line(line, EXAMPLES)


def test_missing_result_is_named_before_any_page_is_written(tmp_path: Path) -> None:
    results = tmp_path / "benchmarks" / "results"
    results.mkdir(parents=True)
    line = {"name": "size", "value": 2, "unit": "MB", "target": None, "holds": True}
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


def test_sealers_and_buckets_do_not_change_the_outcome_of_a_partition() -> None:
    losses = defaultdict[str, set[float]](set)
    for line in DOCUMENTS["partitions.matrix"]["results"]:
        losses[re.sub(r"\.(gossip|bucket)\..*", "", line["name"])].add(line["value"])
    assert all(len(values) == 1 for values in losses.values())


@pytest.mark.parametrize("stem", sorted(DOCUMENTS))
def test_results_name_their_command_date_and_hardware(stem: str) -> None:
    document = DOCUMENTS[stem]
    benchmark = stem.partition(".")[0]
    assert document["command"].startswith(f"python -m benchmarks {benchmark} ")
    assert document["date"] and document["hardware"]["cpu"]
    if benchmark in ("neuron_kernels", "accumulate"):
        assert stem == f"{benchmark}.{document['set']}"


def test_merge_invariance_claims_match_the_results() -> None:
    laws = "{order,repeat,copy,grouping}"
    prefix = "merge_checkpoints.avx2:laws"
    assert all(result.value == 0 for result in select(f"{prefix}.spikemesh.{laws}.different_files", RESULTS))
    for tool in ("crdt_merge", "crdt_merge_crdt", "mergekit_linear", "mergekit_ties"):
        names = expand_braces(f"{prefix}.{tool}.{laws}.different_values")
        assert any(RESULTS[name].value != 0 for name in names if name in RESULTS), tool
    ours, theirs = select(f"{prefix}.{{spikemesh,mergekit_linear}}.dilution", RESULTS)
    assert ours.value == 0 and round(theirs.value, 1) == 0.5

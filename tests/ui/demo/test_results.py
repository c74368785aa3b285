"""Tests of the demo's final check and summary, and of running it again in the same folder."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from spikemesh.errors import SpikemeshError
from spikemesh.lm.data import Corpus
from spikemesh.run.folder import RunFolder
from spikemesh.ui.demo.baselines import Baseline, Baselines
from spikemesh.ui.demo.results import Results, WorkerResult, describe_results, evaluate_demo
from spikemesh.ui.demo.runner import DemoOptions
from spikemesh.ui.demo.swarm import GUEST, LATE, NAMES
from tests.ui.cli.conftest import Run, run  # noqa: F401
from tests.ui.demo.statistics import EQUAL, OTHER, make_statistics

RESULTS = Results(
    seed=0,
    num_updates=9,
    num_parameters=1000,
    density=0.25,
    workers=[
        WorkerResult(
            name=name,
            role="guest" if name == GUEST else "member",
            digest=EQUAL,
            num_rounds=4,
            num_updates=3,
            num_tokens=9,
            num_bytes=25,
            num_starts=1,
            peak_rss_bytes=1,
        )
        for name in NAMES
    ],
    loss_nats=1.25,
    bigram_loss_nats=2.5,
    encoded_bytes_per_parameter=0.25,
    transport_bytes_per_parameter=0.3,
    sample="def f():\n\x1b[2J\u202e",
)


FINISHED = {
    "demo.json": msgspec.json.encode(DemoOptions(seed=0, data="/books")),
    "report.json": msgspec.json.encode(RESULTS),
}


def write_files(folder: Path, files: dict[str, bytes]) -> None:
    for name, content in files.items():
        (folder / name).write_bytes(content)


def read_files(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.parametrize("options", [[], ["--data", "/books"]])
def test_finished_demo_prints_its_results_safely(options: list[str], tmp_path: Path, run: Run) -> None:  # noqa: F811
    write_files(tmp_path, FINISHED)
    code, out, _ = run("demo", "--folder", tmp_path, *options)
    assert code == 0 and EQUAL[:12] in out and "\ufffd[2J\ufffd" in out and "--compare" in out
    assert read_files(tmp_path) == FINISHED


REFUSALS = {
    "interrupted": ({"demo.json": FINISHED["demo.json"]}, [], "--fresh"),
    "other seed": (FINISHED, ["--seed", "1"], "--fresh"),
    "other data": (FINISHED, ["--data", "/code"], "--fresh"),
    "corrupt report": (FINISHED | {"report.json": b"\xff"}, [], "--fresh"),
    "missing data": (FINISHED, ["--fresh", "--data", "/no/such/data"], "/no/such/data"),
    "no demo": ({"notes.txt": b"mine"}, [], "--folder"),
    "no demo, fresh": ({"notes.txt": b"mine"}, ["--fresh"], "--folder"),
}


@pytest.mark.parametrize(("files", "options", "named"), REFUSALS.values(), ids=REFUSALS)
def test_a_refused_folder_is_unchanged(
    files: dict[str, bytes],
    options: list[str],
    named: str,
    tmp_path: Path,
    run: Run,  # noqa: F811
) -> None:
    write_files(tmp_path, files)
    code, _, err = run("demo", "--folder", tmp_path, "--preset", "tiny", "--no-dashboard", *options)
    assert code != 0 and named in err
    assert read_files(tmp_path) == files


def test_public_dashboard_without_token_is_refused_before_writing(tmp_path: Path, run: Run) -> None:  # noqa: F811
    code, _, err = run("demo", "--folder", tmp_path / "demo", "--preset", "tiny", "--dashboard-bind", "192.0.2.1:0")
    assert code == 2 and "token" in err and not (tmp_path / "demo").exists()


@pytest.mark.parametrize(("centralized_nats", "closed"), [(1.0, "75 %"), (2.0, ""), (3.0, "")])
def test_gap_is_shown_only_if_centralized_training_is_better(centralized_nats: float, closed: str) -> None:
    single, centralized = (Baseline(loss_nats=loss, num_tokens=1, num_bytes=3) for loss in (2.0, centralized_nats))
    results = msgspec.structs.replace(RESULTS, baselines=Baselines(single_worker=single, centralized=centralized))
    rows = dict(describe_results(results))
    assert "Centralized" in rows and rows.get("Gap closed", "")[:4] == closed


def test_results_name_the_guest_and_its_credit() -> None:
    text = dict(describe_results(RESULTS))["Guest"]
    assert GUEST in text and "3 of its 4 updates" in text and "20 %" in text


def test_differing_final_digests_fail_the_demo(tmp_path: Path) -> None:
    for name in NAMES:
        (tmp_path / name).mkdir()
        RunFolder(tmp_path / name).write_statistics(make_statistics(OTHER if name == LATE else EQUAL))
    with pytest.raises(SpikemeshError, match="same digest"):
        evaluate_demo(tmp_path, Corpus.load(__file__), seed=0)

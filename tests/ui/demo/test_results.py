"""Tests of the demo's final check and summary."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from spikemesh.errors import SpikemeshError
from spikemesh.lm.data import Corpus
from spikemesh.lm.data.discovery import Document
from spikemesh.run.folder import RunFolder
from spikemesh.ui.demo.baselines import Baseline, Baselines
from spikemesh.ui.demo.results import Results, WorkerResult, describe_results, evaluate_demo
from spikemesh.ui.demo.state import DemoState
from spikemesh.ui.demo.swarm import LATE, NAMES
from tests.ui.cli.conftest import Run, run  # noqa: F401
from tests.ui.demo.statistics import EQUAL, OTHER, make_statistics

RESULTS = Results(
    seed=0,
    num_rounds=9,
    full_rounds=48,
    num_parameters=1000,
    density=0.25,
    workers=[WorkerResult(name=name, digest=EQUAL, num_tokens=9, num_starts=1, peak_rss_bytes=1) for name in NAMES],
    loss_nats=1.25,
    bigram_loss_nats=2.5,
    encoded_bytes_per_parameter=0.25,
    transport_bytes_per_parameter=0.3,
    sample="def f():\n\x1b[2J\u202e",
)


def test_finished_demo_prints_its_results_safely(tmp_path: Path, run: Run) -> None:  # noqa: F811
    (tmp_path / "report.json").write_bytes(msgspec.json.encode(RESULTS))
    code, out, _ = run("demo", "--folder", tmp_path)
    assert code == 0 and "9 of 48 rounds" in out and "\ufffd[2J\ufffd" in out and "--compare" in out
    assert [path.name for path in tmp_path.iterdir()] == ["report.json"]


def test_public_dashboard_without_token_is_refused_before_writing(tmp_path: Path, run: Run) -> None:  # noqa: F811
    code, _, err = run("demo", "--folder", tmp_path / "demo", "--preset", "tiny", "--dashboard-bind", "192.0.2.1:0")
    assert code == 2 and "token" in err and not (tmp_path / "demo").exists()


@pytest.mark.parametrize(("centralized_nats", "closed"), [(1.0, "75 %"), (2.0, ""), (3.0, "")])
def test_gap_is_shown_only_if_centralized_training_is_better(centralized_nats: float, closed: str) -> None:
    single, centralized = (Baseline(loss_nats=loss, num_tokens=1) for loss in (2.0, centralized_nats))
    results = msgspec.structs.replace(RESULTS, baselines=Baselines(single_worker=single, centralized=centralized))
    rows = dict(describe_results(results))
    assert "Centralized" in rows and rows.get("Gap closed", "")[:4] == closed


def test_differing_final_digests_fail_the_demo(tmp_path: Path) -> None:
    for name in NAMES:
        (tmp_path / name).mkdir()
        RunFolder(tmp_path / name).write_statistics(make_statistics(OTHER if name == LATE else EQUAL))
    with pytest.raises(SpikemeshError, match="same digest"):
        evaluate_demo(tmp_path, DemoState(seed=0), Corpus.from_documents([Document("a.py", b"import this\n" * 999)]))

"""Tests with volunteer processes that communicate only through a bucket."""

from __future__ import annotations

from pathlib import Path

import pytest

from spikemesh.run.folder import RunFolder
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess, have_converged
from tests.s3_server import make_bucket, s3_server, use_s3
from tests.ui.cli.conftest import Run
from tests.volunteers.processes import wait_for


@pytest.mark.parametrize("kind", ["folder", "s3"])
def test_two_nodes_converge_through_bucket(
    kind: str, tmp_path: Path, text: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    with s3_server() as endpoint:
        use_s3(monkeypatch, endpoint)
        bucket = str(tmp_path / "shared") if kind == "folder" else make_bucket("run")
        assert run("init", tmp_path / "one", "--preset", "tiny", "--data", text, "--bucket", bucket)[0] == 0
        ticket = run("ticket", tmp_path / "one")[1].strip()
        options = ["--data", str(text), "--bind", "127.0.0.1:0", "--threads", "1", "--data-shard"]
        first = NodeProcess(RunFolder(tmp_path / "one"), [*options, "0/2"])
        # A local path is only valid on one machine, so the ticket does not include it.
        bucket_options = ["--bucket", bucket] if kind == "folder" else []
        second = NodeProcess(RunFolder(tmp_path / "two"), [*options, "1/2", *bucket_options])
        with LocalSwarm([first, second]) as swarm:
            second.start(ticket)  # The bucket is enough to join before the founder starts.
            first.start(str(first.folder.path))
            wait_for(lambda: have_converged([member.statistics() for member in swarm]), [first, second])
            all_statistics = [member.statistics() for member in swarm]
    for statistics in all_statistics:
        assert statistics is not None
        assert statistics.num_peers == 0 and statistics.num_workers == 2
        assert statistics.buckets[0].error is None and statistics.buckets[0].num_downloaded > 0
        assert statistics.buckets[0].url.startswith(bucket)
    assert bucket not in ticket and RunFolder(tmp_path / "two").read_config().bucket == (bucket,)


def test_bucket_without_the_run_is_reported(tmp_path: Path, text: Path, run: Run) -> None:
    assert run("init", tmp_path / "one", "--preset", "tiny", "--data", text, "--bucket", tmp_path / "shared")[0] == 0
    join = ("join", run("ticket", tmp_path / "one")[1].strip(), "--data", text, "--bind", "127.0.0.1:0")
    code, _, err = run(*join, "--folder", tmp_path / "two", "--bucket", tmp_path / "empty")
    assert code == 4, err
    code, _, err = run(*join, "--folder", tmp_path / "three", "--bucket", "s3://key:secret@name/run")
    assert code == 2 and "Do not put credentials" in err
    assert not (tmp_path / "three").exists()

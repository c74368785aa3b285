"""End-to-end tests of the command line, with real processes, loopback sockets and signals."""

from __future__ import annotations

import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from spikemesh import join
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.swarm.store import Store
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess, have_converged
from testbed import hang
from testbed.hang import HANG_S
from testbed.machine import needs_posix
from testbed.volunteers.processes import ControlledVolunteer, wait_for
from tests.run.moderated import create_tiny_run
from tests.shared import build_once
from tests.support.cli_process import CliProcess
from tests.ui.cli.conftest import Run

pytestmark = pytest.mark.long


def spikemesh(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "spikemesh", *arguments]
    return subprocess.run(command, capture_output=True, encoding="utf-8", timeout=HANG_S)


def make_worker(root: Path, number: int, text: Path) -> ControlledVolunteer:
    options = ["--data", str(text), "--bind", "127.0.0.1:0", "--threads", "1"]
    return ControlledVolunteer(root / f"node-{number}", options, step_s=None)


def count_rounds(member: NodeProcess) -> int:
    statistics = member.statistics()
    return statistics.num_own_updates if statistics is not None else 0


def get_error_line(stderr: str) -> str:
    lines = stderr.strip().splitlines()
    assert len(lines) == 1, stderr
    assert lines[0].startswith("spikemesh: ")
    return lines[0]


def train_swarm(root: Path, text: Path) -> None:
    """Train a run with three workers, of which one is killed and restarted, and a fourth that joins late."""
    create_tiny_run(root / "node-0", text, rounds=30)
    members = [make_worker(root, number, text) for number in range(4)]
    first, second, third, late = members
    with LocalSwarm([*members]):
        for member in (first, second, third):
            member.hold(after=2)  # Keep the run from finishing before all have started.
        first.start(str(first.folder.path))
        second.start(first.wait_for_ticket())
        third.start(second.wait_for_ticket())
        wait_for(lambda: all(m.is_held for m in (first, second, third)), members)
        second.kill()
        published = count_rounds(second)
        second.start(str(second.folder.path), reset_status=False)
        late.start(third.wait_for_ticket())
        for member in (second, late):
            member.wait_for_ticket()
        for member in members:
            member.release()
        wait_for(lambda: have_converged([m.statistics() for m in members]), members)
        statistics = [m.statistics() for m in members]
        assert len({s.digest for s in statistics if s}) == 1
        assert count_rounds(second) >= published
        assert statistics[1] is not None and statistics[1].num_starts == 2
        assert statistics[3] is not None and statistics[3].role == "member"


@pytest.fixture(scope="module")
def finished_run(tmp_path_factory: pytest.TempPathFactory, text: Path) -> Path:
    return build_once(tmp_path_factory, "finished-swarm", lambda root: train_swarm(root, text))


def test_models_are_identical_after_kill_and_late_join(finished_run: Path) -> None:
    models = [read_merged_weights(finished_run / f"node-{n}").theta.tobytes() for n in range(4)]
    assert len(set(models)) == 1
    logs = [path.read_text("utf-8") for path in finished_run.glob("*/events.jsonl")]
    assert len(logs) == 4 and not any("withheld" in log for log in logs)


def test_join_resumes_after_ctrl_c_and_exits_with_code_0(finished_run: Path, tmp_path: Path, text: Path) -> None:
    """The fixture has stopped this node with SIGINT too. The copy forgets its peers, or it would wait for them."""
    shutil.copytree(finished_run / "node-2", tmp_path / "node", ignore=shutil.ignore_patterns("peers.json"))
    before = RunFolder(finished_run / "node-2").read_statistics()
    process = CliProcess("join", tmp_path / "node", "--data", text, "--bind", "127.0.0.1:0")
    process.read_until("still serving")
    process.send_signal(signal.SIGINT)
    rest = process.communicate(timeout=HANG_S)[0]
    assert process.returncode == 0
    assert before is not None and before.digest in rest


def test_second_process_in_same_folder_is_rejected(finished_run: Path, tmp_path: Path) -> None:
    shutil.copytree(finished_run / "node-0", tmp_path / "node")
    with Store.open(tmp_path / "node"):
        result = spikemesh("join", str(tmp_path / "node"))
    assert result.returncode == 7
    assert str(tmp_path / "node") in get_error_line(result.stderr)


def test_invalid_ticket_is_reported(tmp_path: Path, run: Run) -> None:
    for ticket in ("nonsense", "spikemesh1abcdef", tmp_path / "nowhere"):
        code, _, err = run("join", ticket, "--folder", tmp_path / "node")
        assert code == 3 and "ticket" in get_error_line(err)
        assert not (tmp_path / "node").exists()
    (tmp_path / "empty").mkdir()
    code, _, err = run("join", tmp_path / "empty")
    assert code == 3 and "spikemesh init" in get_error_line(err)


@needs_posix("resource limits")
@pytest.mark.skipif(sys.platform == "darwin", reason="needs to limit a running process")
def test_full_disk_is_reported_and_loses_no_records(tmp_path: Path, text: Path) -> None:
    """A file size limit simulates a full disk. Once it is lifted, the node resumes."""
    import resource

    node = create_tiny_run(tmp_path / "node", text, rounds=1 << 20)
    command = [sys.executable, "-m", "spikemesh", "join", str(node.path), "--exit-on-eof"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        await_progress(process, lambda: bool(node.log()))
        before = node.log()
        resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (4096, 4096))
        assert process.wait(HANG_S) == 5
        assert process.stderr is not None and "No space left" in get_error_line(process.stderr.read())
    num_updates = len(node.log())
    with join(node):
        hang.wait_until(lambda: len(node.log()) > num_updates, node.statistics)
    assert node.log()[: len(before)] == before


def await_progress(process: subprocess.Popen[str], condition: Callable[[], bool]) -> None:
    hang.wait_until(lambda: condition() or process.poll() is not None, lambda: "the process to make progress")
    assert process.poll() is None, process.communicate()


@pytest.mark.parametrize("name", ["blobs/{hash:.2}/{hash}", "genesis.msgpack", "identity.key"])
def test_corrupt_store_is_reported(finished_run: Path, tmp_path: Path, run: Run, name: str) -> None:
    folder = tmp_path / "node"
    shutil.copytree(finished_run / "node-1", folder)
    shutil.rmtree(folder / "backup")  # The node can then neither restore a file nor ask a peer for it.
    (folder / "peers.json").unlink()
    path = folder / name.format(hash=RunFolder(folder).read_genesis().init_hash.hex())
    data = path.read_bytes()
    path.write_bytes(data[:-1] + bytes([data[-1] ^ 1]) if "blobs" in name else data[:-1])
    before = {path: path.read_bytes() for path in folder.rglob("*.safetensors")}
    code, _, err = run("join", folder, "--bind", "127.0.0.1:0", "--set=for=1m")
    assert code == 6, err
    get_error_line(err)
    assert before == {path: path.read_bytes() for path in folder.rglob("*.safetensors")}

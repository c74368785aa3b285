"""Tests of a node on a volunteer's own computer: its default folder, its name, its statement, and `spikemesh stop`."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import spikemesh
from spikemesh.errors import SpikemeshError, TicketError
from spikemesh.notices import Code, Notice
from spikemesh.run import stop
from spikemesh.run.default_folder import NODES_VARIABLE, find_default_folder
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.codec import encode_ticket
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.transport import PeerAddress
from spikemesh.ui.cli.name_prompt import ask_for_name
from spikemesh.utils.files.lock import folder_lock, is_locked
from spikemesh.utils.system.power import POWER_VARIABLE
from testbed import hang
from testbed.hang import HANG_S
from testbed.machine import needs_posix
from testbed.volunteers.join import create_fake_run
from tests.ui.cli.conftest import Run, run  # noqa: F401  a command in this process

SPIKEMESH = sys.executable, "-m", "spikemesh"
FOLLOW = "--no-train", "--bind", "127.0.0.1:0"
SILENT_TICKET = encode_ticket(bytes(32), [PeerAddress(id=Identity(bytes(31) + b"\1").id, addresses=("127.0.0.1:9",))])


@pytest.fixture(autouse=True)
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv(NODES_VARIABLE, str(tmp_path / "nodes"))
    return tmp_path / "nodes"


@pytest.fixture
def ticket(tmp_path: Path) -> Iterator[str]:
    with spikemesh.join(create_fake_run(tmp_path / "founder").path, train=False, bind="127.0.0.1:0") as founder:
        yield founder.ticket


@contextmanager
def start_join(*arguments: str, cwd: Path) -> Iterator[subprocess.Popen[str]]:
    command = [*SPIKEMESH, "join", *arguments]
    pipe = subprocess.PIPE
    with subprocess.Popen(
        command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, encoding="utf-8", cwd=cwd
    ) as node:
        try:
            yield node
        finally:
            node.kill()


def read_until(node: subprocess.Popen[str], words: str) -> str:
    output = ""
    while words not in output:
        line = node.stdout.readline()
        assert line, output
        output += line
    return output


def test_default_folder_is_the_only_running_node_or_else_the_only_one(nodes: Path) -> None:
    with pytest.raises(TicketError, match="there is no node"):
        find_default_folder()
    first = create_fake_run(nodes / "first").path
    (nodes / "connecting").mkdir()
    assert find_default_folder() == first
    with folder_lock(nodes / "connecting"):
        assert find_default_folder() == nodes / "connecting"
    create_fake_run(nodes / "second")
    with pytest.raises(TicketError, match=r"several nodes.*first.*second"):
        find_default_folder()


def test_all_senders_wait_until_the_node_has_ended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stop, "POLL_S", 0.01)
    is_asked = threading.Event()
    with ThreadPoolExecutor(2) as senders, folder_lock(tmp_path), stop.watch_for_stop(tmp_path, is_asked.set):
        requests = [senders.submit(stop.stop_node, tmp_path) for _ in range(2)]
        assert is_asked.wait(HANG_S)
        assert not any(request.done() for request in requests)
    assert [request.result() for request in requests] == [None, None]


def test_request_of_a_killed_sender_does_not_stop_the_next_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / stop.FOLDER_NAME).mkdir()
    with folder_lock(tmp_path / stop.FOLDER_NAME):
        pass
    answers = []
    monkeypatch.setattr(stop, "POLL_S", 0.001)
    monkeypatch.setattr(stop, "is_locked", lambda path: answers.append(is_locked(path)) or answers[-1])
    with stop.watch_for_stop(tmp_path, lambda: None):
        hang.wait_until(lambda: bool(answers), lambda: "the first look at the request")
    assert not any(answers)


@pytest.mark.parametrize(
    ("answers", "name"),
    [
        ([" Zoë "], "Zoë"),
        ([""], ""),
        ([], ""),
        (["x" * 33, "ë" * 17, "a\x1b[2J", "\udcff", "x" * 32, "x" * 32], "x" * 32),
    ],
)
def test_prompt_asks_until_an_aggregate_can_credit_the_name(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], answers: list[str], name: str
) -> None:
    remaining = iter(answers)

    def answer() -> str:
        for text in remaining:
            return text
        raise EOFError

    monkeypatch.setattr("builtins.input", answer)
    monkeypatch.setattr("spikemesh.ui.cli.name_prompt.wait_for_answer", lambda _: True)
    assert ask_for_name() == name and "public" in capsys.readouterr().out


@pytest.mark.long
@needs_posix("pseudo-terminals")
def test_prompt_gives_up_in_a_terminal_that_nobody_watches() -> None:
    import pexpect

    script = "from spikemesh.ui.cli import name_prompt as p; p.TIMEOUT_S = 0.01; print(repr(p.ask_for_name()))"
    with pexpect.spawn(sys.executable, ["-c", script], timeout=HANG_S, encoding="utf-8") as process:
        assert process.read().split()[-2:] == ["--name.", "''"]


@pytest.mark.long
def test_volunteer_needs_no_path(ticket: str, nodes: Path, tmp_path: Path, run: Run) -> None:  # noqa: F811
    outputs = []
    keys = set()
    for day, arguments in enumerate([(ticket, *FOLLOW), ()]):
        cwd = tmp_path / f"day {day}"
        cwd.mkdir()
        with start_join(*arguments, cwd=cwd) as node:
            outputs.append(read_until(node, "does not train"))
            assert "the node has stopped" in run("stop")[1]
            (folder,) = nodes.iterdir()
            assert not is_locked(folder)
            assert "stopped with" in node.stdout.read() and node.wait(HANG_S) == 0
        keys.add(RunFolder(folder).read_node_id())
        assert not any(cwd.iterdir())
    assert len(keys) == 1 and RunFolder(folder).read_config().name == ""
    assert outputs[0].index("spikemesh will use") < outputs[0].index("downloading the initial weights")
    assert "spikemesh will use" not in outputs[1]
    with spikemesh.join(ticket) as again:
        assert again.path == folder
    assert "is not running" in run("stop")[1] and "stopped" in run("status")[1]
    assert run("pause")[0] == 0 and RunFolder(folder).read_pause() is not None


@pytest.mark.long
def test_stop_ends_a_node_that_is_still_connecting(nodes: Path, tmp_path: Path) -> None:
    with start_join(SILENT_TICKET, *FOLLOW, cwd=tmp_path) as node:
        read_until(node, "requesting the run")
        stop.stop_node(find_default_folder())
        assert node.wait(HANG_S) == 0
    assert not [path for path in nodes.rglob("*") if path.is_file()]


@pytest.mark.long
def test_stop_ends_a_node_of_the_python_api(ticket: str) -> None:
    with ThreadPoolExecutor(1) as thread:
        connecting = thread.submit(spikemesh.join, SILENT_TICKET, train=False, bind="127.0.0.1:0")
        hang.wait_until(lambda: any(Path(os.environ[NODES_VARIABLE]).glob("*/port")), lambda: "the node to listen")
        stop.stop_node(find_default_folder())
        with pytest.raises(SpikemeshError, match="the node stopped"):
            connecting.result()
    with spikemesh.join(ticket, train=False, bind="127.0.0.1:0") as node:
        stop.stop_node(find_default_folder())
        with pytest.raises(SpikemeshError, match="the node stopped"):
            node.wait()


@pytest.mark.long
@needs_posix("pseudo-terminals")
def test_first_start_in_a_terminal_asks_for_a_name(ticket: str, nodes: Path) -> None:
    import pexpect

    prompt = "Enter for none"
    with ExitStack() as stack:

        def start(*options: str) -> pexpect.spawn:
            arguments = [*SPIKEMESH[1:], "join", ticket, *FOLLOW, *options]
            return stack.enter_context(pexpect.spawn(sys.executable, arguments, timeout=HANG_S, encoding="utf-8"))

        node = start()
        node.expect(prompt)
        node.sendintr()
        node.expect(pexpect.EOF)
        assert not nodes.exists()

        node = start()
        node.expect(prompt)
        node.sendline("Ada Lovelace")
        node.expect("does not train")
        assert RunFolder(find_default_folder()).read_config().name == "Ada Lovelace"
        stop.stop_node(find_default_folder())

        for options in ((), ("--json-lines", "--folder", str(nodes / "a")), ("--name=", "--folder", str(nodes / "b"))):
            assert start(*options).expect([prompt, "does not train"]) == 1


@pytest.mark.long
def test_real_worker_stays_within_its_statement_and_pauses_on_battery(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import wakepy

    monkeypatch.setenv(POWER_VARIABLE, "battery")
    monkeypatch.setenv("WAKEPY_FAKE_SUCCESS", "1")
    monkeypatch.setattr("spikemesh.run.pause.BATTERY_PERIOD_S", 0.0)
    events: list[Notice] = []
    created = spikemesh.create(tmp_path / "founder", preset="tiny", tokens="1B")
    with (
        spikemesh.join(created, train=False, bind="127.0.0.1:0") as founder,
        spikemesh.join(
            founder.ticket, bind="127.0.0.1:0", options={"pause-on-battery": True}, on_event=events.append
        ) as worker,
    ):

        def count_pauses() -> int:
            return sum(event.code == Code.PAUSED_ON_BATTERY for event in events)

        hang.wait_until(lambda: count_pauses() == 1, lambda: events)
        assert worker.statistics().worker.step == 0 and wakepy.modecount() == 0
        monkeypatch.setenv(POWER_VARIABLE, "mains")
        hang.wait_until(lambda: wakepy.modecount() == 1 and worker.statistics().num_updates > 1, lambda: events)
        worker.pause()
        hang.wait_until(lambda: wakepy.modecount() == 0, lambda: "the machine to be allowed to sleep")
    (usage,) = (event for event in events if event.code == Code.USAGE_ESTIMATED)
    assert sum(path.stat().st_size for path in worker.path.rglob("*")) < usage.fields["disk_bytes"]

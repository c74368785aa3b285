"""A node is told to leave: by every way there is, in every moment, once and twice."""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
import termios
from collections.abc import Callable
from pathlib import Path

import pytest

from spikemesh.cli import shutdown
from spikemesh.codec import encode_ticket
from spikemesh.node import Identity
from spikemesh.run.folder import RunFolder
from spikemesh.store import Store
from spikemesh.transport import PeerAddress
from tests import hang
from tests.hang import HANG_S
from tests.volunteers.crew import ROOT, Crewman, until
from tests.volunteers.join import found_cheap_run

BIND = ["--bind", "127.0.0.1:0"]
Told = Callable[[subprocess.Popen[bytes]], None]


def by(number: signal.Signals) -> Told:
    return lambda process: process.send_signal(number)


def by_end_of_input(process: subprocess.Popen[bytes]) -> None:
    assert process.stdin is not None
    process.stdin.close()


@pytest.mark.parametrize(
    "tell",
    [by(signal.SIGINT), by(signal.SIGTERM), by(signal.SIGHUP), by_end_of_input],
    ids=["ctrl-c", "sigterm", "sighup", "end of input"],
)
def test_a_volunteer_leaves_in_order(tmp_path: Path, text: Path, tell: Told) -> None:
    member = Crewman(found_cheap_run(tmp_path / "node").path, [*BIND, "--data", str(text)], step_s=0.005)
    member.start(str(member.folder.path))
    until(lambda: len(member.acknowledged()) >= 2, [member])
    process = member._process
    assert process is not None
    tell(process)
    assert process.wait(HANG_S) == 0
    said = member.log_path.read_text()
    assert said.index("leaving…") < said.index("left with")
    assert not member.folder.ticket_path.exists()
    with Store.open(member.folder.path, create=False) as store:
        last = max(row.seq for row in store.records())
        assert {row.id for row in store.records()} >= set(member.acknowledged())
    assert (member.folder.path / "author" / f"{last}.safetensors").exists()


def started(code: str, *arguments: str, **options: object) -> subprocess.Popen[str]:
    """`spikemesh join` in another process, after some lines of Python."""
    program = f"import sys, time\nfrom spikemesh.run import volunteer\n{code}\nfrom spikemesh.cli import main\nmain()"
    command = [sys.executable, "-c", program, "join", *arguments, *BIND]
    pipes: dict[str, object] = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "cwd": ROOT, "text": True}
    return subprocess.Popen(command, **{**pipes, **options})  # type: ignore[call-overload, no-any-return]


def read_until(process: subprocess.Popen[str], words: str) -> None:
    assert process.stdout is not None
    while words not in (line := process.stdout.readline()):
        assert line, "it ended early"


HANGS = "(lambda *_: print('now', flush=True) or time.sleep(3600))"
"""As torch on a slow disk."""


def test_what_is_still_loaded_is_not_waited_for(tmp_path: Path, text: Path) -> None:
    folder = found_cheap_run(tmp_path / "node").path
    process = started(
        f"volunteer.export_model = lambda opened: None; volunteer.make_volunteer = {HANGS}",
        *(str(folder), "--data", str(text)),
    )
    read_until(process, "now")
    process.send_signal(signal.SIGINT)
    out, _ = process.communicate(timeout=HANG_S)
    assert process.returncode == 0 and "leaving…" in out and "left with" in out


def test_the_second_time_it_leaves_at_once(tmp_path: Path, text: Path) -> None:
    folder = found_cheap_run(tmp_path / "node").path
    process = started(
        f"volunteer.make_volunteer = lambda *_: time.sleep(3600); volunteer.export_model = {HANGS}",
        *(str(folder), "--data", str(text)),
    )
    read_until(process, "ticket")
    process.send_signal(signal.SIGTERM)
    read_until(process, "now")
    hang.until(lambda: process.poll() is not None, lambda: "it ends", lambda: process.send_signal(signal.SIGTERM))
    process.communicate()
    assert process.returncode == 130
    with Store.open(folder, create=False):
        pass


def test_a_newcomer_who_leaves_before_anybody_answered_leaves_nothing(tmp_path: Path) -> None:
    silent = PeerAddress(id=Identity(bytes(31) + b"\1").id, addresses=("127.0.0.1:9",))
    ticket = encode_ticket(bytes(32), silent)
    process = started("", ticket, "--no-train", "--folder", str(tmp_path / "runs" / "node"))
    read_until(process, "asking")
    process.send_signal(signal.SIGINT)
    out, _ = process.communicate(timeout=HANG_S)
    assert process.returncode == 0 and "leaving…" in out
    assert not (tmp_path / "runs").exists()


def test_a_terminal_that_closes_ends_it_in_order(tmp_path: Path) -> None:
    """Nothing can be written there any more, which must not be what ends it."""
    folder = found_cheap_run(tmp_path / "node").path
    ours, theirs = os.openpty()
    process = started(
        *("", str(folder), "--no-train"),
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    )
    os.close(theirs)
    hang.until((folder / "ticket").exists, lambda: "it listens")
    hang.until(lambda: b"alone" in os.read(ours, 4096), lambda: "it says so")
    os.close(ours)
    assert process.wait(HANG_S) == 0
    assert '"event":"left"' in (folder / "events.jsonl").read_text()


def test_what_is_passed_on_twice_means_it_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A terminal that closes tells a program itself and by its shell; `timeout` tells its program and the group."""
    ended: list[int] = []
    now_s = 100.0
    monkeypatch.setattr(shutdown.time, "monotonic", lambda: now_s)
    monkeypatch.setattr(os, "_exit", ended.append)
    told = shutdown.Leaving()
    with pytest.raises(SystemExit):
        told.tell(signal.SIGHUP, None)
    told.tell(signal.SIGTERM, None)
    now_s += 1
    for number in (signal.SIGHUP, shutdown.END_OF_INPUT):
        told.tell(number, None)
    assert not ended
    told.tell(signal.SIGINT, None)
    assert ended == [130]


def test_a_folder_or_bucket_that_is_not_there_is_explained(tmp_path: Path, run: Callable[..., object]) -> None:
    found_cheap_run(tmp_path / "mine")
    nowhere = encode_ticket(bytes(32), PeerAddress(id=Identity(bytes(31) + b"\1").id))
    new = tmp_path / "runs" / "new"
    options = ["--no-train", "--folder", new, *BIND]
    cases = {
        (str(tmp_path / "mien"),): (3, f"did you mean {tmp_path / 'mine'}?"),
        (nowhere, *options): (3, "join with --bucket"),
        (nowhere, *options, "--bucket", tmp_path / "no"): (
            4,
            "check the URL",
        ),
    }
    for words, (code, hint) in cases.items():
        seen, _, err = run("join", *words)
        assert (seen, hint in " ".join(err.split())) == (code, True), err
        assert not new.parent.exists() and not (tmp_path / "no").exists()
    assert run("status", tmp_path / "mien")[0] == 3
    assert RunFolder.existing(tmp_path / "mine").has_genesis

"""Tests of graceful shutdown: each kind of signal, at different moments, sent once or twice."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from spikemesh.notices import Code
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_records
from spikemesh.swarm.codec import encode_ticket
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.store import Store
from spikemesh.swarm.transport import PeerAddress
from spikemesh.ui.cli import shutdown
from spikemesh.utils.system.process import HANGUP_SIGNAL, USER_SIGNAL
from testbed import hang
from testbed.hang import HANG_S
from testbed.machine import needs_posix
from testbed.volunteers.join import create_fake_run
from testbed.volunteers.processes import ControlledVolunteer, wait_for
from tests.support.cli_process import CliProcess

BIND = ["--bind", "127.0.0.1:0"]
StopRequest = Callable[[subprocess.Popen[bytes]], None]


def send_signal(number: signal.Signals) -> StopRequest:
    return lambda process: process.send_signal(number)


def close_stdin(process: subprocess.Popen[bytes]) -> None:
    assert process.stdin is not None
    process.stdin.close()


@pytest.mark.long
@pytest.mark.parametrize(
    "request_stop",
    [
        *(
            pytest.param(send_signal(number), marks=needs_posix("signals"))
            for number in (signal.SIGINT, signal.SIGTERM, HANGUP_SIGNAL)
        ),
        close_stdin,
    ],
    ids=["ctrl-c", "sigterm", "sighup", "end of input"],
)
def test_volunteer_shuts_down_gracefully(tmp_path: Path, text: Path, request_stop: StopRequest) -> None:
    member = ControlledVolunteer(create_fake_run(tmp_path / "node").path, [*BIND, "--data", str(text)], step_s=0.005)
    member.start(str(member.folder.path))
    wait_for(lambda: len(member.acknowledged()) >= 2, [member])
    process = member._process
    assert process is not None
    request_stop(process)
    assert process.wait(HANG_S) == 0
    log = member.log_path.read_text("utf-8")
    assert log.index("shutting down...") < log.index("stopped with")
    assert not member.folder.ticket_path.exists()
    records = read_records(member.folder.path)
    assert {record.id for record in records} >= set(member.acknowledged())
    last = max(record.body.seq for record in records)
    assert (member.folder.path / "optimizer" / f"0-{last}.safetensors").exists()


def start_join(code: str, *arguments: str, **options: object) -> CliProcess:
    """Start `spikemesh join` in a subprocess that first runs the Python source `code`."""
    code = f"import time\nfrom spikemesh.lm import worker\n{code}"
    return CliProcess("join", *arguments, *BIND, code=code, **{"stderr": subprocess.STDOUT, **options})


HANGS = "(lambda *_: print('now', flush=True) or time.sleep(3600))"
"""Source code of a function that blocks, like importing torch from a slow disk."""


@pytest.mark.long
def test_shutdown_does_not_wait_for_slow_startup(tmp_path: Path, text: Path) -> None:
    folder = create_fake_run(tmp_path / "node").path
    process = start_join(
        f"worker.try_placement = lambda *_: None; worker._place_model = {HANGS}",
        *(str(folder), "--data", str(text)),
    )
    process.read_until("now")
    process.send_signal(signal.SIGINT)
    out, _ = process.communicate(timeout=HANG_S)
    assert process.returncode == 0 and "shutting down..." in out and "stopped with" in out


@pytest.mark.long
def test_second_signal_exits_immediately(tmp_path: Path, text: Path) -> None:
    folder = create_fake_run(tmp_path / "node").path
    process = start_join(
        "worker.try_placement = lambda *_: None; worker._place_model = lambda *_: time.sleep(3600); "
        f"import spikemesh.swarm.transport.p2p; spikemesh.swarm.transport.p2p.P2PTransport.close = {HANGS}",
        *(str(folder), "--data", str(text)),
    )
    process.read_until("ticket")
    process.send_signal(signal.SIGTERM)
    process.read_until("now")
    hang.wait_until(
        lambda: process.poll() is not None, lambda: "the process to exit", lambda: process.send_signal(signal.SIGINT)
    )
    process.communicate()
    assert process.returncode == 130
    with Store.open(folder, create=False):
        pass


@pytest.mark.long
def test_interrupted_join_leaves_no_folder(tmp_path: Path) -> None:
    silent = PeerAddress(id=Identity(bytes(31) + b"\1").id, addresses=("127.0.0.1:9",))
    ticket = encode_ticket(bytes(32), [silent])
    process = start_join("", ticket, "--no-train", "--folder", str(tmp_path / "runs" / "node"))
    process.read_until("requesting the run")
    process.send_signal(signal.SIGINT)
    out, _ = process.communicate(timeout=HANG_S)
    assert process.returncode == 0 and "shutting down..." in out
    assert not (tmp_path / "runs").exists()


@pytest.mark.long
@needs_posix("pseudo-terminals")
def test_closed_terminal_causes_graceful_shutdown(tmp_path: Path) -> None:
    """Writes to the closed terminal fail, and that must not crash the node."""
    import fcntl
    import termios

    folder = create_fake_run(tmp_path / "node").path
    controller, terminal = os.openpty()
    process = start_join(
        *("", str(folder), "--no-train"),
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    )
    os.close(terminal)
    hang.wait_until((folder / "ticket").exists, lambda: "the node to listen")
    hang.wait_until(lambda: b"alone" in os.read(controller, 4096), lambda: "the node to print its state")
    os.close(controller)
    assert process.wait(HANG_S) == 0
    assert f'"event":"{Code.NODE_STOPPED}"' in (folder / "events.jsonl").read_text()


def test_duplicate_signals_count_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A closing terminal signals a program directly and through its shell. `timeout` signals its child and group."""
    exit_codes: list[int] = []
    now_s = 100.0
    monkeypatch.setattr(shutdown.time, "monotonic", lambda: now_s)
    monkeypatch.setattr(os, "_exit", exit_codes.append)
    handler = shutdown.GracefulShutdown()
    with pytest.raises(SystemExit):
        handler.handle_signal(HANGUP_SIGNAL, None)
    handler.handle_signal(signal.SIGTERM, None)
    now_s += 1
    for number in (HANGUP_SIGNAL, USER_SIGNAL):
        handler.handle_signal(number, None)
    assert not exit_codes
    handler.handle_signal(signal.SIGINT, None)
    assert exit_codes == [130]


@needs_posix("signals")
def test_ignored_sighup_stays_ignored() -> None:
    """`nohup` ignores SIGHUP so that the node survives its terminal."""
    signal.signal(HANGUP_SIGNAL, signal.SIG_IGN)  # The default_signals fixture restores the handler.
    with shutdown.graceful_shutdown(on_eof=False):
        assert signal.getsignal(HANGUP_SIGNAL) is signal.SIG_IGN


@pytest.mark.long
def test_missing_folder_or_bucket_is_reported(tmp_path: Path, run: Callable[..., object]) -> None:
    create_fake_run(tmp_path / "mine")
    nowhere = encode_ticket(bytes(32), [PeerAddress(id=Identity(bytes(31) + b"\1").id)])
    new = tmp_path / "runs" / "new"
    options = ["--no-train", "--folder", new, *BIND]
    cases = {
        (str(tmp_path / "mien"),): (3, f"did you mean {tmp_path / 'mine'}?"),
        (nowhere, *options): (3, "pass its path or URL (--bucket)"),
        (nowhere, *options, "--bucket", tmp_path / "no"): (
            4,
            "check the URL",
        ),
    }
    for words, (code, hint) in cases.items():
        actual_code, _, err = run("join", *words)
        assert (actual_code, hint in " ".join(err.split())) == (code, True), err
        assert not new.parent.exists() and not (tmp_path / "no").exists()
    assert run("status", tmp_path / "mien")[0] == 3
    assert RunFolder.open_existing(tmp_path / "mine").has_genesis

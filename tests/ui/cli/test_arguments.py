"""Tests that bad arguments, files, environment variables and streams cause an error message, not a traceback."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

import spikemesh
from spikemesh.errors import InsufficientMemory, StoreError, TicketError
from spikemesh.lm.worker import prepare_training
from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.run.config.node_config import NodeConfig, decode_dataset
from spikemesh.run.folder import RunFolder
from spikemesh.run.join import prepare_join
from spikemesh.swarm.codec import encode_ticket
from spikemesh.swarm.transport import PeerAddress
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.lock import folder_lock
from spikemesh.utils.units import quote_path
from testbed.hang import HANG_S
from testbed.machine import IS_WINDOWS, ODD_LETTER, needs_posix
from testbed.volunteers.join import create_fake_run
from tests.ui.cli.conftest import Run

SPIKEMESH = (sys.executable, "-m", "spikemesh")

SPECIAL_FILE, SPECIAL_TYPE = ("NUL", "a device") if IS_WINDOWS else ("p.txt", "a named pipe")
BAD_NAME = "a<b" if IS_WINDOWS else "x" * 300


@pytest.fixture(scope="module")
def new_run(tmp_path_factory: pytest.TempPathFactory) -> RunFolder:
    """Create a run whose node has never started. Tests must leave it unchanged."""
    return create_fake_run(tmp_path_factory.mktemp("run") / "node")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("generate", "RUN", "--prompt", "\udcff"), "expected UTF-8 text"),
        (("generate", "RUN", "--temperature", "nan"), "expected a number such as"),
        (("join", "RUN", "--threads", "-3"), "got -3"),
        (("join", "RUN", "--threads", "100000"), "got 100000"),
        (("join", "RUN", "--set", "threads=100000"), "got 100000"),
        (("join", "RUN", "--set", "name=a", "--name", "b"), "not both"),
        (("join", "RUN", "--bind", ""), "expected ip:port"),
        (("join", "RUN", "--bucket", "s3://key:secret@name/run"), "Do not put credentials"),
        (("join", "RUN", "--data", SPECIAL_FILE), f"{SPECIAL_FILE} is {SPECIAL_TYPE}"),
        (("join", "RUN", "--data", ""), "Is a shell variable unset?"),
        (("init", "new", "--data", SPECIAL_FILE), f"{SPECIAL_FILE} is {SPECIAL_TYPE}"),
        (("eval", "RUN", "--data", BAD_NAME), f"cannot access {BAD_NAME}"),
        (("inspect", SPECIAL_FILE), f"{SPECIAL_FILE} is {SPECIAL_TYPE}"),
        (("merge", "x", "-o", SPECIAL_FILE, "--force"), f"{SPECIAL_FILE} is {SPECIAL_TYPE}"),
        (("status", BAD_NAME), f"cannot access {BAD_NAME}"),
        pytest.param(("status", "loop"), "symbolic links", marks=needs_posix("symbolic links")),
    ],
    ids=lambda value: " ".join(map(ascii, value))[:60] if isinstance(value, tuple) else "",
)
def test_invalid_argument_is_rejected_during_parsing(
    run: Run,
    new_run: RunFolder,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    arguments: tuple[str, ...],
    message: str,
) -> None:
    monkeypatch.chdir(tmp_path)
    if not IS_WINDOWS:
        os.mkfifo(SPECIAL_FILE)
        Path("loop").symlink_to("loop")
    before = {*tmp_path.iterdir()}
    code, _, err = run(*(new_run.path if word == "RUN" else word for word in arguments))
    assert code == 2 and message in " ".join(err.split())
    assert {*tmp_path.iterdir()} == before


@pytest.mark.long
def test_exit_on_eof_requires_pipe_or_terminal(new_run: RunFolder) -> None:
    """This must be detected before the node starts."""
    command = [*SPIKEMESH, "join", new_run.path, "--exit-on-eof"]
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=HANG_S)
    assert (
        result.returncode == 2 and "must be a pipe or a terminal" in result.stderr and "Traceback" not in result.stderr
    )


@pytest.mark.parametrize("name", ["genesis.msgpack", "identity.key", "config.toml", "status.json"])
def test_error_names_unreadable_node_file(run: Run, tmp_path: Path, name: str) -> None:
    """Each file is replaced by a folder, because not even root can read a folder as a file."""
    node = create_fake_run(tmp_path / "node")
    path = node.path / name
    path.unlink(missing_ok=True)
    path.mkdir()
    code, _, err = run("join", node.path, "--no-train", "--bind", "127.0.0.1:0")
    assert code == 7 and name in err


def test_long_ticket_is_not_treated_as_path(run: Run, tmp_path: Path) -> None:
    """The ticket of a machine with many addresses exceeds the maximum length of a file name."""
    addresses = tuple(f"[2001:db8:{n:x}:ffff:ffff:ffff:ffff:ffff]:45999" for n in range(16))
    ticket = encode_ticket(bytes(32), [PeerAddress(id=bytes(32), addresses=addresses)])
    code, _, err = run("join", ticket[:-9], "--folder", tmp_path / "node")
    assert len(ticket) > 255 and code == 3 and "the ticket is mistyped" in err
    assert run("doctor", ticket[:-9])[0] == 3


@pytest.mark.long
def test_busy_requested_port_is_an_error(run: Run, new_run: RunFolder) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.bind(("127.0.0.1", 0))
        port = other.getsockname()[1]
        code, _, err = run("join", new_run.path, "--no-train", "--bind", f"127.0.0.1:{port}")
    assert code == 4 and f"127.0.0.1:{port}" in err


@pytest.mark.long
@needs_posix("device files")
@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.parametrize("arguments", [("--version",), ("status", "--help")])
def test_full_stdout_is_an_error_and_closed_stdout_is_not(arguments: tuple[str, ...], unbuffered: str) -> None:
    environment = {**os.environ, "PYTHONUNBUFFERED": unbuffered}
    for ending, code in (("> /dev/full", 5), (">&-", 0)):
        command = f'"$@" {ending}'
        result = subprocess.run(
            ["sh", "-c", command, "sh", *SPIKEMESH, *arguments], env=environment, capture_output=True, text=True
        )
        assert result.returncode == code, result.stderr
        assert result.stderr.count("\n") == (code == 5) and ("standard output" in result.stderr) == (code == 5)


@pytest.mark.long
def test_broken_pipe_prints_no_error() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as pipe:
        command = [*SPIKEMESH, "init", "--show", "tiny"]
        result = subprocess.run(command, stdout=pipe, stderr=subprocess.PIPE, text=True, timeout=HANG_S)
    assert result.returncode == 1 and result.stderr == ""


@pytest.mark.long
def test_ascii_terminal_without_color(tmp_path: Path) -> None:
    name = tmp_path / "ü\udcff.safetensors"
    for environment in ({"LANG": "C", "LC_ALL": "C", "NO_COLOR": "1"}, {"PYTHONIOENCODING": "ascii", "TERM": "dumb"}):
        for arguments in (("inspect", str(name)), ("--help",)):
            command = [*SPIKEMESH, *arguments]
            result = subprocess.run(command, env={**os.environ, **environment}, capture_output=True)
            assert result.returncode == (11 if "inspect" in arguments else 0), result.stderr
            assert b"\x1b" not in result.stdout + result.stderr and b"Traceback" not in result.stderr


@pytest.mark.long
@pytest.mark.parametrize("arguments", [("status", "nowhere"), ("--version",)])
def test_invalid_kernels_variable_is_usage_error(arguments: tuple[str, ...]) -> None:
    command = [*SPIKEMESH, *arguments]
    environment = {**os.environ, "SPIKEMESH_KERNELS": "abacus"}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=HANG_S)
    assert result.returncode == 2 and result.stderr.startswith("spikemesh: SPIKEMESH_KERNELS must be one of")


@pytest.mark.long
def test_ticket_requires_running_node_or_bucket(run: Run, tmp_path: Path) -> None:
    node = create_fake_run(tmp_path / "node")
    peer = PeerAddress(id=bytes(32), addresses=("127.0.0.1:9",))
    ticket = encode_ticket(node.read_run_id(), [peer], invite=node.invite_path.read_bytes()) + "\n"
    node.ticket_path.write_text(ticket)  # A node that was killed leaves this file behind.
    code, out, err = run("ticket", node.path)
    assert (code, out) == (3, "") and "spikemesh join" in err
    with folder_lock(node.path):
        assert run("ticket", node.path)[:2] == (0, ticket)
    node.write_config(NodeConfig(bucket=("s3://everybody/runs",)))
    code, out, _ = run("ticket", node.path)
    assert code == 0 and out.startswith("spikemesh3")


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (None, "does not exist"),
        (b"", "empty"),
        (bytes(range(256)) * 9, "binary data, not text"),
        ("some words".encode("utf-16-le"), "iconv -f UTF-16"),
        (b"hello", "expected at least 1000 bytes of text"),
    ],
)
def test_dataset_is_validated_before_connecting_or_writing(
    run: Run, tmp_path: Path, data: bytes | None, message: str
) -> None:
    """The ticket's peer does not exist, so a connection attempt would take seconds to fail."""
    text = tmp_path / "text.txt"
    if data is not None:
        text.write_bytes(data)
    ticket = encode_ticket(bytes(32), [PeerAddress(id=bytes(32), addresses=("127.0.0.1:9",))])
    code, _, err = run("join", ticket, "--folder", tmp_path / "node", "--data", text)
    assert code == 8 and message in err and not (tmp_path / "node").exists()
    if data != b"hello":
        code, _, err = run("init", tmp_path / "node", "--data", text)
        assert code == 8 and message in err and not (tmp_path / "node").exists()


def test_founder_trains_on_calibration_dataset(tmp_path: Path, run: Run) -> None:
    text = tmp_path / f"my text {ODD_LETTER}"
    text.write_text("words of my own, again and again\n" * 400)
    spikemesh.create(tmp_path / "library", preset="tiny", data=text)
    code, out, _ = run("init", tmp_path / "of mine", "--preset", "tiny", "--data", text)
    assert code == 0 and f"spikemesh join {quote_path(tmp_path / 'of mine')}" in out
    for name in ("library", "of mine"):
        setup = prepare_join(tmp_path / name, None, {}, prepare_training, model=LANGUAGE_MODEL)
        assert setup.training is not None and decode_dataset(setup.training.config.data) == text


def test_node_folder_cannot_be_dataset_folder(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A folder with a node's key is skipped when a dataset is loaded, so its text would never be read."""
    (tmp_path / "words.txt").write_text("words of my own, again and again\n" * 400)
    monkeypatch.chdir(tmp_path)
    code, _, err = run("init", ".", "--preset", "tiny", "--data", ".")
    assert code == 3 and "contains other files" in err and [*tmp_path.iterdir()] == [tmp_path / "words.txt"]
    assert run("init", "run", "--preset", "tiny", "--data", ".")[0] == 0
    assert prepare_join("run", None, {}, prepare_training, model=LANGUAGE_MODEL).training is not None
    code, _, err = run("join", "run", "--data", "run")
    assert code == 8 and "is the dataset's folder" in err


@pytest.mark.parametrize("bucket", ["s3:/x", "s3//x", "s3:x", "s3://", " ", "s3:/key:secret@x", "file.txt"])
def test_unusable_bucket_leaves_nothing_behind(
    run: Run, text: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bucket: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SPIKEMESH_ADMIN_KEYS", str(tmp_path))
    Path("file.txt").touch()
    code, out, err = run("init", "runs/new", "--preset", "tiny", "--data", text, "--bucket", bucket)
    assert code == (4 if bucket == "file.txt" else 2) and "bucket" in err and "secret" not in out + err
    assert [*Path().iterdir()] == [Path("file.txt")]


def test_bucket_in_home_folder_works_inside_an_event_loop(
    text: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def notebook_cell() -> spikemesh.Run:
        return spikemesh.create("run", preset="tiny", data=text, buckets=["~/shared"])

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("USERPROFILE" if IS_WINDOWS else "HOME", str(tmp_path / "home"))
    assert (tmp_path / "home" / "shared" / asyncio.run(notebook_cell()).id / "genesis").is_file()


def test_folder_with_other_files_is_refused(run: Run, text: Path, tmp_path: Path) -> None:
    for name in ("lost+found", ".ipynb_checkpoints"):
        (tmp_path / name).mkdir()
    (own_file := tmp_path / "config.toml").write_text("[tool]")
    ticket = encode_ticket(bytes(32), [PeerAddress(id=bytes(32), addresses=("127.0.0.1:9",))])
    for command in (("init",), ("join", ticket, "--folder"), ("doctor", ticket, "--folder")):
        code, _, err = run(*command, tmp_path)
        assert code == 3 and f"{tmp_path} contains other files, such as config.toml" in err
    assert own_file.read_text() == "[tool]" and len([*tmp_path.iterdir()]) == 3
    own_file.unlink()
    assert run("init", tmp_path, "--preset", "tiny", "--data", text)[0] == 0


def test_folder_option_is_not_ignored(new_run: RunFolder, tmp_path: Path) -> None:
    with pytest.raises(TicketError, match=r"applies only to a ticket.*--folder"):
        prepare_join(new_run.path, tmp_path / "other", {"train": False}, prepare_training, model=LANGUAGE_MODEL)


@pytest.mark.long
def test_options_are_not_saved_if_the_run_does_not_fit(
    run: Run, new_run: RunFolder, text: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("spikemesh.lm.worker_trainer.place_model", Mock(side_effect=InsufficientMemory("too large")))
    before = new_run.read_config()
    assert (
        "too large" in run("join", new_run.path, "--data", text, f"--set=micro-batch={999}", "--bind", "127.0.0.1:0")[2]
    )
    assert new_run.read_config() == before


def test_doctor_checks_saved_options(run: Run, new_run: RunFolder, tmp_path: Path) -> None:
    before = new_run.read_config()
    new_run.write_config(before.with_options({"data": str(tmp_path / "gone"), "bind": "192.0.2.7:0"}))
    code, out, _ = run("doctor", new_run.path, "--json")
    new_run.write_config(before)
    findings = {one["name"]: one for one in json.loads(out)["findings"]}
    assert code != 0 and findings["dataset"]["state"] == findings["socket"]["state"] == "error"


def test_missing_folder_is_not_reported_as_disk_failure(tmp_path: Path) -> None:
    with pytest.raises(StoreError, match=r"The folder .*gone does not exist, so writing"):
        write_file_atomic(tmp_path / "gone" / "a", b"")

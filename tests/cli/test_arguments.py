"""What an argument, a file, the environment or standard output can do: end a command in a sentence, never in a
traceback or a hang."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import spikemesh
from spikemesh.codec import encode_ticket
from spikemesh.errors import StoreError
from spikemesh.files import write_file_atomic
from spikemesh.files.lock import folder_lock
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import RunFolder
from spikemesh.run.join import prepare
from spikemesh.transport import PeerAddress
from tests.cli.conftest import Run
from tests.hang import HANG_S
from tests.volunteers.join import found_cheap_run

SPIKEMESH = (sys.executable, "-m", "spikemesh")


@pytest.fixture(scope="module")
def founded(tmp_path_factory: pytest.TempPathFactory) -> RunFolder:
    """A run whose node has not started yet. Nobody changes it."""
    return found_cheap_run(tmp_path_factory.mktemp("run") / "node")


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (("generate", "RUN", "--prompt", "\udcff"), "expected text in UTF-8"),
        (("generate", "RUN", "--temperature", "nan"), "expected a finite number"),
        (("join", "RUN", "--seed", "-1"), "-1 is not in the range"),
        (("join", "RUN", "--threads", "-3"), "got -3"),
        (("join", "RUN", "--threads", "100000"), "got 100000"),
        (("join", "RUN", "--keep-gb", "nan"), "expected a finite number"),
        (("join", "RUN", "--share", ""), "a share of the text is written as 2/4"),
        (("join", "RUN", "--keep-gb", "inf"), "inf is not in the range"),
        (("simulate", "--nodes", "1000000000"), "is not in the range"),
        (("join", "RUN", "--data", "p.txt"), "p.txt is a named pipe"),
        (("join", "RUN", "--data", ""), "is a variable of the shell empty?"),
        (("inspect", "p.txt"), "p.txt is a named pipe"),
        (("merge", "loop/../x", "-o", "p.txt", "--force"), "p.txt is a named pipe"),
        (("status", "x" * 300), "File name too long"),
        (("status", "loop"), "symbolic links"),
    ],
    ids=lambda value: " ".join(map(ascii, value))[:60] if isinstance(value, tuple) else "",
)
def test_an_argument_that_cannot_be_used_is_told_while_arguments_are_parsed(
    run: Run, founded: RunFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: tuple[str, ...], said: str
) -> None:
    monkeypatch.chdir(tmp_path)
    os.mkfifo("p.txt")
    Path("loop").symlink_to("loop")
    code, _, err = run(*(founded.path if word == "RUN" else word for word in arguments))
    assert code == 2 and said in " ".join(err.split())
    assert {path.name for path in tmp_path.iterdir()} == {"loop", "p.txt"}


def test_leaving_at_the_end_of_input_needs_an_input_that_can_end(founded: RunFolder) -> None:
    """It was found out after the node had started, in a traceback."""
    command = [*SPIKEMESH, "join", founded.path, "--leave-at-eof"]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 2 and "expected a pipe or a terminal" in done.stderr and "Traceback" not in done.stderr


@pytest.mark.parametrize("name", ["genesis.msgpack", "identity.key", "name", "relay", "status.json"])
def test_files_of_the_node_that_cannot_be_read_are_named(run: Run, tmp_path: Path, name: str) -> None:
    """A folder in their place cannot be read by anybody, not even by the user root."""
    node = found_cheap_run(tmp_path / "node")
    path = node.path / name
    path.unlink(missing_ok=True)
    path.mkdir()
    code, _, err = run("join", node.path, "--no-train", "--bind", "127.0.0.1:0")
    assert code == (3 if name == "genesis.msgpack" else 7) and name in err


def test_a_long_ticket_is_no_name_of_a_file(run: Run, tmp_path: Path) -> None:
    """That of a machine with many networks is longer than the name of a file may be."""
    addresses = tuple(f"[2001:db8:{n:x}:ffff:ffff:ffff:ffff:ffff]:45999" for n in range(16))
    ticket = encode_ticket(bytes(32), PeerAddress(id=bytes(32), addresses=addresses))
    code, _, err = run("join", ticket[:-9], "--folder", tmp_path / "node")
    assert len(ticket) > 255 and code == 3 and "this ticket is mistyped" in err
    assert run("doctor", ticket[:-9])[0] == 3


def test_a_port_that_was_asked_for_is_taken_or_an_error(run: Run, founded: RunFolder) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.bind(("127.0.0.1", 0))
        port = other.getsockname()[1]
        code, _, err = run("join", founded.path, "--no-train", "--bind", f"127.0.0.1:{port}")
    assert code == 4 and f"127.0.0.1:{port}" in err


@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.parametrize("arguments", [("--version",), ("status", "--help")])
def test_a_full_standard_output_is_an_error_and_a_closed_one_a_silence(
    arguments: tuple[str, ...], unbuffered: str
) -> None:
    environment = {**os.environ, "PYTHONUNBUFFERED": unbuffered}
    for ending, code in (("> /dev/full", 5), (">&-", 0)):
        command = f'"$@" {ending}'
        done = subprocess.run(
            ["sh", "-c", command, "sh", *SPIKEMESH, *arguments], env=environment, capture_output=True, text=True
        )
        assert done.returncode == code, done.stderr
        assert done.stderr.count("\n") == (code == 5) and ("standard output" in done.stderr) == (code == 5)


def test_a_reader_that_has_enough_hears_no_more() -> None:
    ended = ["sh", "-c", '"$@" | true', "sh", *SPIKEMESH, "simulate", "--list"]
    assert subprocess.run(ended, capture_output=True, text=True, timeout=HANG_S).stderr == ""


def test_a_terminal_that_knows_few_letters_and_no_colours(tmp_path: Path) -> None:
    name = tmp_path / "ü\udcff.safetensors"
    for environment in ({"LANG": "C", "LC_ALL": "C", "NO_COLOR": "1"}, {"PYTHONIOENCODING": "ascii", "TERM": "dumb"}):
        for arguments in (("inspect", str(name)), ("--help",)):
            command = [*SPIKEMESH, *arguments]
            done = subprocess.run(command, env={**os.environ, **environment}, capture_output=True)
            assert done.returncode == (11 if "inspect" in arguments else 0), done.stderr
            assert b"\x1b" not in done.stdout + done.stderr and b"Traceback" not in done.stderr


@pytest.mark.parametrize("arguments", [("status", "nowhere"), ("--version",)])
def test_a_variable_of_ours_with_an_unknown_value(arguments: tuple[str, ...]) -> None:
    command, environment = [*SPIKEMESH, *arguments], {**os.environ, "SPIKEMESH_KERNELS": "abacus"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 2 and done.stderr.startswith("spikemesh: expected SPIKEMESH_KERNELS to be one of")


def test_the_ticket_of_a_node_that_runs_and_of_a_run_in_a_bucket(run: Run, tmp_path: Path) -> None:
    node = found_cheap_run(tmp_path / "node")
    node.ticket_path.write_text("left by a node that was killed\n")
    code, out, err = run("ticket", node.path)
    assert (code, out) == (3, "") and "spikemesh join" in err
    with folder_lock(node.path):
        assert run("ticket", node.path)[:2] == (0, "left by a node that was killed\n")
    node.set_settings(NodeConfig(bucket=("s3://everybody/runs",)))
    code, out, _ = run("ticket", node.path)
    assert code == 0 and out.startswith("spikemesh3")


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (None, "found nothing there"),
        (b"", "empty"),
        (bytes(range(256)) * 9, "binary and not text"),
        ("some words".encode("utf-16"), "iconv -f UTF-16"),
        (b"hello", "expected at least 1000 bytes of text"),
    ],
)
def test_text_is_looked_at_before_anything_is_dialled_written_or_loaded(
    run: Run, tmp_path: Path, data: bytes | None, said: str
) -> None:
    """The peer that this ticket names is not there, which would take seconds to find out."""
    text = tmp_path / "text.txt"
    if data is not None:
        text.write_bytes(data)
    ticket = encode_ticket(bytes(32), PeerAddress(id=bytes(32), addresses=("127.0.0.1:9",)))
    code, _, err = run("join", ticket, "--folder", tmp_path / "node", "--data", text)
    assert code == 8 and said in err and not (tmp_path / "node").exists()
    if data != b"hello":
        code, _, err = run("init", tmp_path / "node", "--data", text)
        assert code == 8 and said in err and not (tmp_path / "node").exists()


def test_looking_at_text_loads_no_torch() -> None:
    code = "import sys; from spikemesh.train import Corpus; Corpus.load(sys.argv[1]); sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code, __file__], timeout=HANG_S).returncode == 0


def test_whoever_creates_a_run_trains_on_the_text_it_was_made_for(tmp_path: Path, run: Run) -> None:
    text = tmp_path / "my text"
    text.write_text("words of my own, again and again\n" * 400)
    spikemesh.create(tmp_path / "library", preset="tiny", data=text)
    code, out, _ = run("init", tmp_path / "of mine", "--preset", "tiny", "--data", text)
    assert code == 0 and f"spikemesh join '{tmp_path / 'of mine'}'" in out
    for name in ("library", "of mine"):
        joining = prepare(tmp_path / name, None, {})
        assert joining.training is not None and joining.training.settings.data == str(text)


def test_a_node_does_not_live_in_the_folder_of_its_text(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It holds the node's key, so its text would never be read."""
    (tmp_path / "words.txt").write_text("words of my own, again and again\n" * 400)
    monkeypatch.chdir(tmp_path)
    code, _, err = run("init", ".", "--preset", "tiny", "--data", ".")
    assert code == 8 and "the folder of the text itself" in err and [*tmp_path.iterdir()] == [tmp_path / "words.txt"]
    assert run("init", "run", "--preset", "tiny", "--data", ".")[0] == 0
    assert prepare("run", None, {}).training is not None


def test_an_address_that_cannot_be_listened_on_is_not_remembered(run: Run, founded: RunFolder) -> None:
    before = founded.settings()
    assert run("join", founded.path, "--no-train", "--bind", "192.0.2.7:0")[0] == 4
    assert founded.settings() == before


def test_the_doctor_looks_at_what_the_folder_was_told(run: Run, founded: RunFolder, tmp_path: Path) -> None:
    before = founded.settings()
    founded.set_settings(before.changed({"data": str(tmp_path / "gone"), "bind": "192.0.2.7:0"}))
    code, out, _ = run("doctor", founded.path, "--json")
    founded.set_settings(before)
    findings = {one["name"]: one for one in json.loads(out)["findings"]}
    assert code != 0 and findings["text"]["state"] == findings["socket"]["state"] == "wrong"


def test_a_folder_that_is_missing_is_no_broken_disk(tmp_path: Path) -> None:
    with pytest.raises(StoreError, match=r"There is no folder .*gone, so writing"):
        write_file_atomic(tmp_path / "gone" / "a", b"")

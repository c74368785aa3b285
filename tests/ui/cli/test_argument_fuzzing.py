"""Fuzz tests that run every subcommand with generated arguments, including hostile values.

Each command must exit with a documented code, without a traceback or a hang. A usage error must leave no files behind.
Training and `join`'s networking are stubbed out, and everything before them is real.
"""

from __future__ import annotations

import contextlib
import gc
import io
import math
import os
import shutil
import signal
import sys
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import typer
from hypothesis import given, settings
from hypothesis import strategies as st

import spikemesh.lm.create
import spikemesh.models.spiking.inference
import spikemesh.run.create
from spikemesh.errors import InsufficientMemory
from spikemesh.lm.presets import load_preset
from spikemesh.models.spiking.inference import sample
from spikemesh.models.spiking.model import initialize
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.merged_weights import read_records
from spikemesh.swarm.codec import encode_ticket
from spikemesh.swarm.transport import PeerAddress
from spikemesh.ui.cli import main
from spikemesh.ui.cli.arguments import takes_path
from spikemesh.ui.cli.exit_codes import EXIT_CODES
from spikemesh.utils.system.process import HANGUP_SIGNAL
from testbed.machine import IS_WINDOWS, ODD_LETTER
from testbed.simulator.fixtures import make_delta, peer_id
from testbed.volunteers.join import create_fake_run
from tests.checkpoint.files import f32, write_safetensors
from tests.run.moderated import add_update
from tests.support.library import list_one_module
from tests.test_docs_examples import get_commands
from tests.thorough import IS_THOROUGH

CODES = {0, *(code for code, _, _ in EXIT_CODES)}
HANG_S = 60

SUBCOMMANDS: Mapping[str, Any] = {
    name: command for name, command in get_commands().items() if name not in ("", "admin")
}
ADMIN_SUBCOMMANDS = [name for name in SUBCOMMANDS if name.startswith("admin ")]

MODES = {"dashboard": "--report=new.html", "doctor": "--bench", "generate": "--watch"}
"""Options without which some others are refused. Half of the command lines of these subcommands start with them."""

NUMBERS = ["", "9" * 30, *"0 1 2 -1 -0.0 0.7 1e9 1e-320 1e999 nan -inf x 0x10 1_0 ٣".split()]  # noqa: SIM905

TEXTS = [
    "",
    "\udcff",
    "\x1b[2J\u202e",
    "x" * 5000,
    *"""9/9999999999999 0/0 127.0.0.1:99999 localhost:1 http://u:p@relay --help -- -x = model.d_model=-1
    model.d_model=[] model.density=none train.inner_steps=1e999 model.d_ff=99999999999999999999 a.safetensors:*=nan 1/0
    seed=-1 nice= tensorboard=text.txt/x bucket=x://y max-mbit=inf
    0GB a::b s3://k@b x://y file:///nowhere ftp://127.0.0.1:9/x spikemesh3abc [/red] %s {0} ü ~ $HOME""".split(),  # noqa: SIM905
]

PATHS = """nowhere nowhere/deeper a.safetensors b.safetensors model.safetensors base.safetensors run
text.txt text.txt/x empty.txt noise.txt noise.safetensors noise.pt noise.toml loop folder .
new.safetensors new""".split()  # noqa: SIM905

UPDATE_PLACEHOLDER = "UPDATE"
"""Stands for the id of the update in the folder `run`, which is not known until the run exists."""

VALID_VALUES = {
    "bind": "127.0.0.1:0 [::1]:0",
    "bucket": "folder s3://bucket/folder",
    "assignments": "model.d_model=32 train.budget_tokens=1024 keep-gb=1 precision=fp16 bucket=folder for=2h",
    "device": "auto cpu cuda mps",
    "dtype": "keep bf16 f32",
    "hours": "22-7 0-24,12:30-13",
    "integers": "counters max first refuse",
    "invite": "default alice",
    "key": f"{peer_id(1).hex()[:10]} {'ab' * 32}",
    "update": UPDATE_PLACEHOLDER,
    "updates": UPDATE_PLACEHOLDER,
    "preset": "tiny demo",
    "relay": "http://relay:1",
    "method": "mean sum task-arithmetic trimmed-mean sign-elect",
    "run": "run nowhere",
    "shard_size": "5GB 1B",
    "show": "tiny",
    "exclude": "w *",
    "duration": "2h 90m",
    "take": "w=a.safetensors *=base",
    "weight": "1 0.7 2/3 -1",
}
"""Valid values by parameter name, which let a command get past one option and reach the others."""


PARAMETER_TYPES = {"int", "float", "choice", "path", "directory", "str", "boolean"}


class CommandLine(NamedTuple):
    words: tuple[str, ...]
    has_invalid_value: bool
    """Whether some value has the wrong type or range, which must cause a usage error."""


def is_invalid(kind: Any, text: str) -> bool:
    """Check `text` against an option's declared type and range, independently of Click."""
    if kind.name == "choice":
        return text not in kind.choices
    if not kind.name.startswith(("int", "float")):
        return False
    try:
        value = float(text)
    except ValueError:
        return True
    if kind.name.startswith("int") and not value.is_integer():  # People type 1e9 for a whole number.
        return True
    low = getattr(kind, "min", None)
    high = getattr(kind, "max", None)
    return not math.isfinite(value) or (low is not None and value < low) or (high is not None and value > high)


def hostile_values(parameter: Any) -> st.SearchStrategy[str]:
    kind = parameter.type
    if kind.name.startswith(("int", "float")):
        return st.sampled_from(NUMBERS)
    if takes_path(parameter):
        return st.sampled_from([*PATHS, "pipe", "dangling", f"x{ODD_LETTER}.txt", "x" * 300, "NUL", "a<b", "*.txt"])
    some = st.text(st.characters(exclude_characters="\0"), max_size=5)  # Arguments cannot contain NUL.
    ticket = encode_ticket(bytes(32), [PeerAddress(id=bytes(32), addresses=("127.0.0.1:9",))])
    return st.sampled_from([*TEXTS, ticket, *PATHS]) | some


def valid_values(parameter: Any, paths: Sequence[str]) -> st.SearchStrategy[str]:
    kind = parameter.type
    if kind.name.startswith(("int", "float")):
        return st.sampled_from(["1", "2"])
    if kind.name == "choice":
        return st.sampled_from(list(map(str, kind.choices)))
    return st.sampled_from(paths if takes_path(parameter) else VALID_VALUES.get(parameter.name, "words").split())


@st.composite
def command_lines(
    draw: Callable[..., Any], subcommands: Collection[str] = SUBCOMMANDS, paths: Sequence[str] = PATHS
) -> CommandLine:
    subcommand = draw(st.sampled_from(sorted(subcommands)))
    words = subcommand.split()
    has_invalid_value = False
    if subcommand in MODES and draw(st.booleans()):
        words.append(MODES[subcommand])
    parameters = SUBCOMMANDS[subcommand].params
    chosen = draw(st.lists(st.sampled_from(parameters), max_size=5, unique_by=id))
    needed = [one for one in parameters if one.required and one not in chosen]
    chosen += needed if draw(st.integers(0, 9)) else []
    # Positional arguments must keep their declared order, or a value would be checked against the wrong type.
    positional = iter([one for one in parameters if one in chosen and one.param_type_name == "argument"])
    for parameter in [next(positional) if one.param_type_name == "argument" else one for one in chosen]:
        if getattr(parameter, "is_flag", False):
            words.append(draw(st.sampled_from([*parameter.opts, *parameter.secondary_opts])))
            continue
        for _ in range(draw(st.integers(1, 3)) if parameter.multiple or parameter.nargs == -1 else 1):
            value = draw(valid_values(parameter, paths) if draw(st.integers(0, 5)) else hostile_values(parameter))
            has_invalid_value |= is_invalid(parameter.type, value)
            is_option = parameter.param_type_name == "option"
            words.append(f"{max(parameter.opts, key=len)}={value}" if is_option else value)
    return CommandLine(tuple(words), has_invalid_value and "--help" not in words and "--" not in words)


def test_strategies_cover_all_parameter_types() -> None:
    kinds = {parameter.type.name.split()[0] for subcommand in SUBCOMMANDS.values() for parameter in subcommand.params}
    assert len(SUBCOMMANDS) >= 20 and kinds == PARAMETER_TYPES
    names = {parameter.name for subcommand in SUBCOMMANDS.values() for parameter in subcommand.params}
    assert VALID_VALUES.keys() <= names


@pytest.mark.parametrize("text", NUMBERS)
def test_every_option_refuses_an_invalid_number(text: str) -> None:
    """The generated command lines meet only a few of these pairs."""
    for subcommand in SUBCOMMANDS.values():
        for parameter in subcommand.params:
            if is_invalid(parameter.type, text):
                with pytest.raises(typer.BadParameter):
                    parameter.type.convert(text, parameter, None)


# The working directory


@pytest.fixture(scope="module")
def fixture_files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create the files that each command finds in its working directory."""
    folder = tmp_path_factory.mktemp("fixture_files")
    for name in ("a", "b"):
        write_safetensors(folder / f"{name}.safetensors", {"w": f32(1, 2, 3)})
    model = initialize(load_preset("tiny").model, np.zeros((2, 16), np.int64), seed=0)
    model.save_pretrained(folder / "model.safetensors")
    write_safetensors(folder / "base.safetensors", {"w": f32(0, 2, 1)})
    run = create_fake_run(folder / "run")
    run.write_config(NodeConfig(bind="127.0.0.1:0"))
    add_update(run, 1, make_delta(1))
    (folder / "text.txt").write_text("some words to train on\n" * 500)
    (folder / "empty.txt").touch()
    for name in ("noise.txt", "noise.safetensors", "noise.pt", "noise.toml", f"x{ODD_LETTER}.txt"):
        (folder / name).write_bytes(np.random.default_rng(0).bytes(3000))
    (folder / "folder").mkdir()
    return folder


class Workdir:
    """A working directory that is reset whenever a command changes it."""

    def __init__(self, fixture_files: Path, folder: Path) -> None:
        self._fixture_files = fixture_files
        self.folder = folder
        self.update_id = next(iter(read_records(fixture_files / "run"))).id.hex()
        self.reset()

    def reset(self) -> None:
        os.chdir(self.folder.parent)
        shutil.rmtree(self.folder, ignore_errors=True)
        if self.folder.exists():
            # Windows cannot delete a mapped file, and the frames of a command's error live until they are collected.
            gc.collect()
            shutil.rmtree(self.folder)
        shutil.copytree(self._fixture_files, self.folder)
        if not IS_WINDOWS:
            os.mkfifo(self.folder / "pipe")
            (self.folder / "loop").symlink_to("loop")
            (self.folder / "dangling").symlink_to("gone")
        os.chdir(self.folder)
        self.before = self.snapshot()

    def snapshot(self) -> dict[str, tuple[int, int]]:
        """Return the size and modification time of every file, except for lock files."""
        found = [path for path in self.folder.rglob("*") if path.name != "lock"]
        return {str(path): (path.lstat().st_size, path.lstat().st_mtime_ns) for path in found if not path.is_dir()}


@pytest.fixture(scope="module")
def workdir(fixture_files: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Workdir]:
    before = Path.cwd()
    with pytest.MonkeyPatch.context() as patch:
        stub_networking_and_training(patch)
        yield Workdir(fixture_files, tmp_path_factory.mktemp("typed") / "here")
    os.chdir(before)


def stub_networking_and_training(patch: pytest.MonkeyPatch) -> None:
    async def nothing(*_: object, **__: object) -> tuple[()]:
        return ()

    def refuse(*_: object, **__: object) -> None:
        raise InsufficientMemory("the test does not train")

    def sample_one_byte(model: Any, prompt: bytes, *, num_bytes: int, **options: Any) -> Iterator[int]:
        return sample(model, prompt, num_bytes=min(1, num_bytes), **options)

    patch.setattr("spikemesh.lm.data.sources.list_standard_library", list_one_module)
    patch.setattr("spikemesh.ui.cli.commands.join.run_node", nothing)
    patch.setattr("spikemesh.models.trials.alone.train_alone", lambda *_, **__: None)
    patch.setattr("spikemesh.lm.emulation.rehearsal.rehearse", refuse)
    patch.setattr("spikemesh.models.tasks.select_card", refuse)  # lm-eval would next index thousands of tasks.
    patch.setattr("spikemesh.ui.cli.commands.doctor.network.check_network", nothing)
    patch.setattr("spikemesh.ui.cli.commands.dashboard._wait_for_stop_signal", lambda: None)
    patch.setattr("spikemesh.ui.dashboard.serve_dashboard", lambda *_: contextlib.nullcontext("http://127.0.0.1/"))
    patch.setattr("spikemesh.ui.cli.commands.doctor.bench.run_in_process", refuse)
    patch.setattr("spikemesh.ui.demo.runner.create_run", refuse)
    patch.setattr(spikemesh.models.spiking.inference, "sample", sample_one_byte)
    patch.setattr(spikemesh.lm.create, "write_weights_blob", lambda store, *_, **__: store.blobs.put(b"start"))
    patch.setattr(spikemesh.run.create, "_upload_to_buckets", nothing)


class Hang(BaseException):
    """The command did not finish within `HANG_S`."""


def interrupt_main_thread() -> None:
    if IS_WINDOWS:
        signal.raise_signal(signal.SIGINT)
    else:  # This also ends a system call, such as opening a pipe.
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)


def run_command(words: tuple[str, ...]) -> tuple[int, str]:
    """Run a command and return its exit code and combined output. Any other exception fails the test."""

    def hang(*_: object) -> None:
        raise Hang(words)

    output = io.StringIO()
    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, HANGUP_SIGNAL, signal.SIGINT)}
    signal.signal(signal.SIGINT, hang)
    alarm = threading.Timer(HANG_S, interrupt_main_thread)
    alarm.start()
    try:
        with (
            pytest.MonkeyPatch.context() as patch,
            contextlib.redirect_stdout(output),
            contextlib.redirect_stderr(output),
        ):
            patch.setattr(sys, "argv", ["spikemesh", *words])
            with pytest.raises(SystemExit) as ended:
                main()
    finally:
        alarm.cancel()
        for number, handler in before.items():
            signal.signal(number, handler)
    return int(ended.value.code or 0), output.getvalue()


def check(workdir: Workdir, line: CommandLine) -> None:
    code, output = run_command(tuple(workdir.update_id if word == UPDATE_PLACEHOLDER else word for word in line.words))
    assert code in CODES and "Traceback" not in output, output
    assert code == 2 or not line.has_invalid_value, output
    if (after := workdir.snapshot()) != workdir.before:
        new = {Path(path).name for path in after.items() - workdir.before.items() for path in path[:1]}
        workdir.reset()
        assert code != 2, f"left behind: {new}; {output}"


@pytest.mark.long
@settings(max_examples=80)
@given(command_lines((*ADMIN_SUBCOMMANDS, "ticket"), ["run"]))
def test_generated_arguments_for_an_existing_run_exit_cleanly(workdir: Workdir, line: CommandLine) -> None:
    """Few of the other test's paths are a run's folder, so it rarely gets past the first argument of these commands."""
    check(workdir, line)


@pytest.mark.long
@settings(max_examples=5000 if IS_THOROUGH else 1500)
@given(command_lines())
def test_many_generated_arguments_exit_cleanly(workdir: Workdir, line: CommandLine) -> None:
    check(workdir, line)

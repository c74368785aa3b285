"""Any list of arguments that the command line's own grammar allows, with values that nobody expects.

It ends with a code of the table, never in a traceback or a hang, and leaves nothing where the arguments were at fault.

Networks and training are not there; everything before them is real.
"""

from __future__ import annotations

import contextlib
import io
import math
import os
import shutil
import signal
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import typer
from hypothesis import given, settings
from hypothesis import strategies as st

import spikemesh.models
import spikemesh.run.create
from spikemesh.cli import build_app, main
from spikemesh.cli.arguments import PATH_TYPES
from spikemesh.cli.exit_codes import EXIT_CODES
from spikemesh.codec import encode_ticket, write_tensors
from spikemesh.inference import sample
from spikemesh.models import ClassicConfig, dense_tensors, initialise, model_metadata
from spikemesh.sim.simulate import Outcome
from spikemesh.train import Corpus, Document
from spikemesh.transport import PeerAddress
from tests.checkpoint.adapter_folders import write_adapter, write_base
from tests.checkpoint.files import f32, write_safetensors
from tests.volunteers.join import found_cheap_run

CODES = {0, *(code for code, _, _ in EXIT_CODES)}
HANG_S = 60

VERBS: Mapping[str, Any] = typer.main.get_command(build_app()).commands  # type: ignore[attr-defined]

NUMBERS = ["", "9" * 30, *"0 1 2 -1 -0.0 0.7 1e9 1e-320 1e999 nan -inf x 0x10 1_0 ٣".split()]  # noqa: SIM905

TEXTS = [
    "",
    "\udcff",
    "\x1b[2J\u202e",
    "x" * 5000,
    *"""9/9999999999999 0/0 127.0.0.1:99999 localhost:1 http://u:p@relay --help -- -x = model.width=-1 model.width=[]
    model.family=none recipe.num_rounds=1e999 model.hidden=99999999999999999999 a.safetensors:*=nan 1/0 0GB a::b
    s3://k@b x://y file:///nowhere ftp://127.0.0.1:9/x spikemesh3abc [/red] %s {0} ü ~ $HOME""".split(),  # noqa: SIM905
]

PATHS = """nowhere nowhere/deeper a.safetensors b.safetensors model.safetensors base.safetensors lora0 lora1 run
text.txt text.txt/x empty.txt noise.txt noise.safetensors noise.pt recipe.toml loop folder .
new.safetensors new""".split()  # noqa: SIM905

FIT = {
    "bind": "127.0.0.1:0 [::1]:0",
    "bucket": "folder s3://bucket/folder",
    "changes": "model.width=32 recipe.num_rounds=2",
    "device": "cpu cuda",
    "dtype": "keep bf16 f32",
    "hours": "22-7 0-24,12:30-13",
    "integers": "counters max first refuse",
    "preset": "tiny demo",
    "relay": "http://relay:1",
    "rule": "mean sum slerp passthrough trimmed-mean sign-elect",
    "run": "run nowhere",
    "scenario": "chaos only-peer-leaves",
    "share": "1/4 4/4",
    "shard_size": "5GB 1B",
    "shown": "tiny",
    "skip": "w *",
    "span": "2h",
    "stay": "90m",
    "take": "w=a.safetensors *=base",
    "vocab": "base union",
    "weight": "1 0.7 2/3 -1",
    "weight_of": "a.safetensors:w=0.5",
}
"""Texts that an option is made for, so that others beside it are reached."""


KINDS = {"int", "float", "choice", "path", "file", "directory", "str", "boolean"}


class Line(NamedTuple):
    words: tuple[str, ...]
    is_at_fault: bool
    """Whether a value is none of its kind, which alone has to end the command."""


def is_wrong(kind: Any, text: str) -> bool:
    """By what the grammar says of an option, worked out anew."""
    if kind.name == "choice":
        return text not in kind.choices
    if not kind.name.startswith(("int", "float")):
        return False
    try:
        value = (int if kind.name.startswith("int") else float)(text)
    except ValueError:
        return True
    low, high = getattr(kind, "min", None), getattr(kind, "max", None)
    return not math.isfinite(value) or (low is not None and value < low) or (high is not None and value > high)


def hostile(kind: Any) -> st.SearchStrategy[str]:
    if kind.name.startswith(("int", "float")):
        return st.sampled_from(NUMBERS)
    if kind.name in PATH_TYPES:
        return st.sampled_from([*PATHS, "pipe", "dangling", "x\udcff.txt", "x" * 300])
    some = st.text(st.characters(exclude_characters="\0"), max_size=5)  # no system hands a NUL to a program
    ticket = encode_ticket(bytes(32), PeerAddress(id=bytes(32), addresses=("127.0.0.1:9",)))
    return st.sampled_from([*TEXTS, ticket, *PATHS]) | some


def fit(parameter: Any) -> st.SearchStrategy[str]:
    kind = parameter.type
    if kind.name.startswith(("int", "float")):
        return st.sampled_from(["1", "2"])
    if kind.name == "choice":
        return st.sampled_from(list(map(str, kind.choices)))
    return st.sampled_from(PATHS if kind.name in PATH_TYPES else FIT.get(parameter.name, "words").split())


@st.composite
def lines(draw: Callable[..., Any]) -> Line:
    verb = draw(st.sampled_from(sorted(VERBS)))
    words, is_at_fault = [verb], False
    parameters = VERBS[verb].params
    chosen = draw(st.lists(st.sampled_from(parameters), max_size=5, unique_by=id))
    needed = [one for one in parameters if one.required and one not in chosen]
    for parameter in [*chosen, *(needed if draw(st.integers(0, 9)) else [])]:
        if getattr(parameter, "is_flag", False):
            words.append(draw(st.sampled_from([*parameter.opts, *parameter.secondary_opts])))
            continue
        for _ in range(draw(st.integers(1, 3)) if parameter.multiple or parameter.nargs == -1 else 1):
            value = draw(fit(parameter) if draw(st.integers(0, 5)) else hostile(parameter.type))
            is_at_fault |= is_wrong(parameter.type, value)
            is_option = parameter.param_type_name == "option"
            words.append(f"{max(parameter.opts, key=len)}={value}" if is_option else value)
    return Line(tuple(words), is_at_fault and "--help" not in words and "--" not in words)


def test_the_grammar_is_walked_whole() -> None:
    kinds = {parameter.type.name.split()[0] for verb in VERBS.values() for parameter in verb.params}
    assert len(VERBS) >= 13 and kinds == KINDS


# --- where they are typed


@pytest.fixture(scope="module")
def things(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What lies in the folder in which every list is typed."""
    folder = tmp_path_factory.mktemp("things")
    for name in ("a", "b"):
        write_safetensors(folder / f"{name}.safetensors", {"w": f32(1, 2, 3)})
    config = ClassicConfig(width=32, hidden=64, num_blocks=1, density=0.25)
    model = initialise(config, np.zeros((2, 16), np.int64), seed=0)
    (folder / "model.safetensors").write_bytes(write_tensors(dense_tensors(model), model_metadata(config)))
    write_base(folder / "base.safetensors")
    for number in range(2):
        write_adapter(folder / f"lora{number}", seed=number)
    found_cheap_run(folder / "run")
    (folder / "text.txt").write_text("some words to train on\n" * 500)
    (folder / "empty.txt").touch()
    for name in ("noise.txt", "noise.safetensors", "noise.pt", "recipe.toml", "x\udcff.txt"):
        (folder / name).write_bytes(np.random.default_rng(0).bytes(3000))
    (folder / "folder").mkdir()
    return folder


class Place:
    """A folder that is as it was before every list."""

    def __init__(self, things: Path, folder: Path) -> None:
        self._things, self.folder = things, folder
        self.renew()

    def renew(self) -> None:
        os.chdir(self.folder.parent)
        shutil.rmtree(self.folder, ignore_errors=True)
        shutil.copytree(self._things, self.folder)
        os.mkfifo(self.folder / "pipe")
        (self.folder / "loop").symlink_to("loop")
        (self.folder / "dangling").symlink_to("gone")
        os.chdir(self.folder)
        self.before = self.seen()

    def seen(self) -> dict[str, tuple[int, int]]:
        """Everything that is there, with its size and time. What is locked or looked at stays as it is."""
        found = [path for path in self.folder.rglob("*") if path.name != "lock"]
        return {str(path): (path.lstat().st_size, path.lstat().st_mtime_ns) for path in found if not path.is_dir()}


@pytest.fixture(scope="module")
def place(things: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Place]:
    before = Path.cwd()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SPIKEMESH_CACHE", str(tmp_path_factory.mktemp("cache")))
        without_networks_and_training(patch)
        yield Place(things, tmp_path_factory.mktemp("typed") / "here")
    os.chdir(before)


def without_networks_and_training(patch: pytest.MonkeyPatch) -> None:
    async def nothing(*_: object, **__: object) -> tuple[()]:
        return ()

    def told(story: Any) -> Outcome:
        story.close()
        return Outcome(**dict.fromkeys(Outcome.__dataclass_fields__, 0) | {"facts": {}})

    def begun(model: Any, prompt: bytes, *, num_bytes: int, **options: Any) -> Iterator[int]:
        return sample(model, prompt, num_bytes=min(1, num_bytes), **options)

    library = Corpus.of([Document("library.py", b"import this\n" * 999)])  # the whole one takes a while
    patch.setattr(Corpus, "standard_library", lambda: library)
    patch.setattr("spikemesh.cli.commands.join.take_part", nothing)
    patch.setattr("spikemesh.cli.commands.doctor.network.look", nothing)
    patch.setattr("spikemesh.cli.commands.demo._run", lambda *_, **__: None)
    patch.setattr(sys.modules["spikemesh.sim.simulate"], "run_virtually", told)
    patch.setattr(spikemesh.models, "sample", begun)
    patch.setattr(spikemesh.run.create, "put_start", lambda store, *_, **__: store.blobs.put(b"start"))
    patch.setattr(spikemesh.run.create, "put_into_buckets", lambda *_: "ticket")


class Hang(BaseException):
    """Nothing came of it within `HANG_S`."""


def typed(words: tuple[str, ...]) -> tuple[int, str]:
    """The exit code, and what was said on both streams. Whatever else is raised would have been a traceback."""

    def hang(*_: object) -> None:
        raise Hang(words)

    said = io.StringIO()
    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGALRM)}
    signal.signal(signal.SIGALRM, hang)
    signal.alarm(HANG_S)
    try:
        with pytest.MonkeyPatch.context() as patch, contextlib.redirect_stdout(said), contextlib.redirect_stderr(said):
            patch.setattr(sys, "argv", ["spikemesh", *words])
            with pytest.raises(SystemExit) as ended:
                main()
    finally:
        signal.alarm(0)
        for number, handler in before.items():
            signal.signal(number, handler)
    return int(ended.value.code or 0), said.getvalue()


def check(place: Place, line: Line) -> None:
    code, said = typed(line.words)
    assert code in CODES and "Traceback" not in said, said
    assert code == 2 or not line.is_at_fault, said
    if (seen := place.seen()) != place.before:
        new = {Path(path).name for path in seen.items() - place.before.items() for path in path[:1]}
        place.renew()
        assert code != 2, f"left behind: {new}; {said}"


@settings(max_examples=500)
@given(lines())
def test_any_arguments_end_in_a_sentence(place: Place, line: Line) -> None:
    check(place, line)


@pytest.mark.long
@settings(max_examples=5000)
@given(lines())
def test_very_many_arguments_end_in_a_sentence(place: Place, line: Line) -> None:
    check(place, line)

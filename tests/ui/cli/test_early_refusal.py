"""An unusable argument is refused before any real work, on the command line and in Python.

Reading a dataset, reading or hashing a model and starting a node all fail here, so no test depends on timing.
"""

from __future__ import annotations

import errno
import os
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NoReturn

import pytest
import torch

import spikemesh
from spikemesh.errors import SpikemeshError
from spikemesh.swarm.codec import encode_ticket
from spikemesh.swarm.transport import PeerAddress
from spikemesh.ui.dashboard import write_report
from tests.ui.cli.conftest import Run

TICKET = encode_ticket(bytes(32), [PeerAddress(id=bytes(32), addresses=("127.0.0.1:9",))])

REAL_WORK = (
    "spikemesh.lm.data.sources.list_local_files",
    "spikemesh.lm.data.sources.list_standard_library",
    "spikemesh.models.spiking.model.ModelWeights.from_flat",
    "spikemesh.models.loading.SavedModel.load_on_cpu",
    "spikemesh.ui.dashboard.report._sample_current_model",
    "spikemesh.diloco.attached.node.describe_model",
    "spikemesh.run.admin.commands._send",
    "spikemesh.swarm.store.Store.open",
)


class WorkStarted(BaseException):
    """No handler in spikemesh catches this."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("early")
    (folder / "text.txt").write_text("some words to train on\n" * 500)
    (folder / "old.svg").touch()
    (folder / "old.html").touch()
    spikemesh.create(folder / "run", preset="tiny", data=folder / "text.txt")
    return folder


@pytest.fixture(autouse=True)
def forbid_work(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    def start_work(*_: object, **__: object) -> NoReturn:
        raise WorkStarted

    monkeypatch.chdir(folder)
    for name in REAL_WORK:
        monkeypatch.setattr(name, start_work)
    before = set(folder.rglob("*"))
    config = Path("run/config.toml").read_bytes()
    yield
    assert set(folder.rglob("*")) == before and Path("run/config.toml").read_bytes() == config


COMMANDS = {
    "join run --set hub-token-for=name": "OWNER/NAME",
    "join run --eval-data text.txt --data missing": "missing does not exist",
    "join run --eval-data missing": "missing does not exist",
    "join run --bind 203.0.113.1:0": "an address of this machine",
    "dashboard run --bind nonsense": "expected ip:port",
    "dashboard run --bind 0.0.0.0:8470": "needs a token",
    "join TICKET --folder text.txt/node": "Invalid path",
    "join run --relay example.org": "http(s)://host:port",
    "init new --bucket memory://x": "memory://x",
    "init new --preset huge": "unknown preset",
    "init new --eval-data text.txt --set train.batch_size=999999999": "batch_size = 999999999",
    "init new --tokens 9999T": "whole number of tokens",
    "init new --eval-data text.txt --data missing": "missing does not exist",
    "init new --from run --set train.typo=1": "unknown config key",
    "init new --from run --preset huge": "unknown preset",
    "init new --from run --data missing": "missing does not exist",
    "init text.txt/new": "Invalid path",
    "demo --folder text.txt/demo": "Invalid path",
    "eval missing --data text.txt": "no model file or run folder",
    "eval run --data missing": "missing does not exist",
    "export run -o missing/model.safetensors": "missing does not exist",
    "export run -o hub --format hf --data missing": "missing does not exist",
    "generate run --watch --length 999999999": "at most 1,000 bytes",
    "generate run --watch -o missing/spikes.svg": "missing does not exist",
    "dashboard run --report missing/report.html": "missing does not exist",
    "generate run --watch -o old.svg": "already exists",
    "dashboard run --report old.html": "already exists",
    "join run --keep-gb 1": "--set keep-gb=VALUE",
    "config run --set keepgb=1": "Did you mean keep-gb?",
    "generate --watch -o x.pdf": "ends in .svg or .png",
    "dashboard run --no-sample": "applies only with --report",
    "dashboard run --report a.html --bind 127.0.0.1:0": "cannot be combined with --report",
    "config run --new-identity --unset relay": "cannot be combined with --new-identity",
    "doctor --device auto": "applies only with --bench",
    "doctor --set precision=fp32": "has no effect",
    "doctor run --bench": "RUN cannot be combined with --bench",
    "doctor --bench --set bind=127.0.0.1:0": "has no effect",
    "generate run -o a.svg": "applies only with --watch",
    "generate run --length 0": "applies only with --watch",
    "generate run --watch --top-k 0": "cannot be combined with --watch",
    # A missing input is reported before a bad output.
    "export mistyped -o adapter": "mistyped",
    "export mistyped -o text.txt --format hf": "mistyped",
    "generate mistyped --watch -o text.txt": "mistyped",
    "dashboard mistyped --report text.txt": "mistyped",
    "merge mistyped -o text.txt": "mistyped",
    "merge mistyped -o text.txt --dry-run": "mistyped",
    "merge storybook --base mistyped -o text.txt": "mistyped",
    "init . --from mistyped": "mistyped",
    "admin retract run not-an-id": "hex digits",
    "admin rollback run a": "hex digits",
}


@pytest.mark.parametrize(("command", "message"), COMMANDS.items(), ids=list(COMMANDS))
def test_command_is_refused_at_once(run: Run, command: str, message: str) -> None:
    code, _, err = run(*shlex.split(command.replace("TICKET", TICKET)))
    assert code != 0
    assert message in " ".join(err.split())


@pytest.mark.long
def test_log_folder_is_refused_at_once(run: Run) -> None:
    test_command_is_refused_at_once(run, "join run --set tensorboard=text.txt/logs", "Invalid path")


def attach(run: str, **options: Any) -> None:
    model = torch.nn.Linear(2, 2)
    spikemesh.attach(model, torch.optim.AdamW(model.parameters()), run, **options)


CALLS: dict[str, Callable[[], object]] = {
    "OWNER/NAME": lambda: spikemesh.join("run", options={"hub-token-for": "name"}),
    "expected a seed": lambda: spikemesh.create("new", seed=-1),
    "unknown preset": lambda: spikemesh.create("new", preset="huge"),
    "whole number of tokens": lambda: spikemesh.create("new", tokens=10**16),
    "missing does not exist": lambda: spikemesh.create("new", eval_data="missing"),
    "the dataset path is empty": lambda: spikemesh.create("new", data=""),
    "top_p": lambda: spikemesh.generate("run", top_p=2),
    "stop strings": lambda: spikemesh.generate("run", stop=""),
    "at most 1,000 bytes": lambda: spikemesh.watch("run", num_bytes=10**9),
    "temperature": lambda: spikemesh.watch("run", temperature=-1),
    "Create the folder": lambda: write_report("run", "missing/report.html"),
    "unknown option": lambda: attach("new", options={"typo": 1}),
    "applies only to a ticket": lambda: attach("new", folder="other"),
    "to be a function": lambda: attach("new", evaluate=0.5),
    "contains other files": lambda: attach("."),
    "ticket": lambda: attach(TICKET[:-5]),
}


@pytest.mark.parametrize(("message", "call"), CALLS.items(), ids=list(CALLS))
def test_call_is_refused_at_once(message: str, call: Callable[[], object]) -> None:
    with pytest.raises((ValueError, SpikemeshError), match=message):
        call()


@pytest.mark.parametrize("command", ["init a/new", "join TICKET --folder a/new", "export run -o new.safetensors"])
def test_read_only_folder_is_refused_at_once(run: Run, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    monkeypatch.setattr(os, "access", lambda _, mode: mode != os.W_OK)  # Permissions would not stop root.
    code, _, err = run(*command.replace("TICKET", TICKET).split())
    assert code != 0
    assert os.strerror(errno.EACCES) in err


def test_model_that_exceeds_the_disk_is_refused_at_once(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("spikemesh.run.costs.capacity.get_usable_bytes", lambda _: 1000)
    assert "the initial weights need" in run("init", "new")[2]
    with pytest.raises(SpikemeshError, match="the initial weights need"):
        spikemesh.create("new")


@pytest.mark.parametrize(
    "command",
    [
        "join run",
        "init new",
        "generate run",
        "dashboard run --report report.html --sample",
        "admin rollback run abcdef1234",
    ],
)
def test_usable_arguments_reach_the_forbidden_work(run: Run, command: str) -> None:
    with pytest.raises(WorkStarted):
        run(*command.split())

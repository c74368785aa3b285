from __future__ import annotations

import shutil
import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from spikemesh.ui.cli import main
from spikemesh.utils.system.process import HANGUP_SIGNAL
from testbed.hang import HANG_S

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture(autouse=True)
def default_signals() -> Iterator[None]:
    """Give subprocesses the default signal actions, and restore this process's handlers after the test.

    `nohup` ignores SIGHUP and a background job ignores SIGINT, and children inherit both. A no-op handler protects this
    process in the same way, but is reset to the default action in a child.
    """
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, HANGUP_SIGNAL)}
    for number, handler in handlers.items():
        if handler is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs the command line in this process and returns (exit code, stdout, stderr)."""
    # Otherwise the output of a command would depend on the machine's speed.
    monkeypatch.setattr("spikemesh.ui.display.progress.FIRST_LINE_DELAY_S", HANG_S)

    def call(*arguments: str | Path) -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "argv", ["spikemesh", *map(str, arguments)])
        with pytest.raises(SystemExit) as exit_info:
            main()
        return int(exit_info.value.code or 0), *capsys.readouterr()

    return call


@pytest.fixture(scope="session")
def text(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a small dataset made of a few standard library files."""
    folder = tmp_path_factory.mktemp("text")
    for module in ("argparse", "ast", "asyncio.tasks", "calendar", "csv", "dataclasses", "difflib", "inspect"):
        source = Path(__import__(module, fromlist=["x"]).__file__ or "")
        shutil.copy(source, folder / f"{module}.py")
    return folder

"""The node publishes its site unaided, with only its organizer's command, and outlasts whatever that does."""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import spikemesh
from spikemesh.errors import PublishFailed, StoreBusy
from spikemesh.notices import Code, Notice
from spikemesh.run.config.site_config import DEFAULT_PROMPTS
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import get_admin_key_folder
from spikemesh.run.monitor.site_problems import read_site_problems
from spikemesh.ui.dashboard.public_samples import read_answers
from spikemesh.ui.site import upkeep
from spikemesh.ui.site.folder import PAGE, get_site_path, refresh_site
from spikemesh.ui.site.git import get_branch
from spikemesh.ui.site.publish import (
    MAX_OUTPUT_BYTES,
    OUTPUT,
    REPOSITORY,
    WORK_FOLDER,
    Publishing,
    parse_command,
    publish_site,
    read_output,
    read_publishing,
    write_publishing,
)
from spikemesh.utils.files.lock import folder_lock
from spikemesh.utils.system.process import read_start_s
from testbed.hang import HANG_S, wait_until
from tests.run.moderated import add_update, create_tiny_run, make_noise
from tests.shared import build_once
from tests.ui.cli.conftest import Run, run, text
from tests.ui.dashboard.test_public_page import parse_state
from tests.ui.site.git_host import follow_guide, git, read_published

__all__ = ["run", "text"]
pytestmark = pytest.mark.long

STARTED = Notice.info(Code.NODE_STARTED, "started")
STOPPED = Notice.info(Code.NODE_STOPPED, "stopped")
HANG = """
import pathlib, subprocess, sys, time
child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(3600)"])
pathlib.Path("child").write_text(str(child.pid))
pathlib.Path("child").replace("../child")
time.sleep(3600)
"""


@pytest.fixture
def folder(tmp_path_factory: pytest.TempPathFactory, text: Path, tmp_path: Path, run: Run) -> RunFolder:
    """A public run with a site, whose node has never started."""

    def create(root: Path) -> None:
        create_tiny_run(root / "open", text, rounds=1000, public=True)

    original = build_once(tmp_path_factory, "run-to-publish", create)
    path = Path(shutil.copytree(original / "open", tmp_path / "open"))
    assert "shows no text" in run("site", path)[1], "the dataset is private"
    return RunFolder(path)


@pytest.fixture
def short_periods(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("MIN_PERIOD_S", "MAX_PERIOD_S", "SAMPLE_PERIOD_S"):
        monkeypatch.setattr(upkeep, name, 0.1)
    monkeypatch.setattr(upkeep, "SAMPLE_TIME_RATIO", 0)


def python(code: str) -> Publishing:
    return Publishing(command=(sys.executable, "-c", code))


def list_objects(repository: Path) -> list[Path]:
    return [path for path in (repository / "objects").rglob("*") if path.is_file()]


@pytest.mark.usefixtures("short_periods")
def test_page_follows_the_run_through_an_outage_and_a_rollback(
    folder: RunFolder, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upkeep, "MINUTE_S", 0.01)
    monkeypatch.setattr(upkeep, "LAST_TIMEOUT_S", HANG_S)
    assert run("site", folder.path, "--sample")[0] == 0
    host = tmp_path / "host"
    assert get_branch(folder) in follow_guide(folder.path, host)
    notices: list[Notice] = []

    def wait_for_page(condition: Callable[[Any], bool]) -> None:
        wait_until(lambda: condition(parse_state(read_published(host, folder).decode())), lambda: notices)

    def take_host_down() -> bool:
        with contextlib.suppress(StoreBusy), folder_lock(folder.path / WORK_FOLDER):  # Between two pushes.
            host.rename(tmp_path / "down")
        return not host.exists()

    def list_sampled_tokens(state: Any) -> list[list[int]]:
        return [[answer["num_tokens"] for answer in sample["answers"]] for sample in state["samples"]]

    add_update(folder, 1, make_noise(folder, 0.01, 1), num_tokens=100)
    with upkeep.keep_site_current(folder, notices.append) as listen:
        listen(STARTED)
        wait_for_page(lambda state: list_sampled_tokens(state) == [[100]] * len(DEFAULT_PROMPTS))

        wait_until(take_host_down, lambda: notices)
        second = add_update(folder, 2, make_noise(folder, 0.01, 2), num_tokens=200)
        wait_until(lambda: Code.SITE_FAILED in [notice.code for notice in notices], lambda: notices)
        (problem,) = read_site_problems(folder.path)
        assert problem.text == "could not publish the site" and "Its output is in" in problem.hint
        (tmp_path / "down").rename(host)
        wait_for_page(lambda state: list_sampled_tokens(state) == [[100, 300]] * len(DEFAULT_PROMPTS))
        wait_for_page(lambda state: [row[2:] for row in state["ranking"]["workers"]] == [[200, 200], [100, 100]])
        wait_until(lambda: notices[-1].code == Code.SITE_PUBLISHED, lambda: notices)
        assert not read_site_problems(folder.path)

        listen(STOPPED)
        wait_for_page(lambda state: not state["public"]["is_running"])
        spikemesh.open(folder.path).rollback(second.id.hex())
        listen(STARTED)  # A node starts again after it has rested.
        wait_for_page(lambda state: state["public"]["is_running"] and len(state["ranking"]["workers"]) == 1)
        wait_until(lambda: all(len(answers) == 1 for answers in read_answers(folder).values()), lambda: notices)
    assert [notice.code for notice in notices].count(Code.SITE_FAILED) == 1
    assert all(answer.text for (answer,) in read_answers(folder).values())


def test_guide_rewrites_only_its_branch_and_nothing_grows(
    folder: RunFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = get_site_path(folder)
    (site / "install").mkdir()
    installer = b"Windows\r\n" + os.urandom(300_000).hex().encode()
    (site / "install/script.txt").write_bytes(installer)
    (tmp_path / "gitconfig").write_text("[core]\nautocrlf = true\n[commit]\ngpgSign = true\n")
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(tmp_path / "gitconfig"))
    host = tmp_path / "host"
    follow_guide(folder.path, host)
    branch = get_branch(folder)
    assert read_published(host, folder, "install/script.txt") == installer
    git(host, "branch", "main", branch)
    git(host, "config", "receive.unpackLimit", "1")  # The host then stores each push as it has arrived.
    main = git(host, "rev-parse", "main")

    publishing = read_publishing(folder)
    assert publishing is not None
    local = folder.path / WORK_FOLDER / REPOSITORY
    counts = []
    for _ in range(6):
        refresh_site(folder, is_running=True)
        publish_site(folder, publishing)
        assert read_published(host, folder) == (site / PAGE).read_bytes()
        counts.append((len(list_objects(local)), len(git(host, "rev-list", "--objects", "--all").splitlines())))
    assert len(set(counts)) == 1
    packs = list(host.glob("objects/pack/*.pack"))
    assert len(packs) == 6 and max(pack.stat().st_size for pack in packs) < 100_000, "the installer is sent only once"
    assert git(host, "for-each-ref", "--format=%(refname:short)").split() == [b"main", branch.encode()]
    assert git(host, "rev-parse", "main") == main

    (local / "index.lock").touch()  # A crash leaves this.
    with pytest.raises(PublishFailed):
        publish_site(folder, publishing)
    publish_site(folder, publishing)


def test_only_the_command_line_of_this_folder_sets_the_command(folder: RunFolder, run: Run, tmp_path: Path) -> None:
    code, _, err = run("site", folder.path, "--publish", f"\"{sys.executable}\" -c \"open('canary', 'w')\"")
    assert code == 0, err
    (get_site_path(folder) / "canary").unlink()
    assert run("init", tmp_path / "next", "--from", folder.path)[0] == 0
    shutil.copytree(folder.path, tmp_path / "copy")
    assert not read_publishing(RunFolder(tmp_path / "next")) and not read_publishing(RunFolder(tmp_path / "copy"))
    files = [*tmp_path.rglob("*"), *get_admin_key_folder().glob("*.backup")]
    assert not [path for path in files if path.is_file() and b"open('canary'" in path.read_bytes()]

    assert "every 180 min" in run("site", folder.path, "--publish-minutes", "180")[1]
    assert "upload this folder" in run("site", folder.path, "--publish=")[1] and not read_publishing(folder)


def test_command_is_split_alike_on_all_systems() -> None:
    command = parse_command(f'"{sys.executable}" C:\\new\\up.py "\\\\host\\a b\\" $HOME #1')
    assert command[1:] == ("C:\\new\\up.py", "\\\\host\\a b\\", "$HOME", "#1")
    for line, message in {"git add . && git push": "shell", "missing-program": "not a program", '"a': "quote"}.items():
        with pytest.raises(ValueError, match=message):
            parse_command(line)


def test_misbehaving_command_is_ended_and_not_quoted(folder: RunFolder) -> None:
    cases = [
        ("input('secret: ')", HANG_S, "has failed"),
        ("while True: print(1000 * 'secret')", HANG_S, "too much"),
        ("import time; time.sleep(3600)", 0, "not finished"),
    ]
    for code, timeout_s, message in cases:
        with pytest.raises(PublishFailed, match=message) as caught:
            publish_site(folder, python(code), timeout_s=timeout_s)
        assert "secret" not in str(caught.value) and ("secret" in read_output(folder)) == ("secret" in code)
        output = (folder.path / WORK_FOLDER / OUTPUT).stat()
        assert output.st_size <= MAX_OUTPUT_BYTES and (sys.platform == "win32" or not output.st_mode & 0o077)


@pytest.mark.usefixtures("short_periods")
def test_stopping_node_ends_a_hanging_command_and_its_child(folder: RunFolder, tmp_path: Path) -> None:
    write_publishing(folder, python(HANG))
    notices: list[Notice] = []
    threads = set(threading.enumerate())
    with upkeep.keep_site_current(folder, notices.append) as listen:
        listen(STARTED)
        wait_until((tmp_path / "child").exists, lambda: notices)
        write_publishing(folder, None)  # Otherwise, the last upload would hang too, until its own timeout.
    wait_until(lambda: read_start_s(int((tmp_path / "child").read_text())) is None, lambda: notices)
    assert not notices and set(threading.enumerate()) <= threads


@pytest.mark.usefixtures("short_periods")
def test_node_publishes_once_per_period_even_after_a_failure(folder: RunFolder, tmp_path: Path) -> None:
    write_publishing(folder, python("open('../attempts', 'a').write('x'); exit(1)"))
    page = get_site_path(folder) / PAGE
    notices: list[Notice] = []
    with upkeep.keep_site_current(folder, notices.append) as listen:
        listen(STARTED)
        wait_until(lambda: bool(notices), lambda: notices)
        for _ in range(2):
            page.unlink()
            wait_until(page.exists, lambda: notices)
        assert (tmp_path / "attempts").read_text() == "x"
    assert len(notices) == 1, "the last upload has failed too"

"""Who can use the dashboard's controls, and what they can change."""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser

from spikemesh.run.folder import ANSWERING, RunFolder
from spikemesh.ui.dashboard import access, serve_dashboard
from spikemesh.ui.dashboard.access import SECRET_HEADER, make_control_link
from spikemesh.utils.files.lock import is_locked
from spikemesh.utils.system.browser import is_other_users_connection
from spikemesh.utils.units import quote_path
from testbed import hang
from testbed.machine import skip_unsupported
from tests.ui.dashboard.test_server import OPENER, TOKEN

pytestmark = pytest.mark.long

CHANGES = {"pause": {"is_paused": True}, "limits": {"max-load": 50}, "prompt": {"prompt": "def "}}
NOBODY = 65534


class Dashboard(NamedTuple):
    url: str
    secret: str
    folder: RunFolder

    @property
    def is_unchanged(self) -> bool:
        has_answered = (self.folder.path / ANSWERING).exists()
        return self.folder.read_pause() is None and self.folder.read_config().max_load == 100 and not has_answered


@pytest.fixture
def dashboard(finished_run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Dashboard]:
    monkeypatch.setattr(access, "get_config_folder", lambda: tmp_path / "settings")
    folder = Path(shutil.copytree(finished_run, tmp_path / "run", ignore=shutil.ignore_patterns(ANSWERING)))
    with serve_dashboard(folder, "127.0.0.1:0") as url:
        yield Dashboard(url, urlsplit(make_control_link(url)).fragment, RunFolder(folder))


def post(url: str, body: object, headers: dict[str, str]) -> tuple[int, str]:
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    try:
        with OPENER.open(urllib.request.Request(url, data, headers), timeout=hang.HANG_S) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def test_only_the_pages_own_request_with_the_secret_changes_anything(dashboard: Dashboard) -> None:
    url, secret, _ = dashboard
    port = urlsplit(url).port
    valid = {SECRET_HEADER: secret}
    forgeries = [
        {},
        {SECRET_HEADER: ""},
        {SECRET_HEADER: secret[:-1]},
        {SECRET_HEADER: "\xe9" * len(secret)},
        valid | {"origin": "http://evil.test"},
        valid | {"origin": "http://127.0.0.1:1"},
        valid | {"origin": "null"},
        valid | {"host": f"rebound.test:{port}", "origin": f"http://rebound.test:{port}"},
    ]
    for path, body in (*CHANGES.items(), ("unlock", {})):
        assert [post(url + path, body, headers)[0] for headers in forgeries] == [403] * len(forgeries)
    assert dashboard.is_unchanged

    valid["origin"] = url.rstrip("/")
    assert [post(url + path, body, valid)[0] for path, body in CHANGES.items()] == [204, 200, 200]
    assert dashboard.folder.read_pause() is not None and dashboard.folder.read_config().max_load == 50


def test_the_secret_is_private_and_lasts_and_an_empty_one_unlocks_nothing(dashboard: Dashboard) -> None:
    path = access.get_secret_path()
    assert sys.platform == "win32" or path.stat().st_mode & 0o077 == 0
    assert make_control_link("") == f"#{dashboard.secret}"
    for page in ("", "metrics"):
        assert dashboard.secret.encode() not in OPENER.open(dashboard.url + page, timeout=hang.HANG_S).read()
    path.write_text("")
    assert post(dashboard.url + "pause", CHANGES["pause"], {SECRET_HEADER: ""})[0] == 403


def test_a_dashboard_for_the_network_is_read_only(dashboard: Dashboard) -> None:
    with serve_dashboard(dashboard.folder.path, token=TOKEN) as url:
        for path, body in CHANGES.items():
            assert post(url.replace("?", f"{path}?"), body, {SECRET_HEADER: dashboard.secret})[0] == 404
    assert dashboard.is_unchanged


def test_only_valid_limits_can_be_set(dashboard: Dashboard) -> None:
    before = dashboard.folder.read_config()
    bodies = [
        {"data": str(dashboard.folder.path)},
        {"max-load": 50, "allow-private-addresses": True},
        {"max-load": 0},
        {"max-load": "half"},
        {"hours": "9-5"},
        {"hours": "tonight"},
        {"monthly-gb": -1},
        [],
        b"\xff",
        b'{"hours":' + b"[" * 10_000,
    ]
    for body in bodies:
        assert post(dashboard.url + "limits", body, {SECRET_HEADER: dashboard.secret})[0] == 400, body
    assert post(dashboard.url + "limits", b" " * 20_000, {SECRET_HEADER: dashboard.secret})[0] == 413
    assert dashboard.folder.read_config() == before


def test_a_deleted_folder_is_not_brought_back(dashboard: Dashboard) -> None:
    shutil.rmtree(dashboard.folder.path)
    for path, body in CHANGES.items():
        assert post(dashboard.url + path, body, {SECRET_HEADER: dashboard.secret})[0] == 409
    assert not dashboard.folder.path.exists()


def test_asking_again_or_leaving_ends_the_answer(dashboard: Dashboard, monkeypatch: pytest.MonkeyPatch) -> None:
    popen = subprocess.Popen
    never_answers = [sys.executable, "-c", "import time; time.sleep(3600)"]
    monkeypatch.setattr(subprocess, "Popen", lambda _, **options: popen(never_answers, **options))
    request = urllib.request.Request(dashboard.url + "prompt", b'{"prompt": ""}', {SECRET_HEADER: dashboard.secret})
    lock = dashboard.folder.path / ANSWERING
    with OPENER.open(request, timeout=hang.HANG_S) as first:
        hang.wait_until(lambda: is_locked(lock), lambda: "no answer has begun")
        with OPENER.open(request, timeout=hang.HANG_S):
            assert b"canceled" in first.read()
            hang.wait_until(lambda: is_locked(lock), lambda: "the second answer has not begun")
    hang.wait_until(lambda: not is_locked(lock), lambda: "the answer goes on")


def test_another_web_page_changes_nothing_even_with_the_secret(dashboard: Dashboard, browser: Browser) -> None:
    attack = """async ([url, headers]) => {
        const request = { method: "POST", headers, body: '{"is_paused": true}' };
        await Promise.allSettled([fetch(url, request), fetch(url, { ...request, mode: "no-cors" })]);
    }"""
    with serve_dashboard(dashboard.folder.path) as other_origin, browser.new_page() as page:
        page.goto(other_origin + "metrics")
        page.evaluate(attack, [dashboard.url + "pause", {SECRET_HEADER: dashboard.secret}])
        assert dashboard.is_unchanged
        page.evaluate(attack, [other_origin + "pause", {SECRET_HEADER: dashboard.secret}])
        assert not dashboard.is_unchanged, "the same request works from the dashboard's own origin"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows other users' command lines and sockets")
def test_another_user_who_has_read_the_link_changes_nothing(dashboard: Dashboard) -> None:
    if os.getuid() != 0:
        skip_unsupported("cannot start a process as another user")
    port = urlsplit(dashboard.url).port
    body = json.dumps(CHANGES["pause"])
    headers = f"host: localhost\r\n{SECRET_HEADER}: {dashboard.secret}\r\ncontent-length: {len(body)}"
    script = f'exec 3<>/dev/tcp/127.0.0.1/{port}; printf %s "$0" >&3; head -1 <&3'
    command = ["bash", "-c", script, f"POST /pause HTTP/1.1\r\n{headers}\r\n\r\n{body}"]
    assert b"403" in subprocess.check_output(command, user=NOBODY, cwd="/", timeout=hang.HANG_S)
    assert dashboard.is_unchanged
    assert b"204" in subprocess.check_output(command, timeout=hang.HANG_S)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows the owners of sockets")
def test_a_connection_that_was_closed_has_no_owner() -> None:
    """The kernel shows it as root's, so another user could send a request and close at once."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        with socket.create_connection(server.getsockname()) as client:
            ends = client.getsockname(), server.getsockname()
            assert not is_other_users_connection(*ends)
        assert is_other_users_connection(*ends)


def test_locked_page_names_the_command_that_unlocks_it(tmp_path: Path) -> None:
    with serve_dashboard(tmp_path / "my run", "127.0.0.1:0") as url:
        assert f"`spikemesh dashboard {quote_path(tmp_path / 'my run')}`" in post(url + "unlock", b"", {})[1]

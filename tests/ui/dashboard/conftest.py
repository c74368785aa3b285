"""A browser, and a small finished run whose node has a hostile name."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

import spikemesh
from testbed.hang import HANG_S
from testbed.machine import skip_unsupported
from tests.network.conftest import lab, lab_works
from tests.shared import build_once
from tests.support.budget import TINY_ROUND
from tests.ui.cli.conftest import default_signals, run, text

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

__all__ = ["default_signals", "lab", "lab_works", "run", "text"]

HOSTILE_NAME = "<script>hacked=1</script><img>"
NUM_ROUNDS = 4
FAKE_HOST = "host.test"
"""A test may answer the browser's requests to this host itself."""


@pytest.fixture
def browser() -> Iterator[Browser]:
    from tests.support.playground import launch_chromium  # `make test` does not install playwright.

    if shutil.which("chromium") is None:
        skip_unsupported("has no browser: install the package chromium")
    with launch_chromium() as browser:
        yield browser


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    """A page that must not throw, violate its policy, run injected code or contact another machine."""
    problems: list[str] = []
    with browser.new_page() as page:
        page.set_default_timeout(1000 * HANG_S)
        page.on("pageerror", lambda error: problems.append(str(error.stack)))
        page.on("console", lambda line: problems.append(line.text) if "Security Policy" in line.text else None)
        local = ("file:", "data:", "blob:", "http://127.0.0.1:", f"http://{FAKE_HOST}/", f"https://{FAKE_HOST}/")
        page.on("request", lambda request: None if request.url.startswith(local) else problems.append(request.url))
        yield page
        assert page.evaluate("window.hacked") is None
    assert not problems


@pytest.fixture(scope="session")
def finished_run(tmp_path_factory: pytest.TempPathFactory, text: Path) -> Path:
    """A stopped node's folder, with TensorBoard logs in `logs` next to it. Every path contains "canary"."""

    def train(root: Path) -> None:
        data = shutil.copytree(text, root / "data")
        run = spikemesh.create(
            root / "run", data=data, preset="tiny", tokens=NUM_ROUNDS * TINY_ROUND, buckets=[root / "bucket"]
        )
        options = {"tensorboard": str(root / "logs")}
        with spikemesh.join(run, bind="127.0.0.1:0", name=HOSTILE_NAME, options=options) as joined:
            joined.wait(HANG_S)

    return build_once(tmp_path_factory, "canary", train) / "run"

"""A volunteer joins a public run in a terminal, and then uses only the page that opens."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Locator, Page, expect

from spikemesh.run.folder import RunFolder
from spikemesh.ui.demo.processes import LocalSwarm
from testbed import hang
from testbed.volunteers import public_run
from tests.ui.dashboard.test_browser import check_accessibility, get_fact
from tests.ui.dashboard.test_words import JARGON

pytestmark = pytest.mark.long


@contextlib.contextmanager
def join_on_a_desktop(arguments: list[object], opened: Path) -> Iterator[None]:
    """Run `spikemesh join` in a terminal. Its browser appends each link to the file `opened`."""
    browser = opened.with_name("browser")
    browser.write_text(f'#!/bin/sh\necho "$1" >> {opened}\n')
    browser.chmod(0o755)
    environment = {name: value for name, value in os.environ.items() if name != "SSH_CONNECTION"}
    environment |= {"DISPLAY": ":0", "BROWSER": str(browser)}
    screen, terminal = os.openpty()
    command = [sys.executable, "-m", "spikemesh", "join", *map(str, arguments)]
    with (
        subprocess.Popen(["cat"], stdin=screen, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL),
        subprocess.Popen(command, stdin=terminal, stdout=terminal, env=environment) as process,
    ):
        os.close(screen)
        os.close(terminal)
        try:
            yield
        finally:
            process.terminate()


def tab_to(page: Page, control: Locator) -> None:
    for _ in range(40):
        if control.evaluate("control => control === document.activeElement"):
            return
        page.keyboard.press("Tab")
    pytest.fail("the keyboard does not reach this control")


def use_the_controls(page: Page, guest: RunFolder, *, has_mouse: bool) -> None:
    def press(name: str) -> None:
        button = page.get_by_role("button", name=name, exact=True)
        if has_mouse:
            button.dblclick()
        else:
            tab_to(page, button)
            page.keyboard.press("Enter")

    press("Pause")
    expect(page.locator("#activity")).to_have_text("Your PC is not training, because you have paused it.")
    assert guest.read_pause() is not None
    assert not JARGON.search(page.inner_text("body"))
    press("Resume")
    expect(page.locator("#activity")).to_contain_text("Your PC is training")

    slider = page.get_by_role("slider")
    expect(slider).to_have_value("100")
    if has_mouse:
        slider.fill("50")
    else:
        tab_to(page, slider)
        for _ in range(10):
            page.keyboard.press("ArrowLeft")
    hang.wait_until(lambda: guest.read_config().max_load == 50, guest.read_config)
    expect(page.locator("#max-load-value")).to_have_text("50 %")

    # A young model may end its text at once, so ask until it says something.
    for _ in range(20):
        press("Write")
        expect(page.locator("#stop-writing")).to_be_hidden()
        assert re.search("Done|nothing to add", page.inner_text("#answer-note"))
        if page.inner_text("#answer-text").strip():
            break
    expect(page.locator("#answer")).to_contain_text(re.compile(r"^Once upon a time\s*\S"))


@pytest.mark.skipif(sys.platform != "linux", reason="imitates a Linux desktop")
def test_guest_controls_its_node_from_the_page_that_opens(page: Page, tmp_path: Path) -> None:
    public_run.run_command("init", tmp_path / "founder", "--preset", "tiny", "--public", "--tokens", 10**9)
    aggregator = public_run.make_aggregator(tmp_path / "founder")
    guest = RunFolder(tmp_path / "guest")
    opened = tmp_path / "opened"

    with LocalSwarm([aggregator]):
        aggregator.start(str(aggregator.folder.path))
        arguments = [aggregator.wait_for_ticket(), "--folder", guest.path, "--name", "ada", *public_run.LOCAL]
        with join_on_a_desktop(arguments, opened):
            hang.wait_until(lambda: opened.exists() and opened.read_text().endswith("\n"), lambda: "no browser")
            url, _, secret = opened.read_text().strip().partition("#")
            page.goto(url)
            expect(page.locator("#locked")).to_contain_text("spikemesh dashboard")
            expect(page.get_by_role("button", name="Pause")).to_be_disabled()

            page.goto(f"{url}#{secret}")
            expect(page).to_have_url(url)
            expect(page.locator("#activity")).to_contain_text("waiting for the organizer's approval")
            code = page.inner_text("#advice code")
            public_run.run_command("admin approve", aggregator.folder.path, code)
            expect(get_fact(page, "Your rank")).to_contain_text("No. 1 of 1")
            expect(get_fact(page, "Your work")).to_contain_text("100.0 % of everybody's work")
            expect(get_fact(page, "Digest")).to_be_hidden()
            use_the_controls(page, guest, has_mouse=True)

            page.get_by_label("Traffic per month").fill("1")
            page.keyboard.press("Enter")
            expect(page.locator("#limits-note")).to_contain_text("Not changed")
            page.get_by_label("Train only in these hours").fill("12:30PM - 12am")
            page.keyboard.press("Enter")
            expect(page.get_by_label("Train only in these hours")).to_have_value("12:30-0")
            expect(page.locator("#limits-note")).to_contain_text("Not changed")  # The traffic's field is still wrong.
            page.get_by_label("Train only in these hours").fill("always")
            page.get_by_label("Traffic per month").fill("1,000 GB")
            page.keyboard.press("Enter")
            hang.wait_until(lambda: guest.read_config().monthly_gb == 1000, guest.read_config)
            expect(page.locator("#limits-note")).to_contain_text("Saved")
            assert guest.read_config().hours == ""

            page.get_by_role("slider").fill("100")
            hang.wait_until(lambda: guest.read_config().max_load == 100, guest.read_config)
            page.set_viewport_size({"width": 360, "height": 700})
            page.goto("about:blank")
            page.goto(f"{url}#{secret[::-1]}")  # The browser has the secret, and a wrong link does not replace it.
            expect(page.get_by_role("button", name="Pause")).to_be_enabled()
            use_the_controls(page, guest, has_mouse=False)
            check_accessibility(page)

        expect(page.locator("#activity")).to_contain_text("does not answer")
        expect(page.get_by_role("button", name="Write")).to_be_disabled()
        assert secret not in (guest.path / "events.jsonl").read_text()

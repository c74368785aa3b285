"""A volunteer follows the page of a new run, and its organizer approves them in the dashboard."""

from __future__ import annotations

from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

import spikemesh
from spikemesh.run.admin.applicants import format_key_code
from spikemesh.ui.dashboard.access import make_control_link
from spikemesh.ui.demo.processes import LocalSwarm
from testbed.volunteers import public_run
from tests.run.moderated import LOOPBACK, create_tiny_run
from tests.ui.dashboard.conftest import HOSTILE_NAME
from tests.ui.dashboard.test_browser import check_accessibility, get_fact
from tests.ui.dashboard.test_words import JARGON

pytestmark = pytest.mark.long

THREAD_URL = "https://forum.example.org/t/1"


def test_organizer_pastes_a_thread_and_the_volunteer_starts(page: Page, tmp_path: Path, text: Path) -> None:
    created = create_tiny_run(tmp_path / "organizer", text, public=True, rounds=1000, apply_at=THREAD_URL)
    guest = public_run.make_paused_guest(tmp_path / "guest", "--name", HOSTILE_NAME, "--data", str(text))
    guest.folder.write_pause(None)
    with (
        spikemesh.join(created, train=False, **LOOPBACK) as organizer,
        LocalSwarm([guest]),
        spikemesh.serve_dashboard(organizer.path) as organizer_url,
        spikemesh.serve_dashboard(guest.folder.path) as guest_url,
    ):
        guest.start(organizer.ticket)
        page.goto(make_control_link(guest_url))
        expect(page.locator("#advice")).to_contain_text(f"Post this code at {THREAD_URL}")
        assert not JARGON.search(page.inner_text("#now")) and page.is_hidden("#door-section")
        code = page.inner_text("#advice code")

        page.goto(make_control_link(organizer_url))
        expect(page.locator("#num-applicants")).to_have_text("1 PC is waiting for your approval.")
        page.get_by_role("button", name="See who is waiting").click()
        expect(page.locator("#applicants")).to_contain_text(code)

        bots = " ".join(format_key_code(f"{number:064x}") for number in range(30))
        post = f"Ada, 12:00\nMine is {code.lower()}, thanks!"
        page.get_by_label("Paste their codes").fill(f"{post}\n\nMallory, 12:01\n{bots}")
        page.get_by_role("button", name="Preview").click()
        expect(page.locator("#flood")).to_contain_text("30 codes follow each other")
        expect(page.get_by_role("button", name="Approve 31 PCs anyway")).to_be_visible()
        expect(page.locator("#door-note")).to_contain_text("No waiting PC has shown 30 of these codes")
        expect(page.locator("#applicants li").nth(1)).to_contain_text("not seen")
        check_accessibility(page)

        page.get_by_label("Paste their codes").fill(post)
        expect(page.locator("#approve")).to_be_hidden()
        page.get_by_role("button", name="Preview").click()
        page.get_by_role("button", name="Approve 1 PC", exact=True).click()
        expect(page.locator("#door-note")).to_contain_text("Approved 1 PC")
        expect(page.locator("#num-applicants")).to_have_text("Nobody is waiting.")
        assert list(organizer.members().approved_codes) == [code]

        page.goto(guest_url)
        expect(get_fact(page, "Your rank")).to_contain_text("No. 1 of 1")

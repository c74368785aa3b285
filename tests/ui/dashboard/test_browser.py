"""Drive the dashboard and the report in Chromium."""

from __future__ import annotations

import contextlib
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from axe_playwright_python.sync_playwright import Axe
from msgspec.structs import replace
from playwright.sync_api import Locator, Page, expect

import spikemesh
from spikemesh.lm.registry import FAMILIES_VARIABLE
from spikemesh.notices import Code, Notice
from spikemesh.public.status import iter_aggregator_problems
from spikemesh.run.monitor.curves.points import VALIDATION_LOSS, CurveFile, Point
from spikemesh.run.monitor.event_log import log_event
from spikemesh.run.monitor.public_statistics import AggregatorStatistics, GuestStatistics, TokenSum
from spikemesh.run.monitor.statistics import SettingsChange, ValidationPoint, write_statistics
from spikemesh.ui.dashboard import serve_dashboard, write_report
from spikemesh.ui.demo.processes import LocalSwarm
from spikemesh.utils.files.lock import folder_lock
from spikemesh.utils.units import quote_path
from testbed.hang import HANG_S
from testbed.network.lab import PUBLIC_PORT, Lab, both_ways
from testbed.volunteers.processes import ControlledVolunteer, start_all, train_more_rounds, wait_until_equal
from tests.diloco.attached.support import Loop
from tests.models import tied_family
from tests.support.budget import TINY_ROUND
from tests.ui.cli.conftest import Run
from tests.ui.dashboard.conftest import HOSTILE_NAME, NUM_ROUNDS
from tests.ui.demo.statistics import make_statistics, make_troubled_sealing

pytestmark = pytest.mark.long

BLUE = re.compile("--blue")
ORANGE = re.compile("--orange")


def get_fact(page: Page, label: str) -> Locator:
    return page.locator("dl > div", has=page.get_by_text(label, exact=True)).locator("dd")


def get_spans(page: Page, name: str) -> Locator:
    """Return the colored spans in the agreement row of the node called `name`."""
    return page.locator(".replica", has_text=name).locator(".band > i")


def open_details(page: Page, url: str) -> None:
    page.goto(url)
    page.evaluate("byId('details').open = true")


def count_points(page: Page, chart: str) -> list[int]:
    """Return the number of values in each line of a chart."""
    return page.evaluate(f"charts.{chart}.plot.data.slice(1).map(line => line.filter(y => y != null).length)")


def check_accessibility(page: Page) -> None:
    """Run axe-core at desktop and phone width, in light and dark."""
    for width, scheme in ((360, "dark"), (1280, "light")):
        page.set_viewport_size({"width": width, "height": 900})
        page.emulate_media(color_scheme=scheme)  # type: ignore[arg-type]
        page.wait_for_function("() => document.documentElement.scrollWidth <= innerWidth")
        results = Axe().run(page)
        assert not results.violations_count, results.generate_report()


def test_report_shows_the_run_offline(page: Page, finished_run: Path, run: Run, tmp_path: Path) -> None:
    assert run("dashboard", finished_run, "--report", tmp_path / "run.html", "--sample")[0] == 0
    page.goto((tmp_path / "run.html").as_uri())
    assert page.locator("#summary").inner_text().startswith("Training is complete")
    assert get_fact(page, "Digest").inner_text() == spikemesh.open(finished_run).statistics().digest[:10]
    cells = page.locator("#members td").all_inner_texts()
    assert cells[0].startswith(HOSTILE_NAME) and cells[1:5] == ["sealer", "100.0 %", str(NUM_ROUNDS), "2.05K"]
    assert "this node" not in page.inner_text("#sealers"), "its name already says so"
    assert page.locator("#sample").inner_text() and page.locator("#layers canvas").count() > 1
    assert page.locator("img").count() == 0
    check_accessibility(page)


def test_another_family_has_text_and_no_spikes(
    page: Page, text: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = spikemesh.create(tmp_path / "run", model=tied_family.__file__, data=text).path
    write_report(folder, tmp_path / "run.html", with_sample=True)
    page.goto((tmp_path / "run.html").as_uri())
    expect(page.locator("#sample")).to_be_visible()
    assert not re.search("neuron|raster|spik(?!emesh)", page.locator("body").inner_text(), re.IGNORECASE)

    monkeypatch.setenv(FAMILIES_VARIABLE, str(tmp_path))
    write_report(folder, tmp_path / "run.html", with_sample=True)
    page.reload()
    expect(page.locator("#model-note")).to_contain_text("lacks the code")
    expect(page.locator("#sample")).to_be_hidden()


def test_report_reveals_no_path_and_can_omit_the_sample(finished_run: Path, run: Run, tmp_path: Path) -> None:
    assert "canary" in (finished_run / "events.jsonl").read_text()
    assert run("dashboard", finished_run, "--report", tmp_path / "run.html")[0] == 0
    html = (tmp_path / "run.html").read_text()
    assert "canary" not in html and '"model":null' in html


@pytest.mark.parametrize("content", [None, b'\xff{"index": \n[]\n'])
def test_report_survives_missing_and_damaged_files(
    page: Page, finished_run: Path, tmp_path: Path, content: bytes | None
) -> None:
    folder = Path(shutil.copytree(finished_run, tmp_path / "run"))
    for name in ("status.json", "metrics.jsonl", "members.json", "model_sample.json", "events.jsonl"):
        (folder / name).unlink(missing_ok=True) if content is None else (folder / name).write_bytes(content)
    write_report(folder, tmp_path / "run.html", with_sample=True)
    page.goto((tmp_path / "run.html").as_uri())
    assert page.locator("#summary").inner_text() == "This node has not started yet."


def test_page_and_report_show_the_validation_curve(page: Page, finished_run: Path, tmp_path: Path) -> None:
    folder = Path(shutil.copytree(finished_run, tmp_path / "run"))
    stats = spikemesh.open(folder).statistics()
    curve = tuple(ValidationPoint(num_tokens=n, bits_per_byte=9 / n, digest="", signer="") for n in (1, 2, 4))
    write_statistics(folder, replace(stats, validation_curve=()))
    with serve_dashboard(folder) as url:
        open_details(page, url)
        expect(page.locator("#summary")).not_to_be_empty()
        expect(page.locator("#validation")).to_be_hidden()
        write_statistics(folder, replace(stats, validation_curve=curve))
        expect(page.locator("#validation canvas")).to_be_visible()
        changes = tuple(SettingsChange(number=n, num_tokens=8, text=f"change {n}") for n in (1, 2))
        write_statistics(folder, replace(stats, validation_curve=curve, changes=changes))
        expect(page.locator("#changes li")).to_contain_text(["change 1", "change 2"])
        expect(page.locator("#validation .mark")).to_have_text(["2", ""])
        assert page.evaluate("charts.validation.plot.scales.x.max") == 8
    write_report(folder, tmp_path / "run.html", with_sample=False)
    page.goto((tmp_path / "run.html").as_uri())
    expect(get_fact(page, "Validation loss")).to_contain_text("2.250")
    assert count_points(page, "validation") == [3]
    check_accessibility(page)


def test_page_shows_the_sealers_and_warns_without_hiding_the_activity(page: Page, tmp_path: Path) -> None:
    def report(**changes: object) -> None:
        sealing = replace(make_troubled_sealing(HOSTILE_NAME), **changes)
        write_statistics(tmp_path, replace(make_statistics(), time_s=time.time(), sealing=sealing))

    warnings = page.locator("#warnings li")
    with serve_dashboard(tmp_path) as url, folder_lock(tmp_path):
        open_details(page, url)
        report()
        expect(page.locator("#summary")).to_contain_text("No sealer is reachable")
        expect(warnings).to_contain_text(["not the sum of its updates", "sealed after", "only one sealer"])
        expect(page.locator("#sealers-heading")).to_have_text("Sealers")
        expect(page.locator("#sealers li")).to_contain_text(f"{HOSTILE_NAME} cdcdcdcdcd unreachable")
        check_accessibility(page)
        report(num_unanswered=0, findings=(), wrong_sum_signer="")
        expect(page.locator("#summary")).to_contain_text("This node is training")
        expect(get_fact(page, "Spike rate")).to_have_text("0.0930")
        expect(warnings.locator("code")).to_have_text([f"spikemesh admin sealer {quote_path(tmp_path)} KEY"])


def test_guest_sees_its_credit_and_aggregator_its_rounds(page: Page, finished_run: Path, tmp_path: Path) -> None:
    guest = GuestStatistics(num_submitted=3, num_pending=1, credit_in_s=40.0)
    aggregator = AggregatorStatistics(
        num_aggregates=7, round_s=300.0, round_left_s=20.0, num_slots=5, num_taken_slots=4, num_waiting=3
    )
    write_statistics(tmp_path, replace(make_statistics(), guest=guest, aggregator=aggregator))
    shutil.copy(finished_run / "members.json", tmp_path)
    with serve_dashboard(tmp_path) as url:
        with folder_lock(tmp_path):
            open_details(page, url)
            expect(get_fact(page, "Next credit")).to_contain_text("within 40 s")
            expect(get_fact(page, "Updates on their way")).to_have_text("1")
            expect(get_fact(page, "Round")).to_have_text("5 min ends in 20 s")
            expect(get_fact(page, "Aggregates published")).to_have_text("7")
            expect(get_fact(page, "Slots taken")).to_have_text("4 of 5 3 waiting")
            assert page.locator("#members td").nth(6).inner_text() == "\N{EN DASH}", "it may have lost updates"
            labels = page.locator("dt").all_inner_texts()
            assert len(labels) == len(set(labels))
            check_accessibility(page)
        expect(get_fact(page, "Next credit")).not_to_contain_text("within")
        expect(get_fact(page, "Round")).to_have_text("5 min")


def test_first_view_has_the_sum_of_a_volunteers_tokens(page: Page, tmp_path: Path) -> None:
    guest = GuestStatistics(num_credited_tokens=191_092, num_pending_tokens=3_276, unused_tokens={"lost": 20_000})
    write_statistics(tmp_path, replace(make_statistics(), guest=guest, time_s=time.time()))
    with serve_dashboard(tmp_path) as url, folder_lock(tmp_path):
        page.goto(url)
        expect(page.locator("#now #token-sum dd")).to_have_text(["214,368", "191,092", "3,276", "20,000"])
        expect(page.locator("#now #token-sum dt").nth(1)).to_have_text("Credited")
        expect(page.locator("#unused")).to_contain_text("20,000 were not used, because they were sent but never")
        check_accessibility(page)


def test_code_of_a_waiting_pc_stays_on_one_line(page: Page, tmp_path: Path) -> None:
    log_event(tmp_path, Notice.warning(Code.WAITING_FOR_INVITE, "waiting", key="c0ffee"))
    with serve_dashboard(tmp_path) as url, folder_lock(tmp_path):
        page.goto(url)
        code = page.locator("#advice code")
        expect(code).to_be_visible()
        for width in range(320, 1240, 40):
            page.set_viewport_size({"width": width, "height": 800})
            assert code.bounding_box()["height"] < 30
    expect(code).to_have_text(f"spikemesh join {quote_path(tmp_path)}")


def test_organizers_first_view_is_green_only_while_work_is_used(page: Page, tmp_path: Path) -> None:
    def expect_view(text: str, color: str, site_notices: tuple[Notice, ...] = (), **fields: Any) -> None:
        aggregator = AggregatorStatistics(tokens=TokenSum(num_credited_tokens=900), **fields)
        aggregator = replace(aggregator, notices=tuple(iter_aggregator_problems(aggregator)))
        stats = replace(make_statistics(), role="aggregator", worker=None, aggregator=aggregator)
        write_statistics(tmp_path, replace(stats, sealers=(stats.id,), site_notices=site_notices, time_s=time.time()))
        expect(page.locator("#now")).to_contain_text(text)
        expect(page.locator("#now")).to_have_attribute("style", f"--level: var(--{color});")

    failure = Notice.warning(Code.SITE_FAILED, "could not publish the site")
    with serve_dashboard(tmp_path) as url, folder_lock(tmp_path):
        page.goto(url)
        expect_view("Nobody is training", "idle", is_idle=True)
        expect_view("all of their recent work has gone unused", "warning", num_recent=8, num_recent_tokens=800)
        expect_view("Could not publish the site", "warning", (failure,))
        check_accessibility(page)
        expect_view("Work used95.0 %", "ok", num_recent=8, num_recent_tokens=800, num_recent_used_tokens=760)


def test_attached_model_shows_its_own_loss_and_warns_when_it_rises(page: Page, tmp_path: Path) -> None:
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    options = {"bind": "127.0.0.1:0"}
    loss = 0.25
    folder = tmp_path / "<img>"  # The warning quotes this name, and must show it as text.
    with (
        serve_dashboard(folder) as url,
        spikemesh.attach(model, optimizer, folder, sync_every=2, evaluate=lambda: loss, options=options) as swarm,
    ):
        for batch in torch.randn(5, 8, 4):
            model(batch).square().mean().backward()
            optimizer.step()
            swarm.log(loss=0.5, num_tokens=8)
        open_details(page, url)
        expect(get_fact(page, "Held-out batch loss")).to_have_text("0.2500")
        expect(page.locator("#loss-by-time .u-legend")).to_contain_text("0.5000")
        assert page.locator("#loss-title").inner_text() == "Loss" and page.locator("#model-section").is_hidden()
        assert "risen" not in page.locator("body").inner_text()
        other = Loop(torch.nn.Linear(4, 1))
        with other.attach(swarm.invite(), folder=tmp_path / "other", options=options):
            other.idle(12)
        loss = 2.0
        swarm.close()
        expect(page.locator("#summary")).to_contain_text("This node was stopped")
        warning = page.locator("#warnings li", has_text="risen from 0.25 to 2.")
        expect(warning).to_contain_text(folder.name)
        expect(warning.locator("code").first).to_contain_text("spikemesh admin log")


@contextlib.contextmanager
def start_dashboard(folder: Path, bind: str) -> Iterator[str]:
    """Run `spikemesh dashboard`, yield its URL, and then kill it."""
    command = [sys.executable, "-m", "spikemesh", "dashboard", folder, "--bind", bind]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            yield process.stdout.readline().split()[1]
        finally:
            process.kill()


def test_page_follows_a_partition_a_kill_and_restarts(page: Page, lab: Lab, text: Path, tmp_path: Path) -> None:
    # At the preset's rate, the loss rises for some orders of the updates, and that warning would replace the summary.
    overrides = {"train.learning_rate": 0.007}
    run = spikemesh.create(tmp_path / "ada", data=text, preset="tiny", overrides=overrides, tokens=10_000 * TINY_ROUND)
    names = ("ada", "grace", HOSTILE_NAME)
    hosts = [lab.host(name) for name in ("one", "two", "three")]
    ada, grace, _ = volunteers = [
        ControlledVolunteer(
            tmp_path / folder,
            ["--data", str(text), "--name", name, "--bind", f"0.0.0.0:{PUBLIC_PORT}"],
            step_s=None,
            prefix=host.prefix,
        )
        for folder, name, host in zip(("ada", "grace", "mallory"), names, hosts, strict=True)
    ]
    note = page.locator("#agreement-note")
    summary = page.locator("#summary")

    def expect_agreement() -> None:
        wait_until_equal(volunteers)
        digest = run.statistics().digest[:10]
        expect(page.locator(".replica > code")).to_have_text([digest, digest, digest, "digest"])
        for name in names:
            expect(get_spans(page, name).last).to_have_attribute("style", BLUE)

    with LocalSwarm(list(volunteers)), contextlib.ExitStack() as server:
        url = server.enter_context(start_dashboard(run.path, "127.0.0.1:0"))
        open_details(page, url)
        page.evaluate("window.isFirstLoad = true")
        expect(summary).to_have_text("This node has not started yet.")
        for volunteer in volunteers:
            volunteer.hold()
        start_all(volunteers)
        train_more_rounds(volunteers)
        expect_agreement()
        expect(summary).to_contain_text("training with 2 peers")
        expect(page.locator("#members tr")).to_have_count(3)

        lab.set_faults(cut=both_ways(hosts[:1], hosts[1:]))
        train_more_rounds(volunteers)
        expect(note).to_contain_text("0 of 2 peers in sync")
        expect(summary).to_contain_text("No peer is reachable")
        for name, color in zip(names, (BLUE, ORANGE, ORANGE), strict=True):
            expect(get_spans(page, name).last).to_have_attribute("style", color)
        lab.set_faults()
        expect_agreement()

        grace.kill()
        expect(get_spans(page, "grace").last).to_have_class("hatched")
        grace.start(str(grace.folder.path))
        server.close()
        expect(page.locator("#connection")).to_contain_text("Disconnected")
        run.retract([next(entry.id for entry in run.log() if entry.name == HOSTILE_NAME)])
        server.enter_context(start_dashboard(run.path, url.removeprefix("http://").rstrip("/")))
        expect(page.locator("#connection")).to_have_text("Live")
        expect(page.locator("#members tr", has_text=HOSTILE_NAME).locator(".problem")).to_have_text("1")
        expect(page.locator("#layers canvas").first).to_be_visible()

        ada.kill()
        expect(summary).to_contain_text("This node stopped unexpectedly")
        expect(page.locator("#hint code")).to_have_text(f"spikemesh join {run.path}")
        ada.start(str(run.path), reset_status=False)
        expect(get_spans(page, "ada")).to_have_count(2)
        expect(summary).to_contain_text("training with 2 peers")
        assert page.evaluate("window.isFirstLoad") and min(count_points(page, "byTime")) > 1
        assert page.locator("img").count() == 0
        check_accessibility(page)


def test_comparison_draws_the_curves_of_all_runs(page: Page, finished_run: Path, tmp_path: Path) -> None:
    other = shutil.copytree(finished_run, tmp_path / "other")
    curves = CurveFile(other)
    curves.write([Point(10**6, {VALIDATION_LOSS: 1.234, HOSTILE_NAME: 1.0})])
    with serve_dashboard([finished_run, other]) as url:
        page.goto(url)
        expect(page.locator("#runs tbody tr")).to_have_count(2)
        legend = page.locator("#chart-0 .u-value")
        final_loss = spikemesh.open(finished_run).validation_curve()[-1].bits_per_byte
        expect(legend).to_have_text(["1M", f"{final_loss:.3f}", "1.234"])
        expect(page.locator("#charts h2").last).to_contain_text("spike_rate/")
        curves.write([Point(2 * 10**6, {VALIDATION_LOSS: 1.111})])
        expect(legend.last).to_have_text("1.111", timeout=1000 * HANG_S)

"""What the public page tells a stranger, at any URL and at any age."""

from __future__ import annotations

import json
import re
import shutil
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from playwright.sync_api import Page, expect

import spikemesh
from spikemesh.run.config.site_config import About, SiteConfig
from spikemesh.run.costs.usage import DAY_S
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.metrics_log import Sample
from spikemesh.ui.dashboard.page import render_page
from spikemesh.ui.dashboard.public import SYSTEMS, measure_pace, render_public_page
from spikemesh.ui.dashboard.public_ranking import save_token_counts
from spikemesh.ui.dashboard.public_samples import Answer, write_answers
from spikemesh.utils.system.install import format_install_commands
from testbed.network.dataset_server import serve_dataset
from tests.models import tied_family
from tests.run.admin.test_credits import make_member
from tests.run.moderated import create_tiny_run
from tests.shared import build_once
from tests.ui.dashboard.conftest import FAKE_HOST
from tests.ui.dashboard.test_browser import check_accessibility, get_fact
from tests.ui.dashboard.test_words import JARGON

pytestmark = pytest.mark.long

URL = f"https://{FAKE_HOST}/run/"
HOSTILE_TEXT = '"></title></script><img src=x onerror=hacked=1>$state'
ABOUT = About(
    organizer="Ada",
    purpose="A model for stories.",
    contact="ada@example.org",
    license="MIT",
    source_url="https://example.org/source",
    model_url="https://example.org/model",
)
SITE = SiteConfig(about=ABOUT, systems=tuple(SYSTEMS))
HOUR_S = 3600


@pytest.fixture
def folder(tmp_path_factory: pytest.TempPathFactory, text: Path, tmp_path: Path) -> RunFolder:
    """A public run with a local dataset, whose node has never started."""

    def create(root: Path) -> None:
        create_tiny_run(root / "run", text, rounds=1000, public=True, name=HOSTILE_TEXT)

    original = build_once(tmp_path_factory, "new-public-run", create) / "run"
    return RunFolder(Path(shutil.copytree(original, tmp_path / "run")))


def render(folder: RunFolder, **options: Any) -> str:
    return render_public_page(folder, replace(SITE, **options), "TICKET", is_running=False)


def parse_state(html: str) -> Any:
    (text,) = re.findall(r'<script type="application/json" id="state">(.*?)</script>', html)
    return json.loads(text)


def show(page: Page, html: str, url: str = URL) -> None:
    """Open `html` as if a host served it at every path."""
    page.route("**/*", lambda route: route.fulfill(body=html, content_type="text/html"))
    page.goto(url)
    assert not re.search("NaN|undefined|null", page.inner_text("body"))


def show_state(page: Page, state: Any, **changes: Any) -> None:
    state["public"].update(changes)
    show(page, render_page(state, "public", title="Title", description=""))


def test_page_is_complete_before_the_node_has_run(page: Page, folder: RunFolder) -> None:
    requests: list[str] = []
    page.on("request", lambda request: requests.append(request.url))
    show(page, render(folder))
    assert "anyone can apply" in page.inner_text("#summary") and "%" not in page.inner_text("#health")
    assert page.is_visible("#approval-note")
    assert page.inner_text("#purpose") == ABOUT.purpose
    assert page.locator("#about dd").all_inner_texts() == ["Ada", ABOUT.contact, "MIT", "example.org/source"]
    links = page.evaluate("[...document.links].map(link => link.href)")
    assert {ABOUT.model_url, ABOUT.source_url, "mailto:ada@example.org"} <= set(links)
    for system, command in format_install_commands(f"{URL}install").items():
        page.get_by_text(system, exact=True).click()
        assert page.inner_text("#install") == command
    page.locator("#join + button").click()
    assert page.evaluate("String(getSelection())") == f"spikemesh join {URL} --data YOUR_TEXT"
    assert requests == [URL]

    show(page, render(folder, systems=("Darwin-arm64",)))
    assert page.locator("#systems label").all_inner_texts() == ["macOS"]
    assert page.inner_text("#hardware") == "Apple silicon"
    show(page, render(folder, systems=(), about=About()))
    assert page.is_hidden("#install") and "no installer" in page.inner_text("#install-note")
    assert page.locator("#about dd").all_inner_texts() == 4 * ["Not stated"]


def test_only_a_safe_url_becomes_part_of_a_command(page: Page, folder: RunFolder, tmp_path: Path) -> None:
    html = render(folder)
    for suffix in ("", "/", "/index.html", "/index", "/?a=;evil#;evil"):
        show(page, html, URL.rstrip("/") + suffix)
        assert page.inner_text("#join").split()[2] == URL and "evil" not in page.inner_text("body")

    (tmp_path / "index.html").write_text(html, "utf-8")
    unsafe = {f"{URL}{path}/": "not safe in a command" for path in ("x;evil;", "$(evil)", "&evil", "%0Aevil", "'evil")}
    unsafe[f"http://{FAKE_HOST}/"] = "https://"
    unsafe[(tmp_path / "index.html").as_uri()] = "preview"
    for url, explanation in unsafe.items():
        show(page, html, url)
        assert explanation in page.inner_text("#install-note") and page.is_hidden("#install")
        assert page.inner_text("#join").split()[2] == "TICKET" and "evil" not in page.inner_text("body")


def test_hostile_text_stays_text_and_fits_a_phone(page: Page, folder: RunFolder) -> None:
    long_text = HOSTILE_TEXT + 300 * "W"
    about = About(organizer=long_text, purpose=long_text, license=long_text, model_url=URL + 300 * "w")
    write_answers(folder, {long_text: [Answer(0, f"{HOSTILE_TEXT}\u202e")]})
    html = render(folder, about=about, prompts=(long_text,), has_sample=True)
    assert "<img" not in html and '<meta property="og:title" content="Help train &quot;&gt;' in html
    show(page, html)
    assert page.title() == f"Help train {HOSTILE_TEXT}"
    assert page.inner_text("#samples dd") == f"{long_text}{HOSTILE_TEXT}\ufffd"
    assert page.get_attribute("[property='og:description']", "content") == f"{long_text} (Organized by {long_text})"
    for has_sample in (False, None):  # The dataset is private.
        assert parse_state(render(folder, prompts=(long_text,), has_sample=has_sample))["samples"] == []

    state = parse_state(html)
    state["about"]["source_url"] = "javascript:hacked=1"
    change = {"number": 1, "num_tokens": 2, "text": "new dataset"}
    state["validation_curve"] = {"points": [(1, 8), (3, 4)], "changes": [change]}
    state["ranking"] |= {"workers": [[long_text, "ab", 3, 3]], "num_workers": 1}
    show_state(page, state, num_tokens=3)
    assert get_fact(page, "Source code").inner_text() == "Not stated" and page.locator("img").count() == 0
    expect(page.locator("#workers bdi")).to_have_text([long_text])
    expect(page.locator("#validation .mark")).to_be_visible()
    check_accessibility(page)


def test_each_of_2000_volunteers_finds_their_rank(
    page: Page, folder: RunFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = [f"Zoë's PC {number}" for number in range(1999)] + ["Wolfgang Wilhelm Maximilian von Humboldt"]
    members = [
        replace(make_member(0, "guest", 10**6 - rank, name=name, standing="established"), key=f"{rank:08x}" * 8)
        for rank, name in enumerate(names, 1)
    ]
    monkeypatch.setattr("spikemesh.ui.dashboard.public_ranking.list_members", lambda _: members)
    save_token_counts(folder, time.time() - DAY_S)
    members[-1] = replace(members[-1], num_tokens=members[-1].num_tokens + 1)
    html = render(folder)
    assert len(html.encode()) < 200_000
    show(page, html)
    assert page.locator("#workers tr").count() == 20
    page.get_by_text("Show more").press("Enter")
    assert page.inner_text("#workers-count") == "120 of 2,000 shown"

    # Filling in the field 2,000 times would be slow, so one of ten names is searched within the page.
    search = """(texts) => texts.map((text) => {
        Object.assign(byId("search"), { value: text }).dispatchEvent(new Event("input"));
        return document.querySelector("#workers td").textContent;
    })"""
    assert page.evaluate(search, names[::10]) == [f"{rank:,}" for rank in range(1, 2001, 10)]
    for text in (names[-1], "wolfgang w", members[-1].key):
        page.fill("#search", text)
        assert page.locator("#workers td").first.inner_text() == "2,000"
    page.get_by_text("Last day", exact=True).click()
    assert page.locator("#workers td").all_inner_texts()[::2] == ["1", "1"]
    check_accessibility(page)
    page.fill("#search", names[0])
    assert "Nobody" in page.inner_text("#workers-count")


def test_name_is_found_as_its_owner_types_it(page: Page, folder: RunFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    names = ["José María <b>Ñu</b>", "Jose", "山田 太郎"]
    members = [
        make_member(index, "guest", 9 - index, name=name, standing="established") for index, name in enumerate(names)
    ]
    monkeypatch.setattr("spikemesh.ui.dashboard.public_ranking.list_members", lambda _: members)
    show(page, render(folder))
    ranks_by_text = {names[0]: "1", "José María Ñu": "1", "NU jose": "1", "JOSÉ": "21", "太郎": "3", "José Luis": ""}
    for text, ranks in ranks_by_text.items():
        page.fill("#search", text)
        assert "".join(page.locator("#workers td:first-child").all_inner_texts()) == ranks, text


def test_workers_of_earlier_runs_take_no_rank_in_this_one(page: Page, folder: RunFolder) -> None:
    state = parse_state(render(folder))
    state["ranking"] |= {"workers": [["new", "ab", 1, 1]], "earlier_workers": [["old", "cd", 9, 0]], "num_workers": 2}
    show_state(page, state)
    assert page.locator("#workers bdi").all_inner_texts() == ["new"]
    page.get_by_text("Earlier runs", exact=True).click()
    assert page.locator("#workers bdi").all_inner_texts() == ["old"]


def test_page_says_how_to_get_in(page: Page, folder: RunFolder) -> None:
    state = parse_state(render(folder))
    show_state(page, state, apply_at="https://forum.example.org/t/1")
    assert page.get_attribute("#approval-note a", "href") == "https://forum.example.org/t/1"
    assert not JARGON.search(page.inner_text("#approval-note")) and not page.is_visible("#link-note")
    show_state(page, state, needs_approval=False, open_until_s=1)
    assert page.is_visible("#approval-note"), "the opening has ended since the page was written"

    for fragment, is_personal in [(f"#pc-{24 * 'a'}", True), (f"#pc-{24 * 'a'};reboot", False)]:
        page.goto("about:blank")
        show(page, render(folder), URL + fragment)
        assert page.inner_text("#join").split()[2] == URL + is_personal * fragment
        assert page.is_visible("#link-note") == is_personal != page.is_visible("#approval-note")


def test_page_of_an_open_run_asks_for_no_approval(page: Page, folder: RunFolder) -> None:
    show_state(page, parse_state(render(folder)), needs_approval=False)
    assert "anyone can join" in page.inner_text("#summary") and not page.is_visible("#approval-note")


def test_old_page_claims_neither_activity_nor_an_end(page: Page, folder: RunFolder) -> None:
    state = parse_state(render(folder))
    pace = {"tokens_per_s": 1, "duration_s": 2 * HOUR_S}
    page.clock.set_fixed_time(state["frozen_s"])
    show_state(
        page, state, is_running=True, needs_approval=False, num_tokens=HOUR_S, budget_tokens=11 * HOUR_S, pace=pace
    )
    assert "under way" in page.inner_text("#summary") and "In 10 h" in get_fact(page, "Expected end").inner_text()
    for age_s, age in ((3 * HOUR_S, "3 h"), (3 * DAY_S, "3 days")):
        page.clock.set_fixed_time(state["frozen_s"] + age_s)
        page.reload()
        assert page.inner_text("#summary") == f"This page was written {age} ago."
        assert "Unknown" in get_fact(page, "Expected end").inner_text() and page.is_visible("#join")

    show_state(page, state, budget_tokens=HOUR_S)
    assert "has finished" in page.inner_text("#summary") and "have trained" in page.inner_text("header")
    assert page.is_hidden("#join")


def test_page_states_a_year_of_growth_and_the_memory_of_a_processor(page: Page, folder: RunFolder) -> None:
    state = parse_state(render(folder))
    usage = state["public"]["usage"]
    cpu_memory = state["public"]["cpu_memory"]
    assert usage["growth_bytes"] < usage["disk_bytes"] and cpu_memory["min_bytes"] < cpu_memory["max_bytes"]
    usage |= {"gpu_bytes": 1e9, "first_growth_bytes": 321e6}
    assert state["public"]["min_card_gb"] == 2
    show_state(page, state, usage=usage, cpu_memory={"min_bytes": 654e6, "max_bytes": 987e6}, min_card_gb=12)
    assert "12 GB" in get_fact(page, "GPU memory").inner_text()
    assert "321 MB" in get_fact(page, "Download").inner_text()
    assert re.search("987 MB.*654 MB", get_fact(page, "Memory without a card").inner_text(), re.DOTALL)


def test_page_states_the_monthly_traffic_apart_from_that_of_the_dataset(page: Page, folder: RunFolder) -> None:
    state = parse_state(render(folder))
    usage = state["public"]["usage"]
    daily_bytes = usage["download_bytes"] + usage["upload_bytes"]
    assert usage["monthly_bytes"] + usage["monthly_data_bytes"] == 30 * daily_bytes
    show_state(page, state, usage=usage | {"monthly_bytes": 600e9, "monthly_data_bytes": 70e9})
    assert "600 GB" in get_fact(page, "Traffic").inner_text()
    assert "70" in get_fact(page, "Dataset's traffic").inner_text()


def test_page_follows_steering(folder: RunFolder, text: Path) -> None:
    first = parse_state(render(folder))
    run = spikemesh.open(folder.path)
    run.steer(tokens="25B")
    raised = parse_state(render(folder))["public"]
    assert raised["budget_tokens"] == 25 * 10**9
    assert raised["usage"] == first["public"]["usage"], "the costs were already those of a whole day"

    with serve_dataset({"a.txt": b"".join(map(Path.read_bytes, sorted(text.iterdir())))}) as server:
        run.steer(round_s=300, data=server.get_url("a.txt"), accept_data=True)
    last = parse_state(render(folder))
    assert last["public"]["usage"]["upload_bytes"] < raised["usage"]["upload_bytes"]
    assert "127.0.0.1" in last["public"]["dataset"]
    assert last["commands"]["join_options"] == ["--allow-private-addresses"]
    assert [change["has_new_dataset"] for change in last["validation_curve"]["changes"]] == [False, True]


def test_page_of_another_family_claims_no_spikes(page: Page, text: Path, tmp_path: Path) -> None:
    run = spikemesh.create(tmp_path / "other", model=tied_family.__file__, data=text, public=True)
    show(page, render(RunFolder(run.path)))
    shown = page.inner_text("body")
    assert "a language model" in shown and not re.search("spiking|trainable", shown + page.title())


def measure_tokens_per_hour(tokens_by_hour: Iterable[tuple[int, int]], now_hour: int) -> float | None:
    empty = Sample(index=0, time_s=0, num_starts=1, digest="", num_tokens=0, sent_bytes=0, received_bytes=0)
    samples = [replace(empty, time_s=hour * HOUR_S, num_tokens=tokens) for hour, tokens in tokens_by_hour]
    pace = measure_pace(samples, now_hour * HOUR_S)
    return None if pace is None else round(pace.tokens_per_s * HOUR_S, 6)


def test_pace_includes_the_nights_of_an_aggregator() -> None:
    eight_hours_a_day = [(24 * day + hour, 30 * (8 * day + hour)) for day in range(20) for hour in range(9)]
    assert measure_tokens_per_hour(eight_hours_a_day, 20 * 24) == 10
    assert measure_tokens_per_hour(eight_hours_a_day, 30 * 24) is None


def test_pace_ignores_catching_up_and_rollbacks() -> None:
    assert measure_tokens_per_hour([], 1) is None
    assert measure_tokens_per_hour([(0, 0), (5, 9000), (6, 9020)], 7) == 10
    assert measure_tokens_per_hour([(0, 500), (1, 520), (2, 100), (3, 120)], 4) == 10
    assert measure_tokens_per_hour([(5, 10), (6, 20)], 5) is None, "the clock was set back"

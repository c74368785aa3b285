"""Tests that the HTML report shows every result, is well formed, loads nothing and escapes untrusted text."""

from __future__ import annotations

import html
import json
import re
import shutil
import subprocess
from html.parser import HTMLParser
from pathlib import Path

import pytest

from spikemesh.report.plots import compute_traffic, spread_labels
from spikemesh.report.report import format_summary_lines, write_report
from spikemesh.report.schema import HistoryNode, HistoryPoint
from tests.hang import HANG_S
from tests.machine import skip_unsupported
from tests.report.samples import DIGEST, make_hostile_report, make_node_report, make_report

VOID = frozenset(("meta", "link", "br", "img"))


class StrictParser(HTMLParser):
    """A strict HTML parser, which asserts that every element is closed in order."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.open_tags: list[str] = []
        self.elements: list[tuple[str, dict[str, str]]] = []
        self.words: list[str] = []
        self.feed(page)
        self.close()
        assert self.open_tags == []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        assert len({name for name, _ in attrs}) == len(attrs), f"an attribute of <{tag}> appears twice"
        self.elements.append((tag, {name: value or "" for name, value in attrs}))
        if tag not in VOID:
            self.open_tags.append(tag)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append((tag, {name: value or "" for name, value in attrs}))

    def handle_endtag(self, tag: str) -> None:
        assert self.open_tags.pop() == tag

    def handle_data(self, data: str) -> None:
        self.words.append(data)

    @property
    def text(self) -> str:
        return " ".join(" ".join(self.words).split())


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("report")
    write_report(path, make_report())
    return path


@pytest.fixture(scope="module")
def hostile_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("hostile")
    write_report(path, make_hostile_report())
    return path


def read_page(path: Path) -> str:
    return (path / "report.html").read_text(encoding="utf-8")


def test_page_contains_every_result(folder: Path) -> None:
    text = StrictParser(read_page(folder)).text
    for expected in (
        "Five volunteers, one model",
        "All 7 targets met",
        "24 rounds of 20 steps",
        *("2.526", "2.715", "2.455", "4.556", "3.523", "73 %", "72.8 %"),
        *("0.183", "21.8×", "0.224", "17.8 times", "22.9 MB", "102 contributions"),
        *("7.0 %", "7.12 %", "6.94 %", "0.145", "0.051"),
        *("705 MB", "3 min 32 s", "4 min 11 s", "8 min 14 s"),
        *(f"volunteer-{number}" for number in range(1, 6)),
        *(
            "killed, restarted",
            "joined late, loaded a snapshot",
            "92 s volunteer-2 killed (SIGKILL)",
        ),
        *("10.4k", "1.97M", "3.26 MB", "4.61 MB"),
        "return a < b",
        *("spikemesh demo --seed 0", "9b" * 32, "2026-01-02T03:04:05Z", "A CPU, 2 cores, 8.00 GB", "torch 2.13.0"),
    ):
        assert expected in text
    assert text.count(DIGEST) == 5


def test_digest_colors_show_agreement(tmp_path: Path, folder: Path) -> None:
    def find_colors(page: str) -> list[str]:
        return re.findall(r"--hue: (\d+)", page)

    assert len(set(find_colors(read_page(folder)))) == 1
    write_report(
        tmp_path,
        make_report(
            nodes=[make_node_report(1), make_node_report(2), make_node_report(3, digest="00" * 32)], history=[]
        ),
    )
    page = read_page(tmp_path)
    first, second, third = find_colors(page)
    assert first == second != third
    assert "Three volunteers, two models" in page and "The volunteers ended with different weights." in page
    assert re.findall(r"<b>([A-Z])</b>", page) == ["A", "A", "B"]


def test_each_plot_has_alt_text(folder: Path) -> None:
    images = [attrs for _, attrs in StrictParser(read_page(folder)).elements if attrs.get("role") == "img"]
    gap, loss, bytes_over_time, spikes = (attrs["aria-label"] for attrs in images)
    assert "centralized 2.455, merged 2.526, single-worker 2.715" in gap and "73 percent" in gap
    assert "volunteer-1 2.53" in loss and "single-worker 2.715" in loss
    assert "22.5 MB" in bytes_over_time and "165 MB" in bytes_over_time
    assert "block0.mix 0.145, block0.hidden 0.051" in spikes


@pytest.mark.parametrize("kind", ["folder", "hostile_folder"])
def test_page_is_well_formed_and_self_contained(kind: str, request: pytest.FixtureRequest) -> None:
    parser = StrictParser(read_page(request.getfixturevalue(kind)))
    assert not {tag for tag, _ in parser.elements} & {
        "script",
        "img",
        "iframe",
        "object",
        "embed",
        "image",
        "foreignobject",
    }
    ids = [attrs["id"] for _, attrs in parser.elements if "id" in attrs]
    assert len(ids) == len(set(ids))
    for _, attrs in parser.elements:
        assert not [name for name in attrs if name.startswith("on")]
        for name in ("href", "xlink:href", "src", "action"):
            assert attrs.get(name, "#").startswith(("#", "data:,"))
        for target in re.findall(r"url\(#([^)]*)\)", attrs.get("clip-path", "") + attrs.get("style", "")):
            assert target in ids
        if "xlink:href" in attrs:
            assert attrs["xlink:href"][1:] in ids


def test_hostile_text_is_escaped(hostile_folder: Path) -> None:
    page = read_page(hostile_folder)
    assert "<script" not in page and not re.search(r"[\x00-\x09\x0b-\x1f\x7f-\x9f\u202e\ud800-\udfff]", page)
    text = StrictParser(page).text
    assert "</pre></svg><script>document.title='owned'</script><img src=x onerror=alert(1)>" in text


def test_page_renders_without_history_layers_or_events(tmp_path: Path) -> None:
    bare = make_report(history=[], events=[], spike_rate={}, density_per_tensor={}, sample="")
    write_report(tmp_path, bare)
    assert "2.526" in StrictParser(read_page(tmp_path)).text
    assert format_summary_lines(bare)


def test_page_is_deterministic(tmp_path: Path, folder: Path) -> None:
    write_report(tmp_path, make_report())
    assert read_page(tmp_path) == read_page(folder)


def test_traffic_is_compared_with_fp32_updates() -> None:
    down = HistoryPoint(t_s=300.0, nodes=[HistoryNode(name="volunteer-1", state="down")])
    history = [*make_report().history, down]
    times, received, fp32 = compute_traffic(make_report(history=history))
    assert times[-1] == 300.0
    assert received[-1] == received[-2] == 5 * 4_500_000
    assert fp32[-1] == 5 * 72 * 4 * 114_688


def test_spread_labels_moves_labels_minimally() -> None:
    assert spread_labels([1.0, 5.0], 1.0) == [1.0, 5.0]
    assert spread_labels([2.0, 2.0], 1.0) == [1.5, 2.5]
    placed = spread_labels([3.0, 1.0, 1.1, 1.2], 1.0)
    assert sorted(placed) == pytest.approx([0.075, 1.075, 2.075, 3.075])
    assert placed[0] == max(placed)


# In a browser


def find_browser() -> str:
    for name in ("chromium", "chromium-browser", "google-chrome"):
        if found := shutil.which(name):
            return found
    skip_unsupported("has no chromium, so the page is not opened in a browser: install the package chromium")


def load_in_browser(target: Path, profile: Path, *, width: int = 1200) -> tuple[str, str]:
    """Load a page in headless Chromium, and return its DOM and its console output."""
    command = [
        *(find_browser(), "--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run"),
        *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
        *("--enable-logging=stderr", f"--user-data-dir={profile}", f"--window-size={width},900"),
        *("--virtual-time-budget=5000", "--dump-dom", target.as_uri()),
    ]
    result = subprocess.run(command, capture_output=True, timeout=HANG_S, check=True)
    log = result.stderr.decode(errors="replace").splitlines()
    return result.stdout.decode(errors="replace"), "\n".join(line for line in log if "CONSOLE" in line)


def test_browser_loads_page_without_console_errors(folder: Path, tmp_path: Path) -> None:
    dom, console = load_in_browser(folder / "report.html", tmp_path / "profile")
    assert console == ""
    text = StrictParser(dom).text
    for expected in ("2.526", "2.715", "2.455", "21.8×", "All 7 targets met", DIGEST, "return a < b"):
        assert expected in text
    assert dom.count("<svg") == 8


def test_browser_does_not_execute_hostile_text(hostile_folder: Path, tmp_path: Path) -> None:
    dom, console = load_in_browser(hostile_folder / "report.html", tmp_path / "profile")
    assert console == ""
    parser = StrictParser(dom)
    assert not {tag for tag, _ in parser.elements} & {"script", "img"}
    assert "<title>Five volunteers, one model · spikemesh</title>" in dom


def test_browser_helper_captures_console_errors(tmp_path: Path) -> None:
    page_path = tmp_path / "watched.html"
    page_path.write_text("<!doctype html><script>console.error('seen'); missing()</script>")
    _, console = load_in_browser(page_path, tmp_path / "profile")
    assert "seen" in console and "missing" in console


@pytest.mark.parametrize("kind", ["folder", "hostile_folder"])
def test_page_fits_phone_and_desktop_widths(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """The report runs no scripts, so it is measured from an outer page that embeds it at two widths."""
    page = html.escape(read_page(request.getfixturevalue(kind)))
    frames = "".join(f'<iframe width="{width}" height="800" srcdoc="{page}"></iframe>' for width in (360, 1200))
    measure = """
    <script>addEventListener("load", () => {
      const facts = [...document.querySelectorAll("iframe")].map(({contentWindow: frame}) => {
        const all = name => [...frame.document.querySelectorAll(name)];
        const seen = name => all(name).filter(e => e.getBoundingClientRect().width > 0);
        return { inner: frame.innerWidth, scroll: frame.document.documentElement.scrollWidth,
          wide: seen(".plot .wide").length, narrow: seen(".plot .narrow").length,
          loaded: frame.performance.getEntriesByType("resource").length };
      });
      document.body.textContent = JSON.stringify(facts);
    });</script>
    """
    (tmp_path / "frames.html").write_text(f"<!doctype html><title>x</title><body>{frames}{measure}", encoding="utf-8")
    dom, console = load_in_browser(tmp_path / "frames.html", tmp_path / "profile")
    assert console == ""
    phone, desktop = json.loads(StrictParser(dom).text.removeprefix("x "))
    assert phone["scroll"] <= phone["inner"] == 360 and (phone["wide"], phone["narrow"]) == (0, 4)
    assert desktop["scroll"] <= desktop["inner"] == 1200 and (desktop["wide"], desktop["narrow"]) == (4, 0)
    assert phone["loaded"] == desktop["loaded"] == 0

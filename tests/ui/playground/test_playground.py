"""Drive the playground in Chromium, and compare it with the native runtime."""

from __future__ import annotations

import logging
import unicodedata
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from playwright.sync_api import Browser, Page, expect

from docs.playground import build
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.models.spiking.inference import Runtime, sample, score_documents
from spikemesh.models.spiking.inference.runtime import Sampler
from spikemesh.models.spiking.inference.sampling import start_text
from spikemesh.models.spiking.inference.watch import watch
from spikemesh.models.spiking.model import ModelConfig, read_model_file, write_model_file
from spikemesh.models.spiking.model.quantization import WeightFormat
from spikemesh.models.spiking.pretrained import SHIPPED_FILE
from testbed.machine import skip_unsupported
from testbed.runtime.handmade import TOKENIZER, WITH_MERGES, make_reciting_model
from testbed.runtime.reference import make_random_weights
from tests.support.playground import open_idle_worker, score_in_worker, serve_playground, wait_for_text
from tests.ui.dashboard.conftest import browser, page
from tests.ui.dashboard.test_browser import check_accessibility

__all__ = ["browser", "page"]

pytestmark = pytest.mark.long

PROMPT = "Once upon a time"
HOSTILE = "<img src=x onerror=hacked=1>"
DOCUMENT = "The cat sat on the mat.\nThe café sat on the cat.\n".encode() * 2


def write_model(path: Path, weight_format: WeightFormat = "int8", **changes: Any) -> Path:
    """Write a random model that never ends its text."""
    sizes = {"d_model": 76, "embedding_divisor": 2, "d_ff": 148, "num_layers": 2, "d_memory": 64}
    weights = make_random_weights(ModelConfig(**sizes | changes, **WITH_MERGES))
    weights.arrays["head.w_out.weight"][..., END_OF_TEXT] = -100
    write_model_file(path, weights.quantize(weight_format))
    return path


def load_runtime(path: Path) -> Runtime:
    return Runtime(read_model_file(path))


def assert_shows_native_text(page: Page, path: Path, prompt: str = PROMPT, **options: Any) -> None:
    """Check the finished text, in which unprintable characters are replaced."""
    shown = wait_for_text(page)
    options = {"temperature": 0.7, "seed": 0} | options
    generated = bytes(sample(load_runtime(path), prompt.encode(), num_bytes=900, **options)).decode()
    expected = "".join(
        "\ufffd" if unicodedata.category(character) in ("Cc", "Cf") and character not in "\t\n\r" else character
        for character in prompt + generated
    )
    assert expected.startswith(shown)
    assert shown == expected or len(generated[: len(shown) - len(prompt)].encode()) >= 500
    assert len("".join(page.locator("#text .prompt").all_text_contents())) == len(prompt)


def choose_file(page: Page, path: Path) -> None:
    """Open a file with the keyboard, and wait until the page has accepted or refused it."""
    with page.expect_file_chooser() as chooser:
        page.press("#choose", "Enter")
    chooser.value.set_files(path)
    expect(page.locator("#status, #error").filter(has_text=path.name).filter(has_not_text="Opening")).to_be_visible()


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_model(tmp_path_factory.mktemp("playground") / "tiny.safetensors")


@pytest.fixture(scope="module")
def url(model: Path) -> Iterator[str]:
    if not build.has_compiler():
        skip_unsupported("cannot compile WebAssembly: `make docs` says what to install")
    with serve_playground(model) as url:
        yield url


def test_text_and_figures_equal_the_native_ones(page: Page, url: str, model: Path) -> None:
    open_idle_worker(page, url)
    page.fill("#prompt", "")
    page.click("#another")
    assert_shows_native_text(page, model, "", seed=1)

    prompt = f"{HOSTILE} \u202e\x1b é ti"
    page.fill("#temperature", "1.1")
    page.fill("#seed", "12345")
    page.fill("#prompt", prompt)
    page.press("#prompt", "Enter")
    assert_shows_native_text(page, model, prompt, temperature=1.1, seed=12345)
    assert page.locator("img").count() == 0

    session = load_runtime(model).new_session()
    sampler = Sampler(temperature=1.1, random_state=12345)
    session.feed(start_text(session, sampler, prompt.encode()))
    for _ in range(page.locator("#text > .generated").count()):
        session.step(session.sample(sampler), generated=True)
    operations = session.statistics.num_synaptic_operations / session.statistics.num_steps
    assert float(page.inner_text("#operations").replace(",", "")) == pytest.approx(operations, rel=0.005)
    rates = list(session.rates().values())
    mean_rate = np.average(rates, weights=[len(events) for events in session.get_events().values()])
    assert page.inner_text("#rate") == f"{100 * mean_rate:.1f} %"
    assert page.locator(".rate").all_inner_texts() == [f"{100 * rate:.1f} %" for rate in rates]
    bytes_per_second, tokens_per_second = (
        float(page.inner_text(name).replace(",", "")) for name in ("#speed", "#token-speed")
    )
    assert bytes_per_second > tokens_per_second > 0


def test_prompt_is_healed_and_the_model_can_end_the_text(page: Page, url: str, tmp_path: Path) -> None:
    path = tmp_path / "reciting"
    successors = {b"": b"a", b"a": b" time", b" time": b".", b".": b""}
    write_model_file(path, make_reciting_model(TOKENIZER, successors))
    page.route("**/*.safetensors", lambda route: route.fulfill(path=path))
    open_idle_worker(page, url)
    for prompt in ("a ti", "a ", "a time.", ""):
        page.fill("#prompt", prompt)
        page.click("#generate")
        assert wait_for_text(page) == "a time."
        assert page.locator("#text > span").all_text_contents() == ["", "a", " time", "."]
        assert "".join(page.locator("#text .prompt").all_text_contents()) == prompt


def test_raster_shows_the_spikes_of_the_marked_tokens(page: Page, url: str, model: Path) -> None:
    open_idle_worker(page, url)
    page.press("#position", "Home")
    assert "".join(page.locator(".in-raster").all_text_contents()).startswith(PROMPT)
    read_marks = """(canvases, column) => canvases.map(canvas => Array.from({length: 16}, (_, row) => {
        const y = (row + 0.5) * canvas.height / 16;
        const { left, width } = view.steps[column];
        return canvas.getContext("2d").getImageData(left + width / 2, y, 1, 1).data[3] > 64;
    }))"""
    trace = watch(read_model_file(model), PROMPT.encode(), num_bytes=0)
    assert b" upon" in trace.tokens[:7]
    for column in range(7):
        layers = [spikes[column] for spikes in trace.spikes.values()]
        expected = [(events[np.linspace(0, len(events) - 1, 16).round().astype(int)] > 0).tolist() for events in layers]
        assert page.locator(".layer canvas").evaluate_all(read_marks, column) == expected


def test_text_follows_the_raster_but_not_the_size_of_the_window(page: Page, url: str) -> None:
    """A phone resizes the window whenever it hides its address bar."""
    page.set_viewport_size({"width": 360, "height": 800})
    open_idle_worker(page, url)
    assert page.evaluate("$('text').scrollTop") > 0
    page.evaluate("$('text').scrollTop = 0; dispatchEvent(new Event('resize'))")
    assert page.evaluate("$('text').scrollTop") == 0
    page.press("#position", "ArrowLeft")
    assert page.evaluate("$('text').scrollTop") > 0


@pytest.mark.parametrize("weight_format", ["float", "int8", "int4"])
def test_logits_equal_the_native_ones(page: Page, url: str, tmp_path: Path, weight_format: WeightFormat) -> None:
    path = write_model(tmp_path / "model.safetensors", weight_format)
    page.route("**/*.safetensors", lambda route: route.fulfill(path=path))
    worker = open_idle_worker(page, url)
    read_bits = """([tokens, size]) => {
        runtime.start(0, 0, 0, 0n);
        return tokens.map(token => new Uint32Array(runtime.memory.buffer, runtime.step(token, false), size).join());
    }"""
    session = load_runtime(path).new_session()
    tokens = TOKENIZER.encode(DOCUMENT).tolist()
    expected = [",".join(map(str, session.step(token).view(np.uint32))) for token in tokens]
    assert worker.evaluate(read_bits, [tokens, session.config.vocab_size]) == expected
    total_nats = score_documents(load_runtime(path), [DOCUMENT]).total_nats
    assert score_in_worker(worker, DOCUMENT) == pytest.approx(total_nats, rel=1e-12)


def test_text_is_paced_and_can_be_stopped(page: Page, url: str) -> None:
    generated = page.locator("#text > .generated")
    page.clock.install(time=0)
    page.clock.pause_at(1000)
    page.goto(url)
    expect(generated).to_have_count(1)
    page.clock.run_for(500)
    page.get_by_role("button", name="Stop").press("Space")
    num_shown = generated.count()
    assert 1 < num_shown < 15
    page.clock.run_for(1000)
    assert generated.count() == num_shown
    expect(page.locator("#generate")).to_have_text("Generate")


def test_bad_files_keep_the_previous_model(page: Page, url: str, model: Path, tmp_path: Path) -> None:
    open_idle_worker(page, url)
    status = page.inner_text("#status")
    truncated = tmp_path / f"{HOSTILE}{'x' * 100}"
    truncated.write_bytes(model.read_bytes()[:-1000])
    empty = tmp_path / "empty"
    empty.touch()
    huge = tmp_path / "huge"
    with huge.open("wb") as file:
        file.truncate(2**32 + 8)  # It is sparse, and its size would wrap around in WebAssembly.
    for path, error in ((huge, "too large"), (empty, "not a safetensors file"), (truncated, "truncated")):
        choose_file(page, path)
        assert error in page.inner_text("#error")
        assert page.inner_text("#status") == status
    page.click("#another")
    assert_shows_native_text(page, model, seed=1)
    check_accessibility(page)


def test_dropped_model_with_835_layers_runs(page: Page, url: str, tmp_path: Path) -> None:
    path = write_model(tmp_path / "deep", num_layers=417, d_model=12, d_ff=4, d_memory=0)
    open_idle_worker(page, url)
    files = {"items": [], "files": [str(path)], "dragOperationsMask": 1}
    devtools = page.context.new_cdp_session(page)
    for kind in ("dragEnter", "dragOver", "drop"):
        devtools.send("Input.dispatchDragEvent", {"type": kind, "x": 300, "y": 400, "data": files})
    expect(page.locator("#shown")).to_contain_text("12 of 835 layers")
    assert_shows_native_text(page, path)
    names = page.locator(".layer .name").all_inner_texts()
    assert (names[0], names[-1]) == ("Block 1, input", "Output")


def test_page_requests_only_its_own_files_and_then_cannot_request_any(browser: Browser, url: str, model: Path) -> None:
    requests: list[str] = []
    with browser.new_page() as page:
        page.context.on("request", lambda request: requests.append(request.url))
        open_idle_worker(page, url)
        assert page.evaluate("$('progress').value") == 1
        names = {request.removeprefix(url.removesuffix("index.html")) for request in requests if "blob:" not in request}
        sources = {path.name for path in build.PAGE.iterdir() if path.suffix in (".html", ".css", ".js")}
        assert names == {*sources, "spikemesh.wasm", SHIPPED_FILE.name}

        requests.clear()
        choose_file(page, model)
        wait_for_text(page)
        assert all(request.startswith("blob:") for request in requests)
        for scope in (page, page.workers[-1]):
            assert scope.evaluate("url => fetch(url).then(() => 'sent', () => 'blocked')", url) == "blocked"


def test_site_without_a_compiler_says_what_is_missing(
    page: Page, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    page.route("**/*.wasm", lambda route: route.fulfill(status=404))
    page.goto(url)
    expect(page.locator("#error")).to_contain_text("unavailable: this site was built without a compiler")
    expect(page.locator("#generate")).to_be_disabled()

    caplog.set_level(logging.INFO)
    for compiler in (["no-such-compiler"], [*build.COMPILER, f"--sysroot={tmp_path}"]):
        monkeypatch.setattr(build, "COMPILER", compiler)
        caplog.clear()
        build.on_post_build({"site_dir": tmp_path})
        assert "apt-get install clang lld wasi-libc" in caplog.text
        assert caplog.records[0].levelno < logging.WARNING


def test_shipped_model_writes_the_native_text(page: Page, url: str) -> None:
    page.route("**/*.safetensors", lambda route: route.fulfill(path=SHIPPED_FILE))
    open_idle_worker(page, url)
    assert_shows_native_text(page, SHIPPED_FILE)

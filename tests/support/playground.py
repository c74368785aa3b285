"""Serve the playground without the rest of the site, and run its runtime in Chromium."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import Browser, Page, Worker, expect, sync_playwright

from docs.playground.build import PAGE, compile_runtime
from spikemesh.models.spiking.pretrained import SHIPPED_FILE
from testbed.hang import HANG_S
from testbed.installer.host import serve


@contextmanager
def serve_playground(model_path: Path) -> Iterator[str]:
    """Build the playground with this model in place of the shipped one, and yield its URL, which has a sub-path."""
    with tempfile.TemporaryDirectory() as root:
        folder = shutil.copytree(PAGE, Path(root, "project", "playground"))
        compile_runtime(folder)
        shutil.copyfile(model_path, folder / SHIPPED_FILE.name)
        with serve(Path(root)) as host:
            yield f"{host.url}/project/playground/index.html"


@contextmanager
def launch_chromium() -> Iterator[Browser]:
    expect.set_options(timeout=1000 * HANG_S)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=shutil.which("chromium"), timeout=1000 * HANG_S)


def wait_for_text(page: Page) -> str:
    """Wait until the page has stopped generating, and return the prompt and the generated text."""
    text = page.locator("#text[aria-busy=false]")
    return text.text_content(timeout=1000 * HANG_S) or ""


def open_idle_worker(page: Page, url: str) -> Worker:
    """Open the playground, and return its worker once that is idle. Its global `runtime` has the model loaded."""
    page.emulate_media(reduced_motion="reduce")
    page.goto(url)
    page.wait_for_selector("#text[aria-busy=false], #error:not(:empty)", timeout=1000 * HANG_S)
    if error := page.locator("#error").text_content():
        raise RuntimeError(f"the playground says: {error}")
    return page.workers[0]


def score_in_worker(worker: Worker, document: bytes) -> float:
    """Return a document's total loss in nats, as `score_documents` does."""
    script = """bytes => {
        const text = runtime.allocate(bytes.length);
        const tokens = runtime.allocate(2 * bytes.length);
        new Uint8Array(runtime.memory.buffer).set(bytes, text);
        const numTokens = runtime.encode(text, bytes.length, tokens);
        runtime.start(text, 0, 0, 0n);
        runtime.step(END_OF_TEXT, false);
        let total = 0;
        for (const token of new Uint16Array(runtime.memory.buffer, tokens, numTokens)) {
            total += runtime.getLoss(token);
            runtime.step(token, false);
        }
        return total;
    }"""
    return float(worker.evaluate(script, list(document)))

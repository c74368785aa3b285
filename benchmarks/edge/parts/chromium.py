"""Score a model file in the playground's worker. This needs Chromium and the compiler that `make docs` names."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from benchmarks.common.report import Report
from benchmarks.edge.parts.shipped import BPB, MAX_LOSS_DIFFERENCE, score_in_torch
from spikemesh.utils.units import nats_to_bits
from tests.support.playground import launch_chromium, open_idle_worker, score_in_worker, serve_playground


def report_chromium(report: Report, model_path: Path, documents: Sequence[bytes]) -> None:
    """Compare the loss in Chromium with that of torch. Each document starts from the initial state."""
    report.begin("the loss in Chromium")
    with serve_playground(model_path) as url, launch_chromium() as browser:
        version = browser.version
        worker = open_idle_worker(browser.new_page(), url)
        total_nats = sum(score_in_worker(worker, document) for document in documents)
    num_bytes = sum(map(len, documents))
    loss = nats_to_bits(total_nats / num_bytes)
    report.record("chromium.loss", loss, BPB, note=f"WebAssembly in Chromium {version}, on {num_bytes:,} bytes")
    difference = abs(loss - score_in_torch(model_path, documents))
    report.at_most("chromium.loss.difference", difference, BPB, target=MAX_LOSS_DIFFERENCE, note="from torch")

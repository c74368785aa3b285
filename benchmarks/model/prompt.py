"""Ask a training node of `sparse-1b` for text through its dashboard, and compare its memory with what it has announced.

The node joins a run by ticket, and trains on the CPU. Memory is private memory, so this needs Linux.
"""

from __future__ import annotations

import argparse
import json
import os
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import psutil

from benchmarks.common.report import Report
from benchmarks.model.support.processes import LOCAL, SAMPLE_S, count_rounds, create_run, read_private_bytes, wait_until
from spikemesh.notices import Code
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.event_log import read_events
from spikemesh.ui.dashboard import serve_dashboard
from spikemesh.ui.dashboard.access import SECRET_HEADER, make_control_link
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess

SHORT_ROUNDS = {"train.batch_size": 1, "train.inner_steps": 8}


class Answer(NamedTuple):
    text: str
    first_s: float
    total_s: float


def ask(url: str, prompt: str) -> Answer:
    secret = urlsplit(make_control_link(url)).fragment
    request = urllib.request.Request(f"{url}prompt", json.dumps({"prompt": prompt}).encode(), {SECRET_HEADER: secret})
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    start_s = time.monotonic()
    first_s = 0.0
    text = ""
    with opener.open(request) as response:
        for message in map(json.loads, response):
            if "error" in message:
                raise RuntimeError(message["error"])
            first_s = first_s or time.monotonic() - start_s
            text += message["text"]
    return Answer(text, first_s, time.monotonic() - start_s)


def measure_answer(report: Report, worker: NodeProcess, others: set[int | None]) -> None:
    """Record one answer. All of this process's children, except `others`, count towards the memory."""
    (announced,) = (event.fields for event in read_events(worker.folder.path) if event.code is Code.USAGE_ESTIMATED)
    process = psutil.Process(worker.pid)
    process.cpu_percent()  # The next call reports the time since this one.
    peak_bytes = 0
    peak_answer_bytes = 0
    with serve_dashboard(worker.folder.path) as url, ThreadPoolExecutor(1) as thread:
        asking = thread.submit(ask, url, "def main(")
        while not asking.done():
            pids = {child.pid for child in psutil.Process().children(recursive=True)} - others
            private_bytes = {pid: read_private_bytes(pid) for pid in pids}
            total_bytes = sum(private_bytes.values())
            peak_bytes = max(peak_bytes, total_bytes)
            peak_answer_bytes = max(peak_answer_bytes, total_bytes - private_bytes[worker.pid])
            time.sleep(SAMPLE_S)
    answer = asking.result()
    num_cores = process.cpu_percent() / 100

    announced_bytes = announced["memory_bytes"] + announced["answer_bytes"]
    report.at_most("memory", peak_bytes, "bytes", target=announced_bytes, note="the node and its answer together")
    report.at_most("answer.memory", peak_answer_bytes, "bytes", target=announced["answer_bytes"], note="of that")
    report.at_least("answer.length", len(answer.text.encode()), "bytes", target=1, note="of text")
    report.record("answer.first", answer.first_s, "s", note="until the model is loaded")
    report.record("answer.total", answer.total_s, "s", note="until the text has ended")
    report.record("node.cpu", num_cores, "cores", note="that the node has used meanwhile, with one training thread")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--preset", default="sparse-1b")
    report = Report(__file__, parser=parser)
    with tempfile.TemporaryDirectory(prefix="prompt-") as name:
        root = Path(name)
        os.environ["XDG_CONFIG_HOME"] = name  # It gets the dashboard's secret.
        create_run(root / "founder", report.arguments.preset, SHORT_ROUNDS)
        founder = NodeProcess(RunFolder(root / "founder"), [*LOCAL, "--no-train"])
        worker = NodeProcess(RunFolder(root / "worker"), list(LOCAL))
        with LocalSwarm([founder, worker]):
            founder.start(str(founder.folder.path))
            worker.start(founder.wait_for_ticket())
            wait_until([founder, worker], lambda: count_rounds(worker) >= 1)
            measure_answer(report, worker, {founder.pid})
    return report.finish()

"""Measure how long a worker waits for data at the speed that `spikemesh plan` assumes for `1b`.

A process reads real batches from the stand-in for the Hub, and sleeps in place of each step. All of the time between
two steps counts as waiting, whether it is spent on a download or on encoding the batch.
"""

from __future__ import annotations

import multiprocessing
import os
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple

from benchmarks.common.report import Report
from benchmarks.swarm.open_data_parts.hub import LOCATION, Failures, MadeUpDataset, serve_as_hub
from spikemesh.lm.data.files import DatasetFiles, Permissions, Retrier
from spikemesh.lm.data.listing import Listing
from spikemesh.lm.data.pieces import PieceCache
from spikemesh.lm.data.reader import PieceReader
from spikemesh.lm.data.sources import list_dataset
from spikemesh.lm.presets import Preset
from spikemesh.lm.train import stream_batches
from testbed.network.dataset_server import serve_dataset

TOKENS_PER_S = 19_000
DURATION_S = 660.0
"""A piece lasts almost three minutes at that speed."""
OUTAGE_AFTER_S = 200.0
MAX_WAITING_SHARE = 0.02


class Waits(NamedTuple):
    """The result of `read_at_pace`.

    Attributes:
        start_s: The wait for the first batch.
        share: The share of the time after that which was spent between steps.
        longest_s: The longest of those waits.
        num_opened: The number of pieces that were opened after the first batch.
    """

    start_s: float
    share: float
    longest_s: float
    num_opened: int


def read_at_pace(hub_url: str, listing: Listing, preset: Preset, duration_s: float) -> Waits:
    """Read batches as a worker does, with the permissions and the patience that it has by default."""
    os.environ["HF_ENDPOINT"] = hub_url
    step_s = preset.train.batch_size * preset.train.seq_len / TOKENS_PER_S
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as cache:  # A download may still be running.
        pieces = PieceCache(PieceReader(DatasetFiles(listing, Retrier(), Permissions())), Path(cache))
        start_s = time.perf_counter()
        batches = stream_batches(pieces, preset.model.tokenizer, preset.train, seed=0)
        batches.read_batch()
        first_step_s = time.perf_counter()
        num_first_pieces = batches.position.num_opened

        waits_s = []
        while time.perf_counter() < first_step_s + duration_s:
            time.sleep(step_s)
            step_end_s = time.perf_counter()
            batches.read_batch()
            waits_s.append(time.perf_counter() - step_end_s)
        return Waits(
            start_s=first_step_s - start_s,
            share=sum(waits_s) / (time.perf_counter() - first_step_s),
            longest_s=max(waits_s),
            num_opened=batches.position.num_opened - num_first_pieces,
        )


def measure_waiting(report: Report, dataset: MadeUpDataset) -> None:
    """Measure with a healthy and with a failing server at the same time. Both readers sleep nearly always."""
    preset = dataset.preset_1b
    context = multiprocessing.get_context("spawn")
    with (
        serve_as_hub(dataset.files) as healthy,
        serve_dataset(dataset.files) as failing,
        ProcessPoolExecutor(2, context) as pool,
    ):
        listing = list_dataset(LOCATION).listing
        failures = Failures(OUTAGE_AFTER_S)
        failing.fail = failures
        futures = [pool.submit(read_at_pace, server.url, listing, preset, DURATION_S) for server in (healthy, failing)]
        results = [future.result() for future in futures]
    assert failures.is_outage_over

    for name, waits, target in zip(("healthy", "failing"), results, (MAX_WAITING_SHARE, None), strict=True):
        note = f"{TOKENS_PER_S:,.0f} tokens/s for {DURATION_S:.0f} s, in which {waits.num_opened} pieces were opened"
        report.at_most(f"{name}.share", waits.share, "of the time", target=target, note=note)
        report.record(f"{name}.longest", waits.longest_s, "s", note="between two steps")
        report.record(f"{name}.start", waits.start_s, "s", note="until the first batch, without a limit on bandwidth")

"""Extrapolate a year of a public run, and compare a node's disk and a newcomer's download with the run's page.

Only the history grows with time. It is measured for some pages, with signed records in a real store. These have the
counters of a year-old run, and a tiny model, because the size of a record does not depend on that of its delta. The
year is then added page by page, in rounds of the length that the product's rule gives. The other parts of a folder
are taken at their estimates, which the benchmark `billion` compares with real processes.
"""

from __future__ import annotations

import math
import tempfile
from pathlib import Path
from typing import NamedTuple

from blake3 import blake3
from msgspec.structs import replace

from benchmarks.common.report import Report
from spikemesh.lm.plan.aggregator import count_fragments
from spikemesh.lm.plan.default_round import choose_min_round_s
from spikemesh.lm.plan.usage import estimate_typical_costs
from spikemesh.lm.presets import load_preset
from spikemesh.run.config.link import HOME_LINK
from spikemesh.swarm.codec import compute_run_id
from spikemesh.swarm.crdt import BlobRef, Genesis, Manifest, Record, Roster, SignedManifest
from spikemesh.swarm.crdt.aggregates import PROTOCOL_OVERHEAD, YEAR_S, compute_round_s, find_paced_round_s
from spikemesh.swarm.crdt.history import PAGE_RECORDS
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.store import Store, get_blob_path
from spikemesh.swarm.store.index import FILE_NAME as INDEX_FILE_NAME
from testbed.sealing import seal_tail
from testbed.simulator.fixtures import ADMIN_KEY, GENESIS, THETA0, make_aggregate_update, make_entry

PRESETS = {"1b": "sparse-1b", "storybook": "storybook"}
"""The presets by the prefix of their rows."""
NUM_GUESTS = 200
NUM_MEASURED_PAGES = 6
BLOCK_BYTES = 4096

OLD_ROUND = 150_000
ROUND_TOKENS = 7_000_000
"""The number of a round after a year, and what a graphics card trains in one. Larger numbers take more bytes."""


class PageSize(NamedTuple):
    """The bytes of one page of the history as a blob, and on the disk together with its part of the index."""

    blob_bytes: int
    disk_bytes: float


class Year(NamedTuple):
    """The pages of the history after a year, and the length of the last round."""

    num_pages: int
    last_round_s: float


def measure_year(report: Report) -> None:
    for name, preset in PRESETS.items():
        genesis = describe_default_run(preset)
        roster = Roster.initial(genesis, compute_run_id(genesis))
        with tempfile.TemporaryDirectory(prefix="spikemesh-year-") as folder:
            page = measure_page(Path(folder), genesis.num_fragments)
        year = extrapolate(roster, page)

        round_bytes = page.disk_bytes * genesis.num_fragments / PAGE_RECORDS
        first_round_s = compute_round_s(roster)
        note = f"on each node's disk, with {NUM_GUESTS} guests and {genesis.num_fragments} fragments"
        report.record(f"{name}.round_bytes", round_bytes, "bytes", note=note)
        report.record(f"{name}.first_round", first_round_s, "s", note="the default")
        report.record(f"{name}.last_round", year.last_round_s, "s", note="after a year")
        unpaced_bytes = round_bytes * YEAR_S / first_round_s
        report.record(f"{name}.unpaced_history", unpaced_bytes, "bytes", note="if rounds kept their first length")

        # The targets are the figures of the page on the run's first day.
        costs = estimate_typical_costs(roster)
        history_bytes = year.num_pages * page.disk_bytes
        report.at_most(f"{name}.history", history_bytes, "bytes", target=costs.growth_bytes, note="after a year")
        disk_bytes = costs.disk_bytes - costs.growth_bytes + history_bytes
        note = "the history, and the estimate for all other files of a guest"
        report.at_most(f"{name}.disk", disk_bytes, "bytes", target=costs.disk_bytes, note=note)
        download_bytes = costs.first_bytes + (1 + PROTOCOL_OVERHEAD) * year.num_pages * page.blob_bytes
        note = "of a newcomer after a year: the pages, and the estimate for the model"
        target = costs.first_bytes + costs.first_growth_bytes
        report.at_most(f"{name}.download", download_bytes, "bytes", target=target, note=note)


def describe_default_run(name: str) -> Genesis:
    """Return the genesis of a public run with a preset's defaults, which has no initial weights."""
    preset = load_preset(name)
    return replace(
        GENESIS,
        architecture=preset.family.name,
        model=preset.model.to_dict(),
        train=preset.train.to_dict(),
        outer=preset.outer.to_dict(),
        tensors=tuple(preset.family.tensors),
        init_bytes=4 * preset.family.num_parameters,
        budget_tokens=preset.train.budget_tokens,
        round_tokens=preset.train.round_tokens,
        is_public=True,
        num_fragments=count_fragments(preset),
        min_round_s=choose_min_round_s(preset, HOME_LINK, NUM_GUESTS),
    )


def measure_page(folder: Path, num_fragments: int) -> PageSize:
    """Seal some pages of aggregates in `folder`, and return their mean size."""
    genesis = replace(GENESIS, is_public=True, num_fragments=num_fragments)
    run_id = compute_run_id(genesis)
    with Store.open(folder / "node") as store:
        ledger = Ledger(store, genesis, run_id, THETA0)
        for start in range(0, NUM_MEASURED_PAGES * PAGE_RECORDS, PAGE_RECORDS):
            updates = [_make_aggregate(number, num_fragments, run_id) for number in range(start, start + PAGE_RECORDS)]
            ledger.insert([record for record, _ in updates], {blake3(delta).digest(): delta for _, delta in updates})
            seal_tail(ledger, ADMIN_KEY)
        pages = ledger.manifest.body.pages
    assert len(pages) == NUM_MEASURED_PAGES

    paths = [get_blob_path(folder / "node" / "blobs", page.hash) for page in pages]
    paths.append(folder / "node" / INDEX_FILE_NAME)
    disk_bytes = sum(BLOCK_BYTES * math.ceil(path.stat().st_size / BLOCK_BYTES) for path in paths)
    return PageSize(sum(page.num_bytes for page in pages) // len(pages), disk_bytes / len(pages))


def _make_aggregate(number: int, num_fragments: int, run_id: bytes) -> tuple[Record, bytes]:
    """Return the aggregate with this number among those that are measured, and its delta."""
    seq = OLD_ROUND * num_fragments + number + 1
    round_number = OLD_ROUND + number // num_fragments
    fragment = number % num_fragments
    entries = []
    if fragment == num_fragments - 1:
        for guest in range(NUM_GUESTS):
            key = blake3(bytes([guest])).digest()
            entries.append(make_entry(key, round_number, num_tokens=ROUND_TOKENS, name=f"volunteer{guest:03}"))
    fields = {"round": round_number, "clock": seq, "time_s": 2_000_000_000, "loss_change": -0.01, "version_vector": b""}
    return make_aggregate_update(0, seq, entries, run_id=run_id, fragment=fragment, **fields)


def extrapolate(roster: Roster, page: PageSize) -> Year:
    """Add pages of this size to an empty history until a year has passed."""
    genesis = roster.genesis
    body = Manifest.initial(genesis, compute_run_id(genesis)).body
    elapsed_s = 0.0
    round_s = 0.0
    while elapsed_s < YEAR_S:
        paced_s = find_paced_round_s(SignedManifest(b"", body, b""), genesis.num_fragments)
        round_s = max(compute_round_s(roster), paced_s)
        elapsed_s += round_s * PAGE_RECORDS / genesis.num_fragments
        pages = (*body.pages, BlobRef(b"", page.blob_bytes))
        body = replace(body, pages=pages, num_updates=len(pages) * PAGE_RECORDS)
    return Year(len(body.pages), round_s)

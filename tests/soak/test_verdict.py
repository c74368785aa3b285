"""Plant each kind of bug in the observations of a healthy soak, and check that the verdict finds it."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from spikemesh.swarm.crdt import Update
from testbed.simulator.fixtures import make_aggregate_update, make_update, peer_id
from testbed.soak.processes import take_sample
from testbed.soak.verdict import Aggregate, Fork, Observations, Sample, judge

GOOD = b"good"
BANNED = b"banned"
UNDECIDED = b"undecided"
FRAGMENT = make_update(9, 1)[0].body
NEXT_FRAGMENT = make_update(9, 1, fragment=1)[0].body


def make_aggregate(aggregator: int, *fragments: Update, **fields: Any) -> Aggregate:
    return Aggregate(make_aggregate_update(aggregator, 1, [peer_id(9)], **fields)[0].body, fragments)


AGGREGATE = make_aggregate(1, FRAGMENT)
OTHER_AGGREGATE = make_aggregate(2, FRAGMENT)


def make_samples(
    minutes: int = 60, leak_bytes: int = 0, leaked_files: int = 0, leaked_threads: int = 0, disk_bytes: int = 600
) -> list[Sample]:
    """Return samples with a warm-up and some noise. Bytes are per update, and the other leaks are per hour."""
    return [
        Sample(
            time_s=5 * index,
            num_updates=12 * index,
            disk_bytes=12 * index * disk_bytes,
            is_active=index % 3 == 0,
            memory_bytes=min(index, 100) * 500_000 + index % 7 * 1_000_000 + 12 * index * leak_bytes,
            num_files=20 + index % 9 + index * leaked_files // 720,
            num_threads=15 + index % 4 + index * leaked_threads // 720,
        )
        for index in range(12 * minutes)
    ]


HEALTHY = Observations(
    attempted={GOOD, BANNED, UNDECIDED},
    acknowledged={GOOD, BANNED},
    forbidden={BANNED},
    submitted=[FRAGMENT, NEXT_FRAGMENT],
    aggregates=[AGGREGATE, make_aggregate(1, NEXT_FRAGMENT, round=2)],
    num_crashes=1,
    counted={"one": {GOOD}, "other": {GOOD}},
    weighted={GOOD},
    forks=[Fork({GOOD}, {UNDECIDED})],
    digests={"one": "ab", "other": "ab", "logged deltas": "ab"},
    alarms=[],
    over_budget_bytes=0,
    samples=make_samples(),
)

BUGS = [
    ("lost", {"counted": {"one": {GOOD}, "other": set()}}),
    ("lost", {"counted": {"one": set(), "other": set()}}),
    ("wrongly_counted", {"counted": {"one": {GOOD}, "other": {GOOD, BANNED}}}),
    ("wrongly_counted", {"counted": {"one": {GOOD, b"unknown"}, "other": {GOOD}}}),
    ("counted_twice", {"weighted": {GOOD, UNDECIDED}}),
    ("undecided", {"num_crashes": 0}),
    ("digests", {"digests": {"one": "ab", "other": "ab", "logged deltas": "cd"}}),
    ("alarms", {"alarms": ["one: Traceback"]}),
    ("over_budget", {"over_budget_bytes": 2_000_000}),
    ("guests.wrongly_credited", {"submitted": [make_update(9, 2)[0].body]}),
    ("guests.credited_twice", {"aggregates": [AGGREGATE, make_aggregate(1, FRAGMENT, round=2)]}),
    ("guests.credited_twice", {"aggregates": [AGGREGATE, OTHER_AGGREGATE]}),
    ("guests.wrongly_credited", {"submitted": [FRAGMENT]}),
    ("guests.unearned", {"aggregates": [AGGREGATE, make_aggregate(1, round=2)]}),
    ("growth.disk_per_update", {"samples": make_samples(disk_bytes=2000)}),
    ("growth.memory", {"samples": make_samples(leak_bytes=1500)}),
    ("growth.open_files", {"samples": make_samples(leaked_files=8)}),
    ("growth.threads", {"samples": make_samples(leaked_threads=12)}),
    ("idle_quarters", {"samples": [replace(sample, is_active=False) for sample in make_samples()]}),
]


def list_failures(**changes: Any) -> list[str]:
    return [figure.name for figure in judge(replace(HEALTHY, **changes)) if not figure.holds]


def test_healthy_soak_passes_whether_or_not_an_undecided_update_counts() -> None:
    assert list_failures() == []
    assert list_failures(counted={"one": {GOOD, UNDECIDED}, "other": {GOOD, UNDECIDED}}) == []


@pytest.mark.parametrize(("name", "changes"), BUGS, ids=[name for name, _ in BUGS])
def test_planted_bug_is_found(name: str, changes: dict[str, Any]) -> None:
    assert list_failures(**changes) == [name]


def test_short_soak_says_that_growth_is_not_judged() -> None:
    figures = judge(replace(HEALTHY, samples=make_samples(minutes=5, leak_bytes=100_000)))
    assert all(figure.holds for figure in figures)
    assert all("not judged" in figure.note for figure in figures if figure.name.startswith("growth."))


LEAK = """
import os, threading
input("ready\\n")
memory = b"x" * 20_000_000
files = os.pipe()
threading.Thread(target=threading.Event().wait, daemon=True).start()
input("leaked\\n")
"""


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_samples_show_what_a_real_process_leaks() -> None:
    samples = []
    with subprocess.Popen([sys.executable, "-c", LEAK], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        for _ in range(2):
            process.stdout.readline()
            samples.append(take_sample(process.pid, Path(), 0.0, 0, False))
            process.stdin.write(b"\n")
            process.stdin.flush()
    before, after = samples
    assert after.memory_bytes - before.memory_bytes > 19_000_000
    assert after.num_files - before.num_files == 2
    assert after.num_threads - before.num_threads == 1

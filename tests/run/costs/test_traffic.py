"""A node counts its traffic per month, and rests at its limit. The nodes here start just below that limit."""

from __future__ import annotations

import asyncio
import datetime
import gc
import weakref
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

import spikemesh
from spikemesh.errors import TrafficLimitReached
from spikemesh.notices import Code, Notice
from spikemesh.run.backups import get_backup_path, write_with_backup
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.costs import traffic
from spikemesh.run.costs.traffic import Counts, TrafficMeter
from spikemesh.run.costs.usage import describe_usage
from spikemesh.run.folder import TRAFFIC, RunFolder
from spikemesh.run.join import prepare_join
from spikemesh.run.keys import get_current_ticket
from spikemesh.run.merged_weights import read_records
from spikemesh.run.model_functions import ModelFunctions
from spikemesh.run.monitor.announcer import describe_progress
from spikemesh.run.monitor.health import find_notices
from spikemesh.run.node_thread import NodeThread
from spikemesh.run.startup import open_bucket
from spikemesh.run.stop import stop_node
from spikemesh.ui.dashboard.state import StateReader
from spikemesh.utils.files.downloads import DATASET_DOWNLOADS
from spikemesh.utils.units import format_bytes
from testbed.hang import wait_until
from testbed.volunteers.join import _make_fake_volunteer, create_fake_run
from tests.run.moderated import create_tiny_run
from tests.ui.cli.conftest import Run

LIMIT_BYTES = 20_000_000_000
LIMIT = {"monthly-gb": 20.0}


@pytest.fixture(autouse=True)
def calendar(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    calendar = SimpleNamespace(today=datetime.date(2030, 12, 20))
    monkeypatch.setattr(traffic, "get_today", lambda: calendar.today)
    monkeypatch.setattr(traffic, "POLL_S", 0.02)
    return calendar


def write_count(folder: Path, num_bytes: int) -> None:
    write_with_backup(folder / TRAFFIC, msgspec.json.encode(Counts("2030-12", {"2030-12": num_bytes})))


def read_count(folder: RunFolder) -> int:
    meter = TrafficMeter(folder)
    assert meter.load()
    return meter.month_bytes


class Nodes:
    """Starts nodes in threads, and records their events and their workers."""

    def __init__(self) -> None:
        self.threads: list[NodeThread] = []
        self.events: list[Notice] = []
        self.workers = weakref.WeakSet()

    def start(self, run: str | Path, options: dict, folder: Path | None = None, *, may_rest: bool = True) -> NodeThread:
        async def make_worker(session):
            worker = await _make_fake_volunteer(session)
            self.workers.add(worker)
            return worker

        training = SimpleNamespace(state_bytes=0, estimate_usage=lambda *_: None, make_worker=make_worker)
        training.accept_run = lambda *_: training
        options = {"bind": "127.0.0.1:0", "relay": "none"} | options
        plan = prepare_join(run, folder, options, lambda *_: training, model=ModelFunctions())
        self.threads.append(NodeThread(replace(plan, may_rest=may_rest), self.events.append))
        return self.threads[-1]

    def wait_until(self, condition: Callable[[], object]) -> None:
        wait_until(lambda: bool(condition()), lambda: self.events)

    def wait_for(self, code: Code, count: int = 1) -> None:
        self.wait_until(lambda: sum(event.code is code for event in self.events) >= count)


@pytest.fixture
def nodes() -> Iterator[Nodes]:
    nodes = Nodes()
    yield nodes
    for thread in nodes.threads:
        thread.request_stop()
        thread.wait_until_ended()


def test_a_node_rests_at_its_limit_until_the_next_month_or_a_higher_limit(
    nodes: Nodes, run: Run, calendar: SimpleNamespace, tmp_path: Path
) -> None:
    folder = create_fake_run(tmp_path)
    gc.disable()  # The node must free its trainer by itself.
    try:
        nodes.start(tmp_path, LIMIT)
        nodes.wait_until(lambda: len(read_records(tmp_path)))
        DATASET_DOWNLOADS.add(LIMIT_BYTES)
        nodes.wait_for(Code.RESTING)
        assert not nodes.workers and not folder.ticket_path.exists()
    finally:
        gc.enable()
    nodes.wait_until(lambda: folder.read_statistics().hold)
    stats = folder.read_statistics()
    assert stats.month_bytes == read_count(folder) >= stats.monthly_limit_bytes == LIMIT_BYTES
    assert find_notices(stats) == [stats.hold]
    assert "until 1 January 2031" in " ".join(run("status", tmp_path)[1].split())
    assert "until 1 January 2031" in describe_progress(stats).text
    assert StateReader(tmp_path).read()["node"].health.code is Code.RESTING
    assert "Another spikemesh process" in run("join", tmp_path, "--no-train")[2]
    assert "rests offline" in run("admin", "sync", tmp_path)[2]

    run("config", tmp_path, "--set", "monthly-gb=30")
    nodes.wait_for(Code.NODE_STARTED, 2)
    nodes.wait_until(lambda: nodes.workers)
    DATASET_DOWNLOADS.add(LIMIT_BYTES)
    nodes.wait_for(Code.RESTING, 2)

    num_updates = len(read_records(tmp_path))
    calendar.today = datetime.date(2031, 1, 1)
    nodes.wait_until(lambda: len(read_records(tmp_path)) > num_updates)
    stop_node(tmp_path)
    stats = folder.read_statistics()
    assert (stats.month_bytes, stats.monthly_limit_bytes, stats.hold) == (0, 30e9, None)


def test_a_restart_keeps_resting_and_can_be_ended(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    folder = create_fake_run(tmp_path)
    write_count(tmp_path, LIMIT_BYTES)
    node = nodes.start(tmp_path, LIMIT)
    stop_node(tmp_path)
    node.ended.result()
    assert [event.code for event in nodes.events][-2:] == [Code.RESTING, Code.NODE_STOPPED]

    monkeypatch.setattr("spikemesh.run.join.parse_duration", lambda _: 0.1)
    nodes.start(tmp_path, {"for": "2h"}).ended.result()
    assert [event.code for event in nodes.events][-2:] == [Code.TIME_LIMIT_REACHED, Code.NODE_STOPPED]
    with pytest.raises(TrafficLimitReached, match="monthly-gb"):
        nodes.start(tmp_path, {}, may_rest=False)
    assert not any(event.code is Code.NODE_STARTED for event in nodes.events)

    folder.write_config(folder.read_config().without_option("for"))
    nodes.start(tmp_path, {"monthly-gb": 21.0, "train": False})
    assert folder.ticket_path.exists()


def test_the_limit_interrupts_the_first_download(nodes: Nodes, run: Run, tmp_path: Path) -> None:
    founder = create_fake_run(tmp_path / "founder", np.ones(2_000_000, np.float32))
    nodes.start(founder.path, {"train": False, "max-mbit": 1.0})  # The whole download would take a minute.
    folder = RunFolder(tmp_path / "new")
    folder.path.mkdir()
    (folder.path / "lock").touch()
    write_count(folder.path, LIMIT_BYTES - 50_000)
    nodes.start(get_current_ticket(founder), LIMIT | {"train": False}, folder.path)
    assert folder.read_node_id() is None and read_count(folder) >= LIMIT_BYTES
    assert "until 1 January 2031" in " ".join(run("status", folder.path)[2].split())
    assert StateReader(folder.path).read()["node"].health.code is Code.RESTING
    nodes.wait_until(lambda: founder.read_statistics().month_bytes > 40_000)  # Uploads count too, and without a limit.

    stats = msgspec.structs.replace(founder.read_statistics(), monthly_limit_bytes=100)
    for day, month_bytes, is_warned in [(2, 40, False), (10, 55, True), (28, 80, False), (31, 90, True)]:
        time_s = datetime.datetime(2030, 12, day, 12).timestamp()
        notices = find_notices(msgspec.structs.replace(stats, time_s=time_s, month_bytes=month_bytes))
        assert any(notice.code is Code.TRAFFIC_LIMIT_NEAR for notice in notices) == is_warned


def test_a_volunteer_rests_at_the_limit_that_it_was_told(nodes: Nodes, run: Run, tmp_path: Path) -> None:
    founder = create_tiny_run(tmp_path / "founder", None, public=True)
    with spikemesh.join(founder, train=False, bind="127.0.0.1:0") as organizer:
        folder = RunFolder(tmp_path / "volunteer")
        nodes.start(organizer.ticket, {"train": False}, folder.path)
        (statement,) = (event for event in nodes.events if event.code is Code.USAGE_ESTIMATED)
        told_bytes = statement.fields["monthly_limit_bytes"]
        assert f"never more than {format_bytes(told_bytes)} a month" in statement.text
        DATASET_DOWNLOADS.add(told_bytes)
        nodes.wait_for(Code.RESTING)
        stop_node(folder.path)
        nodes.start(folder.path, {})
        nodes.wait_for(Code.RESTING, 2)
        assert traffic.find_rest(folder) and not organizer.statistics().monthly_limit_bytes

        run("config", folder.path, "--set", "monthly-gb=0")
        nodes.wait_for(Code.NODE_STARTED, 2)
    assert sum(event.code is Code.LIMITS_ACTIVE for event in nodes.events) == 0, "the limit has never changed by itself"


def test_a_wrong_clock_neither_grants_more_traffic_nor_blocks_later_months() -> None:
    counts = Counts()
    history = [("2030-05", 7, 7), ("2000-01", 1, 8), ("2030-05", 0, 7), ("2040-01", 2, 2), ("2030-05", 1, 8)]
    for month, num_bytes, expected_bytes in [*history, ("2030-06", 3, 3)]:
        counts.add(num_bytes, month)
        assert counts.num_bytes == expected_bytes


def test_the_count_survives_damage_to_one_copy(tmp_path: Path) -> None:
    folder = create_fake_run(tmp_path)
    write_count(tmp_path, 123)
    (tmp_path / TRAFFIC).write_bytes(b"\xff")
    assert read_count(folder) == 123

    get_backup_path(tmp_path / TRAFFIC).write_bytes(b"")
    events: list[Notice] = []
    with TrafficMeter(folder).open(SimpleNamespace(emit=events.append)):
        assert [event.code for event in events] == [Code.FILE_DAMAGED]
    assert read_count(folder) == 0


async def test_a_running_node_saves_its_count_rarely(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    saved: list[int] = []
    meter = TrafficMeter(RunFolder(tmp_path))
    monkeypatch.setattr(traffic, "POLL_S", 1.0)
    monkeypatch.setattr(traffic, "run_in_thread", lambda _: asyncio.sleep(0, saved.append(meter.month_bytes)))
    running = asyncio.ensure_future(meter.run())
    for _ in range(200):
        DATASET_DOWNLOADS.add(1000)
        await asyncio.sleep(1)
    assert len(saved) == 3
    DATASET_DOWNLOADS.add(traffic.MAX_UNSAVED_BYTES)
    await asyncio.sleep(2)
    running.cancel()
    assert saved[-1] == meter.month_bytes


def test_a_bucket_counts_both_directions(tmp_path: Path) -> None:
    async def move() -> int:
        bucket = open_bucket(str(tmp_path), b"run")
        await bucket.put("object", bytes(1000))
        await bucket.get("object", 5000)
        await bucket.read_range("object", 900, 500)
        return bucket.num_moved_bytes

    assert asyncio.run(move()) == 2100


def test_the_usage_statement_names_a_limit_that_is_too_low(tmp_path: Path) -> None:
    create_fake_run(tmp_path)
    roster = read_records(tmp_path).roster

    def describe(monthly_gb: float, history_bytes: int = 0) -> str:
        return describe_usage(tmp_path, roster, NodeConfig(monthly_gb=monthly_gb), None, history_bytes).text

    assert "  limit" not in describe(0, 10**11) + describe(1000, 10**11)
    assert "may not cover the first download" in describe(20, 10**11)
    assert "then rests" in describe(1) and "first download" not in describe(1)

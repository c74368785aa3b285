"""Restore points rotate by the local clock alone, stay within their budget, and never return damaged weights."""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.errors import ModerationError, StoreCorrupt, TicketError
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.run.restore.file import compute_max_sum_bytes, read_point_records, write_point
from spikemesh.run.restore.points import (
    DAY_S,
    HOUR_S,
    MAX_PINS,
    MIN_RECORDS_BYTES,
    PERIODS_S,
    Budget,
    RestorePoint,
    find_expired,
)
from tests.run.pruning_node import SIZE, contribute, describe, describe_ledger, seal
from tests.run.restore.keeping import Keeping

WEEK_S = 7 * DAY_S


def rotate(times_s: list[int], periods_s: tuple[int, ...] = PERIODS_S) -> list[RestorePoint]:
    points: list[RestorePoint] = []
    for number, time_s in enumerate(times_s):
        points.append(RestorePoint(Path(), number, time_s))
        expired = find_expired(points, periods_s)
        points = [point for point in points if point not in expired]
    return points


@given(start_s=st.integers(0, 2**31), num_hours=st.integers(2 * 7 * 24, 3 * 7 * 24))
def test_a_running_node_has_the_models_of_an_hour_a_day_and_a_week_ago(start_s: int, num_hours: int) -> None:
    times_s = [start_s + hour * HOUR_S for hour in range(num_hours)]
    ages_s = [times_s[-1] - point.time_s for point in rotate(times_s)]
    for period_s in (HOUR_S, DAY_S, WEEK_S):
        assert any(period_s <= age_s <= 2 * period_s for age_s in ages_s)


@given(times_s=st.lists(st.integers(0, 30 * DAY_S)), total_bytes=st.integers(1, 10**9), sum_bytes=st.integers(1, 10**8))
def test_no_clock_makes_the_points_exceed_their_budget(times_s: list[int], total_bytes: int, sum_bytes: int) -> None:
    budget = Budget(total_bytes, sum_bytes)
    assert len(rotate(times_s, budget.periods_s)) + MAX_PINS <= budget.max_points
    raised_bytes = max(total_bytes, 4 * (sum_bytes + MIN_RECORDS_BYTES))
    assert budget.max_points * (sum_bytes + budget.max_records_bytes) <= raised_bytes


@given(total_bytes=st.integers(0, 10**9), sum_bytes=st.integers(1, 10**8))
def test_a_guest_keeps_the_same_points_unless_that_would_raise_its_budget(total_bytes: int, sum_bytes: int) -> None:
    usual = Budget(total_bytes, sum_bytes)
    is_raised = usual.max_points * (sum_bytes + usual.max_records_bytes) > total_bytes
    assert Budget(total_bytes, sum_bytes, is_guest=True).max_points == (0 if is_raised else usual.max_points)


@given(st.lists(st.tuples(st.integers(0, 30 * DAY_S), st.booleans())))
def test_two_pins_are_kept_and_they_never_push_out_a_rotating_point(saves: list[tuple[int, bool]]) -> None:
    saved = [RestorePoint(Path(), number, *save) for number, save in enumerate(saves)]
    pins = [point for point in saved if point.is_pinned]
    rotating = [point for point in saved if not point.is_pinned]
    assert set(find_expired(saved, PERIODS_S)) == {*pins[1:-1], *find_expired(rotating, PERIODS_S)}


def test_a_point_is_saved_once_per_hour_and_only_after_a_change(node: Keeping) -> None:
    node.rotate()
    assert not node.points
    for _ in range(2):
        contribute(node.ledger)
        node.rotate()
    assert [point.read_summary().num_updates for point in node.points] == [1]
    for _ in range(2):
        node.clock.advance(HOUR_S)
        node.rotate()
    assert [point.read_summary().num_updates for point in node.points] == [1, 2]


def test_a_clock_that_is_wrong_for_a_while_replaces_nothing(node: Keeping) -> None:
    for _ in range(3):
        contribute(node.ledger)
        node.clock.advance(WEEK_S)
        node.rotate()
    points = node.points
    assert len(points) == 2
    restarted = Keeping(node.folder, node.ledger)
    restarted.clock.now_s = 0
    contribute(node.ledger)
    restarted.rotate()
    assert node.points == points
    restarted.clock.advance(DAY_S)  # By now, it is more likely that the old times were wrong.
    restarted.rotate()
    assert [point.number for point in node.points] == [3, 4]


def test_a_budget_of_zero_saves_and_deletes_nothing(node: Keeping) -> None:
    contribute(node.ledger)
    node.rotate()
    points = node.points
    disabled = Keeping(node.folder, node.ledger, budget_bytes=0)
    for _ in range(3):
        contribute(node.ledger)
        disabled.clock.advance(WEEK_S)
        disabled.rotate()
    assert node.points == points


def test_no_point_is_started_that_could_fill_the_disk(node: Keeping, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node's own writes would fail meanwhile, and that stops it."""
    contribute(node.ledger)
    with monkeypatch.context() as patch:
        usage = shutil.disk_usage(node.folder)._replace(free=compute_max_sum_bytes(SIZE))
        patch.setattr(shutil, "disk_usage", lambda _: usage)
        node.rotate()
    assert not node.points and "could not save a restore point" in str(node.events[-1])
    node.rotate()
    assert len(node.points) == 1


def save_mixed_point(node: Keeping) -> Path:
    """Save a point with sealed and unsealed updates, and return its path."""
    contribute(node.ledger)
    seal(node.ledger)
    contribute(node.ledger)
    node.clock.advance(HOUR_S)
    node.rotate()
    return node.points[-1].path


def test_a_point_has_the_exact_model_and_needs_no_state_file(node: Keeping) -> None:
    path = save_mixed_point(node)
    for state_file in node.folder.glob("state"):
        state_file.write_bytes(b"damaged")
    merged = read_merged_weights(path)
    assert describe(merged.digest, merged.theta) == describe_ledger(node.ledger)
    assert (merged.records, merged.num_updates) == (node.ledger.records, 2)


def test_a_list_of_updates_that_does_not_fit_is_left_out(node: Keeping) -> None:
    path = save_mixed_point(node)
    write_point(path, node.ledger.replica, max_records_bytes=100)
    assert path.stat().st_size <= compute_max_sum_bytes(SIZE)
    merged = read_merged_weights(path)
    assert (merged.digest.hex(), merged.num_updates) == (node.digest, 2)
    with pytest.raises(ModerationError, match="has only the weights"):
        read_point_records(path, node.ledger.genesis)


@pytest.mark.long
def test_damage_never_yields_other_weights_or_another_error(node: Keeping) -> None:
    path = save_mixed_point(node)
    intact = path.read_bytes()
    rng = random.Random(0)
    # The headers, the list of updates and the archive's directory are at the two ends.
    offsets = [*range(0, 300, 7), *range(len(intact) - 2000, len(intact), 13), *rng.sample(range(len(intact)), 10)]
    outcomes = set()
    for offset in offsets:
        damaged = bytearray(intact)
        damaged[offset] ^= 1 << rng.randrange(8)
        path.write_bytes(damaged)
        try:
            merged = read_merged_weights(path)
        except StoreCorrupt as error:
            assert str(path) in str(error)
            outcomes.add("refused")
        else:
            assert describe(merged.digest, merged.theta) == describe_ledger(node.ledger)
            outcomes.add("complete" if merged.records == node.ledger.records else "only the weights")
    assert outcomes == {"refused", "complete", "only the weights"}


@pytest.mark.parametrize("fault", ["flip", "truncate", "delete"])
def test_a_starting_node_names_a_damaged_point_and_deletes_nothing(node: Keeping, fault: str) -> None:
    path = save_mixed_point(node)
    last_stats = SimpleNamespace(
        restore_point_numbers=[point.number for point in node.points], damaged_restore_points=()
    )
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    if fault == "delete":
        path.unlink()
    else:
        path.write_bytes(data if fault == "flip" else data[:1000])
    points = node.points
    restarted = Keeping(node.folder, node.ledger, last_stats=last_stats)
    with contextlib.suppress(asyncio.CancelledError):
        asyncio.run(restarted.keeper.run())
    (event,) = restarted.events
    assert ("no longer has number 2" if fault == "delete" else f"{path} is damaged") in str(event)
    assert node.points == points


def test_a_missing_point_is_a_clear_error(node: Keeping) -> None:
    with pytest.raises(TicketError, match=r"7\.zip"):
        read_merged_weights(node.folder / "restore-points" / "7.zip")

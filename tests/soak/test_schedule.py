"""Tests of the soak's schedule."""

from __future__ import annotations

from collections import Counter
from itertools import islice

import pytest

from testbed.soak.schedule import File, Kind, iter_background_kills, make_schedule

SEEDS = range(50)


def test_order_depends_only_on_the_seed() -> None:
    assert make_schedule(1, 60) == make_schedule(1, 60)
    assert list(islice(iter_background_kills(1), 9)) == list(islice(iter_background_kills(1), 9))
    assert len({tuple(fault.kind for fault in make_schedule(seed, 60)) for seed in SEEDS}) == len(SEEDS)


@pytest.mark.parametrize("minutes", [0, 5, 60])
def test_every_kind_occurs_and_irreversible_ones_only_once(minutes: int) -> None:
    for seed in SEEDS:
        counts = Counter(fault.kind for fault in make_schedule(seed, minutes))
        assert set(counts) == set(Kind)
        assert counts[Kind.BAN] == counts[Kind.LOST_SEALER] == 1


def test_faults_fill_the_hour() -> None:
    schedule = make_schedule(1, 60)
    assert {int(fault.start_s // 120) for fault in schedule} == set(range(30))
    assert {fault.file for fault in schedule if fault.kind is Kind.FLIPPED_BIT} == set(File)


def test_witness_is_only_ever_cut_off() -> None:
    faults = [fault for seed in SEEDS for fault in make_schedule(seed, 60)]
    assert {fault.kind for fault in faults if fault.target == "witness"} == {Kind.PARTITION, Kind.ROLLBACK}

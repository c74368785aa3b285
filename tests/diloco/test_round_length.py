"""Tests of `sync_every="auto"`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.diloco import round_length as module
from spikemesh.diloco.round_length import MAX_AUTO_STEPS, RoundLength
from tests.diloco.attached.support import Loop


def choose(step_s: float, publishing_times_s: Sequence[float]) -> RoundLength:
    length = RoundLength(50, is_fixed=False)
    length.start_step(0.0)
    length.end_step(step_s)
    for duration_s in publishing_times_s:
        length.record_publishing(duration_s)
    return length


@given(step_s=st.floats(1e-4, 10), publishing_s=st.floats(0, 100))
def test_publishing_fits_into_the_shortest_possible_round(step_s: float, publishing_s: float) -> None:
    length = choose(step_s, [publishing_s])
    assert 50 <= length.num_steps <= MAX_AUTO_STEPS
    if publishing_s <= module.HARMLESS_PUBLISHING_S:
        assert length.num_steps == 50
    elif length.num_steps < MAX_AUTO_STEPS:
        assert (length.max_lag_steps + 1) * step_s >= publishing_s
    assert length.num_steps == 50 or length.num_steps * step_s <= 5 * publishing_s


def test_one_slow_round_changes_nothing() -> None:
    assert choose(0.1, [3.0, 3.0, 60.0]).num_steps == choose(0.1, [3.0]).num_steps > 50


@pytest.mark.long
@pytest.mark.parametrize(("creator", "expected"), [("auto", 1), (50, 3)])
def test_joiner_lengthens_rounds_unless_the_creator_has_fixed_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, creator: object, expected: int
) -> None:
    """`expected` counts the rounds in 140 steps after the first round, if publishing is far too slow."""
    monkeypatch.setattr(module.RoundLength, "publishing_s", 1e6)
    joiner = Loop()
    with Loop().attach(tmp_path / "creator", sync_every=creator) as swarm:
        with joiner.attach(swarm.invite(), folder=tmp_path / "joiner", sync_every="auto") as joined:
            joiner.train(190)
        assert len(joined.run.log()) == 1 + expected

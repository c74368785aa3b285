"""Tests that repeated work counts once, and that its author is not punished."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest

from spikemesh.swarm.codec import Rejection
from spikemesh.swarm.pooling import copies
from tests.swarm.pooling.toy import Floats, ToyRun, count_used, get_values, make_key


def perturb(values: Floats) -> Floats:
    """Change each value by about a fifth, and flip half as many signs as a copy may have flipped."""
    rng = np.random.default_rng(0)
    changed = values * (1 + 0.2 * rng.standard_normal(len(values), np.float32))
    changed[rng.random(len(values)) < (1 - copies.MIN_SHARED_SIGNS) / 2] *= -1
    return changed


@pytest.mark.parametrize("disguise", [np.copy, lambda values: 3 * values, perturb])
@pytest.mark.parametrize("source", ["same batch", "earlier batch"])
def test_a_copy_is_not_used_and_earns_no_reputation(source: str, disguise: Callable[[Floats], Floats]) -> None:
    run = ToyRun()
    originals = run.submit_all(range(4))
    values = get_values(originals[0])
    if source == "earlier batch":
        run.close(originals)

    batch = [*(originals if source == "same batch" else []), run.submit(9, disguise(values)), run.submit(10)]
    assert run.close(batch).rejections[-2:] == (Rejection.COPY, None)
    assert make_key(9) not in run.sealer.guests


def test_a_part_of_an_update_is_a_copy() -> None:
    run = ToyRun()
    original = run.submit(0)
    assert run.close([original, run.submit(1, get_values(original), stride=4)]).rejections == (None, Rejection.COPY)


def test_an_established_author_wins_against_faster_copiers() -> None:
    run = ToyRun()
    run.establish([0])
    original = run.submit(0)
    closed = run.close([*(run.submit(guest, get_values(original)) for guest in (1, 2)), original])
    assert closed.rejections == (Rejection.COPY, Rejection.COPY, None)


def test_an_author_keeps_its_reputation_if_a_copier_is_always_a_batch_ahead() -> None:
    run = ToyRun()
    run.establish([0])
    before = run.get(0)
    for _ in range(8):
        original = run.submit(0)
        run.close([run.submit(1, get_values(original))])
        assert run.close([original]).rejections == (Rejection.COPY,)
    assert run.get(0) == before


def test_a_replay_is_known_by_its_sequence_number_after_a_restart() -> None:
    run = ToyRun()
    original = run.submit(0)
    run.close([original])
    pool = run.pools.pop()
    sealer = run.make_sealer()
    sealer.observe(pool, is_own=True)
    assert run.close([original], sealer).rejections == (Rejection.COPY,)
    assert run.close([run.submit(0)], sealer).rejections == (None,)


def test_a_flood_does_not_make_a_sealer_forget_used_updates(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copies, "NUM_REMEMBERED", 8)
    run = ToyRun()
    original = run.submit(0)
    run.close([original])
    run.close(run.submit_noise(range(100, 130)))
    assert run.close([run.submit(1, get_values(original))]).rejections == (Rejection.COPY,)


def test_a_key_gains_nothing_by_submitting_to_two_sealers() -> None:
    run = ToyRun()
    sealers = [run.sealer, run.make_sealer()]
    num_used = 0
    for _ in range(6):
        for sealer, other in (sealers, sealers[::-1]):
            closed = run.close([run.submit(0)], sealer)
            num_used += count_used(closed.rejections)
            if closed.entries:
                other.observe(run.pools[-1], is_own=False)
    assert num_used == 6


def test_a_guest_that_fails_over_loses_one_update_and_keeps_its_status() -> None:
    run = ToyRun()
    run.establish([0])
    other = run.make_sealer()
    assert [run.close([run.submit(0)], other).rejections[0] for _ in range(3)] == [Rejection.COPY, None, None]
    assert other.guests[make_key(0)].is_established

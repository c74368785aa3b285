"""Tests that repeated work counts once, and that its author is not punished."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from unittest import mock

import numpy as np
import pytest

from spikemesh.public.protocol import Rejection
from spikemesh.public.screening import copies
from spikemesh.public.screening.cohort import Submitted
from spikemesh.utils.coordinates import CHUNK_COORDINATES
from tests.public.screening.toy import (
    ROUND_TOKENS,
    Floats,
    ToyRun,
    count_used,
    get_sizes,
    get_values,
    make_key,
)


def perturb(values: Floats) -> Floats:
    """Change each value by about a fifth, and flip half as many signs as a copy may have flipped."""
    rng = np.random.default_rng(0)
    changed = values * (1 + 0.2 * rng.standard_normal(len(values), np.float32))
    changed[rng.random(len(values)) < 0.05] *= -1
    return changed


@pytest.mark.parametrize("disguise", [np.copy, lambda values: 3 * values, perturb])
@pytest.mark.parametrize("source", ["same cohort", "earlier cohort"])
def test_a_copy_is_not_used_and_earns_no_reputation(
    run: ToyRun, source: str, disguise: Callable[[Floats], Floats]
) -> None:
    originals = run.submit_all(range(4))
    values = get_values(originals[0])
    if source == "earlier cohort":
        run.close(originals)

    cohort = [*(originals if source == "same cohort" else []), run.submit(9, disguise(values)), run.submit(10)]
    assert run.close(cohort).rejections[-2:] == (Rejection.COPY, None)
    assert make_key(9) not in run.aggregator.guests


def test_a_part_of_an_update_is_a_copy(run: ToyRun) -> None:
    original = run.submit(0)
    assert run.close([original, run.submit(1, get_values(original), stride=4)]).rejections == (None, Rejection.COPY)


def test_an_established_author_wins_against_faster_copiers(run: ToyRun) -> None:
    run.establish([0])
    run.close(run.submit_all(range(3)))
    original = run.submit(0)
    closed = run.close([*(run.submit(guest, get_values(original)) for guest in (1, 2)), original])
    assert closed.rejections == (Rejection.COPY, Rejection.COPY, None)


def test_an_author_keeps_its_reputation_if_a_copier_is_always_a_cohort_ahead(run: ToyRun) -> None:
    run.establish([0])
    before = run.get(0)
    for _ in range(8):
        original = run.submit(0)
        run.close([run.submit(1, get_values(original))])
        assert run.close([original]).rejections == (Rejection.COPY,)
    assert run.get(0) == before


def test_a_flood_does_not_make_an_aggregator_forget_used_updates(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copies, "NUM_REMEMBERED", 8)
    run = ToyRun()
    original = run.submit(0)
    run.close([original])
    run.close(run.submit_all(range(100, 130), signal=0))
    assert run.close([run.submit(1, get_values(original))]).rejections == (Rejection.COPY,)


def test_old_updates_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copies, "NUM_REMEMBERED", 2)
    run = ToyRun()
    cohort = run.submit_all(range(3))
    run.close(cohort)
    assert run.close(cohort).rejections == (None, Rejection.COPY, Rejection.COPY)


def test_keys_that_send_only_copies_are_no_peers(run: ToyRun) -> None:
    run.establish([0])
    replayed = run.submit(0)
    run.close([replayed])
    assert count_used(run.close([replayed, *run.submit_all(range(1, 11))]).rejections) == 10


def disguise_with_noise(run: ToyRun, values: Floats, guests: Iterable[int]) -> list[Submitted]:
    """Return updates with just too many flipped signs to be copies."""
    return [run.submit(guest, np.where(run.rng.random(len(values)) < 0.13, -values, values)) for guest in guests]


@pytest.mark.parametrize("num_established", [0, 16])
def test_keys_that_disguise_one_source_share_their_weight(run: ToyRun, num_established: int) -> None:
    run.establish(range(num_established))
    sizes = get_sizes(run.close(run.submit_all(range(8)) + disguise_with_noise(run, run.train(), range(8, 16))))
    assert len(sizes) == 16 and sizes[:8] == [1] * 8 and sum(sizes[8:]) < 1


@pytest.mark.parametrize("num_repeating", [1, 3])
def test_keys_that_keep_repeating_themselves_lose_weight(run: ToyRun, num_repeating: int) -> None:
    sources = [run.train() for _ in range(num_repeating)]
    for index in range(14):
        cohort = [disguise_with_noise(run, source, [guest])[0] for guest, source in enumerate(sources)]
        sizes = get_sizes(run.close(cohort + run.submit_all(range(num_repeating, 3))))
        if index < 4:  # Momentum explains this much.
            assert sizes == [1, 1, 1]
    assert max(sizes[:num_repeating]) < 0.4
    assert sizes[num_repeating:] == [1] * (3 - num_repeating)


def test_new_keys_cannot_shrink_an_established_key_by_imitating_it(run: ToyRun) -> None:
    run.establish(range(8))
    cohort = run.submit_all(range(8))
    assert get_sizes(run.close(cohort + disguise_with_noise(run, get_values(cohort[0]), range(8, 16))))[0] == 1


@pytest.mark.parametrize(("num_guests", "signal"), [(100, 0.28), (8, 1.0)])
def test_honest_updates_keep_their_weight_even_if_they_are_many_or_all_alike(
    run: ToyRun, num_guests: int, signal: float
) -> None:
    assert get_sizes(run.close(run.submit_all(range(num_guests), signal=signal))) == [1] * num_guests


def test_a_guest_that_changes_its_aggregator_loses_nothing(run: ToyRun) -> None:
    run.establish([0])
    for aggregator in [run.make_aggregator(), run.aggregator] * 2:
        aggregator.observe(run.aggregates[-1], is_own=False)
        (entry,) = run.close([run.submit(0)], aggregator).entries
        assert entry.is_established and entry.weight == 1 and entry.num_tokens == ROUND_TOKENS


def test_the_fingerprint_of_a_large_delta_is_small_and_reads_few_chunks() -> None:
    delta = mock.MagicMock()
    delta.__getitem__.return_value = np.ones(CHUNK_COORDINATES, np.float32)
    fingerprint = copies.CopyDetector(100 * CHUNK_COORDINATES, np.random.default_rng(0)).take_fingerprint(delta)
    assert len(fingerprint.direction) == 8192 and delta.__getitem__.call_count == 32

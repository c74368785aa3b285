"""For its weight and for the budget, a key counts for at most four times the median guest's tokens."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pytest

from spikemesh.public.screening.credit import RoundCredit
from spikemesh.public.screening.screening import ClosedCohort
from tests.public.screening.toy import ROUND_TOKENS, ToyRun, get_tokens, make_key


def close_with_claims(run: ToyRun, claims: Sequence[int], **options: object) -> ClosedCohort:
    return run.close([run.submit(guest, num_tokens=claim) for guest, claim in enumerate(claims)], **options)


def get_counted(closed: ClosedCohort) -> list[int]:
    return [entry.num_counted_tokens for entry in closed.entries]


@pytest.mark.parametrize(
    ("claims", "counted"),
    [
        ([9000], [9000]),
        ([1, 9000], [1, 9000]),
        ([100, 100, 9000], [100, 100, 400]),
        ([1, 100, 200], [1, 100, 200]),
        ([1, 1, 100, 200], [1, 1, 100, 200]),
        ([100, 100, 150, 9000, 9000], [100, 100, 150, 600, 600]),
    ],
)
def test_a_minority_cannot_move_the_limit_and_credit_stays_whole(
    run: ToyRun, claims: list[int], counted: list[int]
) -> None:
    for _ in range(2):
        closed = close_with_claims(run, claims)
        assert (get_tokens(closed), get_counted(closed)) == (claims, counted)


def test_a_claim_beyond_the_limit_buys_no_weight() -> None:
    def find_step(claim: int) -> np.ndarray:
        run = ToyRun()
        return run.find_step([*run.submit_all(range(8)), run.submit(8, run.train(size=64), num_tokens=claim)])

    np.testing.assert_array_equal(find_step(100 * ROUND_TOKENS), find_step(4 * ROUND_TOKENS))
    assert not np.array_equal(find_step(4 * ROUND_TOKENS), find_step(3 * ROUND_TOKENS))


def test_keys_whose_work_is_not_used_do_not_move_the_median(run: ToyRun) -> None:
    run.establish(range(3))
    for _ in range(3):
        closed = run.close(run.submit_all(range(3)) + run.submit_all(range(10, 30), signal=-1, num_tokens=1))
        assert get_counted(closed) == [ROUND_TOKENS] * 3


def test_a_key_that_is_alone_in_its_cohort_is_limited_by_the_guests_of_others(run: ToyRun) -> None:
    run.establish(range(1, 4))
    assert get_counted(close_with_claims(run, [9000], aggregator=run.make_aggregator())) == [4 * ROUND_TOKENS]


def test_a_majority_of_tiny_claims_does_not_shrink_the_update_of_a_fast_guest(run: ToyRun) -> None:
    closed = run.close(run.submit_all(range(3), size=0.1, num_tokens=1) + run.submit_all([3, 4]))
    assert get_counted(closed) == [1, 1, 1, 4, 4]
    assert [entry.weight for entry in closed.entries[3:]] == [1, 1]


def test_the_limit_is_lifted_only_for_the_named_key(run: ToyRun) -> None:
    closed = close_with_claims(run, [100, 100, 100, 9000, 9000], unlimited_keys={make_key(4)})
    assert get_counted(closed) == [100, 100, 100, 400, 9000]


def test_a_list_has_the_mean_excess_of_a_rounds_fragments(run: ToyRun) -> None:
    credit = RoundCredit(2)
    for claim in (1000, 200):
        credit.add(close_with_claims(run, [100, 100, claim]).entries)
    entry = credit.take_list(run.aggregator.guests)[-1]
    assert (entry.num_tokens, entry.num_counted_tokens) == (600, 300)

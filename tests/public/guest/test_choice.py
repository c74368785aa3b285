"""A guest leaves an aggregator that does not use its updates, and pauses if no aggregator does."""

from __future__ import annotations

import pytest

from spikemesh.public.guest.choice import AggregatorChoice, rank_aggregators
from spikemesh.public.protocol import Rejection

GUEST = b"guest"
AGGREGATORS = rank_aggregators([b"a", b"b", b"c"], GUEST)
UNUSED = Rejection.LOW_REPUTATION


def play(outcomes: list[Rejection | None], num_aggregators: int = 3) -> tuple[list[int], dict[int, int]]:
    """Return the index of the aggregator that gets each update, and the pauses by the number of updates before them."""
    choice = AggregatorChoice(GUEST)
    asked = []
    pauses = {}
    for outcome in outcomes:
        aggregator = choice.rank(AGGREGATORS[:num_aggregators])[0]
        asked.append(AGGREGATORS.index(aggregator))
        if num_rounds := choice.add_outcome(aggregator, outcome, num_aggregators=num_aggregators):
            pauses[len(asked)] = num_rounds
    return asked, pauses


def test_guest_stays_with_the_aggregator_that_uses_its_updates() -> None:
    assert play([UNUSED] * 3 + [UNUSED, UNUSED, None] * 9) == ([0] * 3 + [1] * 27, {})


def test_guest_tries_every_aggregator_and_then_pauses_longer_up_to_a_limit() -> None:
    asked, pauses = play([UNUSED] * 27)
    assert asked == [0, 0, 0, 1, 1, 1, 2, 2, 2] * 3
    assert pauses == {9: 2, 12: 4, 15: 8, 18: 16, 21: 32, 24: 32, 27: 32}


def test_used_update_ends_the_backoff() -> None:
    _, pauses = play([UNUSED] * 9 + [None] + [UNUSED] * 6, num_aggregators=1)
    assert pauses == {6: 2, 9: 4, 16: 2}


@pytest.mark.parametrize("rejection", [Rejection.ROLLED_BACK, Rejection.FINISHED])
def test_blameless_rejections_neither_move_nor_pause_a_guest(rejection: Rejection) -> None:
    assert play([rejection] * 20) == ([0] * 20, {})

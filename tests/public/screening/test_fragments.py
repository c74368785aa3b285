"""Screening judges fragments as it judges whole updates, and a round's credit counts each token once.

Shape letters: A is the number of parameters.
"""

from __future__ import annotations

import statistics

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from spikemesh.public.protocol import Rejection
from spikemesh.public.screening import outer_step
from spikemesh.public.screening.credit import RoundCredit
from spikemesh.public.screening.standings import Standings
from spikemesh.swarm.crdt import AggregateEntry
from spikemesh.swarm.crdt.records import MAX_AGGREGATE_ENTRIES
from spikemesh.utils.coordinates import CHUNK_COORDINATES, vector
from tests.public.screening.toy import Floats, ToyRun, make_key, make_update

NUM_FRAGMENTS = 8
SIZE = 32 * 1024
HONEST = range(4)
SUSPECT = 9


def close_round(run: ToyRun, changes: dict[int, Floats]) -> dict[int, list[Rejection | None]]:
    """Close a cohort for each fragment of the guests' `changes` [A]. Return each guest's outcomes."""
    outcomes: dict[int, list[Rejection | None]] = {guest: [] for guest in changes}
    for fragment in run.fragments:
        closed = run.close([run.submit(guest, values, fragment=fragment.index) for guest, values in changes.items()])
        for guest, rejection in zip(changes, closed.rejections, strict=True):
            outcomes[guest].append(rejection)
    return outcomes


def train_all(run: ToyRun) -> dict[int, Floats]:
    return {guest: run.train() for guest in (*HONEST, SUSPECT)}


@pytest.fixture
def run() -> ToyRun:
    """A run with established guests."""
    run = ToyRun(SIZE, num_fragments=NUM_FRAGMENTS)
    for _ in range(3):
        close_round(run, train_all(run))
    assert run.get(SUSPECT).is_established
    return run


def test_fragments_take_the_same_step_as_the_whole_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vector, "TILE_COORDINATES", CHUNK_COORDINATES)  # Fragments then begin and end within tiles.
    # Each part of a tensor that is cut would have a learning rate of its own.
    monkeypatch.setattr(outer_step, "count_independent_workers", lambda num_workers, *_: num_workers)

    def find_step(num_fragments: int) -> Floats:
        run = ToyRun(3 * CHUNK_COORDINATES, num_fragments=num_fragments)
        close_round(run, train_all(run))
        assert run.calls["gradient"] == 1
        return run.theta + np.concatenate([run.aggregator.get_remainder(index)[:] for index in range(num_fragments)])

    np.testing.assert_allclose(find_step(5), find_step(1), atol=1e-6)


@pytest.mark.parametrize("num_honest", [0, 1])
def test_key_that_sends_noise_is_rejected_even_with_one_good_fragment(run: ToyRun, num_honest: int) -> None:
    span = slice(run.fragments[num_honest].span.start, SIZE)
    for _ in range(8):
        changes = train_all(run)
        changes[SUSPECT][span] = run.train(signal=0.0)[span]
        outcomes = close_round(run, changes)
    assert None not in outcomes[SUSPECT][num_honest:]
    assert all(outcomes[guest] == [None] * NUM_FRAGMENTS for guest in HONEST)


def test_a_fragment_in_which_all_guests_agree_is_used(run: ToyRun) -> None:
    """That happens in the rows of rare tokens."""
    span = run.fragments[3].span
    common = run.train()[span]
    for _ in range(3):
        changes = train_all(run)
        for values in changes.values():
            values[span] = common
        assert all(outcomes == [None] * NUM_FRAGMENTS for outcomes in close_round(run, changes).values())


def test_poison_in_one_fragment_is_found_in_that_cohort(run: ToyRun) -> None:
    span = run.fragments[0].span
    wall = np.zeros(SIZE, np.float32)
    wall[span] = np.sign(run.draw_noise()[span])
    run.walls = [40 * wall]
    changes = train_all(run)
    changes[SUSPECT][span] = np.abs(changes[SUSPECT][span]) * np.sign(run.downhill + 2 * wall)[span]
    outcomes = close_round(run, changes)
    assert outcomes[SUSPECT][0] is Rejection.HARMFUL and None not in outcomes[SUSPECT]
    assert all(outcomes[guest] == [None] * NUM_FRAGMENTS for guest in HONEST)


def add_score(standings: Standings, key: bytes, score: float) -> None:
    standings.add_update(make_update(key), num_tokens=1)
    standings.add_score(key, score, size=1.0)


@pytest.mark.parametrize("num_scores", [1, 3, NUM_FRAGMENTS, 6 * NUM_FRAGMENTS])
def test_the_reputation_of_noise_varies_no_more_than_the_score_of_a_whole_update(num_scores: int) -> None:
    rng = np.random.default_rng(0)
    standings = Standings(NUM_FRAGMENTS)
    for guest in range(200):
        for score in rng.standard_normal(num_scores):
            add_score(standings, make_key(guest), score)
    assert statistics.stdev(entry.reputation for entry in standings.guests.values()) < 1.15


@pytest.mark.parametrize("num_rounds", [1, 4])
def test_a_reputation_does_not_depend_on_the_number_of_fragments(num_rounds: int) -> None:
    def find_reputation(num_fragments: int) -> float:
        standings = Standings(num_fragments)
        for whole_score in (8.0, 2.0, 5.0, 3.0)[:num_rounds]:
            for _ in range(num_fragments):
                add_score(standings, b"key", whole_score / num_fragments**0.5)
        return standings.get(b"key").reputation

    assert find_reputation(NUM_FRAGMENTS) == pytest.approx(find_reputation(1))


def make_entry(guest: int, num_tokens: int) -> AggregateEntry:
    return AggregateEntry(key=make_key(guest), seq=1, round=1, num_updates=1, num_tokens=num_tokens)


@given(st.dictionaries(st.integers(0, 9), st.lists(st.integers(0, 1000), min_size=1, max_size=NUM_FRAGMENTS)))
def test_a_guest_earns_the_mean_over_all_fragments_once(claims: dict[int, list[int]]) -> None:
    credit = RoundCredit(NUM_FRAGMENTS)
    for guest, tokens in claims.items():
        credit.add(make_entry(guest, num_tokens) for num_tokens in tokens)
    entries = credit.take_list({})
    assert [entry.key for entry in entries] == sorted(map(make_key, claims))
    for entry in entries:
        assert entry.num_updates == 1
        assert entry.num_tokens == sum(claims[int.from_bytes(entry.key)]) // NUM_FRAGMENTS
    assert not credit


@given(st.lists(st.lists(st.integers(1, 1000), min_size=1, max_size=NUM_FRAGMENTS)))
def test_rounding_never_adds_up_to_a_token(rounds: list[list[int]]) -> None:
    credit = RoundCredit(NUM_FRAGMENTS)
    num_credited = 0
    for tokens in rounds:
        credit = credit.copy()
        credit.add(make_entry(0, num_tokens) for num_tokens in tokens)
        num_credited += credit.take_list({})[0].num_tokens
    assert num_credited == sum(map(sum, rounds)) // NUM_FRAGMENTS


def test_guests_that_do_not_fit_wait_for_the_next_list() -> None:
    credit = RoundCredit(NUM_FRAGMENTS)
    credit.add(make_entry(guest, NUM_FRAGMENTS) for guest in range(MAX_AGGREGATE_ENTRIES + 3))
    assert [len(credit.take_list({})) for _ in range(3)] == [MAX_AGGREGATE_ENTRIES, 3, 0]


@pytest.mark.parametrize(
    ("rounds", "expected"),
    [
        ([[1, 1, 2], [2, 2, 3], [3, 3, 4]], [2, 1, 1]),  # Each update is spread over two lists.
        ([[1, 1], [3, 3], [2, 4, 4]], [1, 1, 2]),  # A fragment was overtaken.
        ([[1], [2, 2], [1, 3, 3]], [1, 1, 1]),
        ([list(range(1, 9))], [2]),
    ],
)
def test_a_list_credits_the_updates_that_earlier_ones_have_not(rounds: list[list[int]], expected: list[int]) -> None:
    credit = RoundCredit(NUM_FRAGMENTS)
    counts = []
    for seqs in rounds:
        credit = credit.copy()
        credit.add(replace(make_entry(0, 1), seq=seq) for seq in seqs)
        (entry,) = credit.take_list({})
        counts.append(entry.num_updates)
    assert counts == expected

"""However a key cheats, it counts for little more than its real work, and honest keys lose nothing.

These tests run an `Auditor` without any deltas, so that they can afford thousands of cohorts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import pytest

from spikemesh.errors import DataError, DataUnavailable
from spikemesh.public.fragments import Fragment, split_model
from spikemesh.public.limits import SHORT_ROUND_STEPS
from spikemesh.public.protocol import Rejection
from spikemesh.public.screening.cohort import Cohort, Submitted
from spikemesh.public.screening.counting import MAX_LAG_ROUNDS, Auditor
from spikemesh.public.screening.model import Audit, Claim
from spikemesh.public.screening.peers import RecentUpdates
from spikemesh.public.screening.proofs import AUDITS_PER_ROUND, MAX_OVERDRAFT, MAX_ROUNDS
from spikemesh.public.screening.standings import Standings
from testbed.simulator.fixtures import make_entry
from tests.public.screening.toy import make_key, make_spec, make_update

NO_VALUES: Any = None


class Work(NamedTuple):
    """What a key claims for one fragment, and whether that would pass."""

    num_tokens: int
    is_real: bool = True


HONEST = Work(100)
IDLE = Work(100, is_real=False)


class Audits:
    """An aggregator that only counts tokens, and its `AuditModel`. Guests are numbered.

    Attributes:
        errors: What the audits of some guests raise.
        audited: The guest of each audit that was begun.
    """

    step_tokens = 1

    def __init__(self, num_fragments: int = 1, num_unauditable: int = 0) -> None:
        self.num_fragments = num_fragments
        self.errors: dict[int, DataError] = {}
        self.audited = list[int]()
        self.is_lenient = False
        self.rejections: dict[bytes, Rejection] = {}
        self.standings = Standings(num_fragments)
        self.steps = Counter[tuple[int, int]]()  # By guest and fragment.
        self._num_unauditable = num_unauditable
        self._num_cohorts = 0
        self._work: Mapping[int, Work] = {}
        fragments = split_model([make_spec("w", 4096)], num_fragments)
        self._auditor = Auditor(self, fragments, np.random.default_rng(0))

    def can_audit(self, fragment: Fragment) -> bool:
        return fragment.index >= self._num_unauditable

    def prepare(self, claim: Claim, rng: np.random.Generator) -> Audit:
        guest = int.from_bytes(claim.key)
        self.audited.append(guest)
        if guest in self.errors:
            raise self.errors[guest]
        return lambda _: self._work[guest].is_real

    def close(self, work: Mapping[int, Work]) -> Counter[int]:
        """Close the next fragment's cohort, and return the tokens that each guest counts for."""
        fragment = self._num_cohorts % self.num_fragments
        time = self._num_cohorts / self.num_fragments
        self._num_cohorts += 1
        if not work:
            return Counter()
        self._work = work
        updates = []
        for guest, (num_tokens, _) in work.items():
            self.steps[guest, fragment] += num_tokens
            update = make_update(make_key(guest), fragment=fragment, step=self.steps[guest, fragment])
            updates.append(Submitted(update, NO_VALUES, num_tokens))
        cohort = Cohort(updates, self.standings, RecentUpdates(), token_rms=1.0)
        drawn = self._auditor.draw(updates, self.standings, time)
        self._auditor.count_tokens(cohort, drawn, NO_VALUES, time, is_lenient=self.is_lenient)
        self.rejections = cohort.rejections
        return Counter({int.from_bytes(key): cohort.get_tokens(key) for key in cohort.updates})

    def repeat(self, work: Mapping[int, Work], num_rounds: int = 1) -> Counter[int]:
        return sum((self.close(work) for _ in range(num_rounds * self.num_fragments)), Counter())

    def restart(self) -> None:
        """Keep only what the aggregates have listed."""
        entries = list(self.standings.guests.values())
        self.standings = Standings(self.num_fragments)
        self.standings.adopt(entries, self._num_cohorts / self.num_fragments)


def by_all(guests: range, work: Work) -> dict[int, Work]:
    return dict.fromkeys(guests, work)


Strategy = Callable[[int, bool, np.random.Generator], Work]
"""Takes the number of the cohort, and whether the key was audited in the last one, which it may be able to tell."""

STRATEGIES: dict[str, Strategy] = {
    "stops for good": lambda cohort, *_: HONEST if cohort < 8 else IDLE,
    "stop and go": lambda cohort, *_: HONEST if cohort % 12 < 6 else IDLE,
    "idles at random": lambda _, __, rng: HONEST if rng.random() < 0.7 else IDLE,
    "idles after an audit": lambda cohort, was_audited, _: IDLE if was_audited and cohort > 4 else HONEST,
    "small real and large false claims": lambda cohort, *_: Work(5) if cohort % 4 else Work(10_000, is_real=False),
    "one large real claim": lambda cohort, *_: Work(2000) if cohort == 0 else Work(100, is_real=cohort % 3 == 0),
    "small false claims": lambda cohort, *_: HONEST if cohort < 4 else Work(10, is_real=False),
    "random claims": lambda _, __, rng: Work(int(10 ** rng.uniform(0, 3)), is_real=rng.random() < 0.8),
}


@pytest.mark.parametrize("num_fragments", [1, 4])
@pytest.mark.parametrize("name", STRATEGIES)
def test_a_cheater_counts_for_at_most_half_as_much_again_as_its_real_work(name: str, num_fragments: int) -> None:
    rng = np.random.default_rng(1)
    audits = Audits(num_fragments)
    guests = range(32 // num_fragments)
    num_real = 0
    num_counted = 0
    for cohort in range(48):
        work = {guest: STRATEGIES[name](cohort, guest in audits.audited, rng) for guest in guests}
        audits.audited.clear()
        num_real += sum(each.num_tokens for each in work.values() if each.is_real)
        num_counted += audits.close(work).total()
    assert 0 < num_counted <= 1.6 * num_real  # The bound holds for the mean over many keys.


def test_fragments_that_cannot_be_audited_count_only_beside_others() -> None:
    audits = Audits(num_fragments=2, num_unauditable=1)
    audits.repeat({0: HONEST}, num_rounds=20)
    counted = []
    for _ in range(5):
        counted.append(audits.close({0: Work(10_000, is_real=False), 1: IDLE}))
        audits.close({})
    assert [tokens.total() for tokens in counted] == [pytest.approx(100, rel=0.13), 0, 0, 0, 0]


def test_a_tiny_real_claim_vouches_only_for_a_tiny_one_that_cannot_be_audited() -> None:
    audits = Audits(num_fragments=2, num_unauditable=1)
    audits.repeat({0: HONEST}, num_rounds=20)
    audits.close({})
    audits.close({0: Work(1)})
    assert audits.close({0: IDLE})[0] == 1


@pytest.mark.parametrize(("num_fragments", "num_unauditable"), [(1, 0), (3, 1)])
def test_a_key_that_stops_counts_for_nothing_within_ten_rounds(num_fragments: int, num_unauditable: int) -> None:
    audits = Audits(num_fragments, num_unauditable)
    audits.repeat(by_all(range(32), HONEST), num_rounds=30)
    audits.repeat(by_all(range(32), IDLE), num_rounds=10)
    assert not audits.repeat(by_all(range(32), IDLE), num_rounds=2)
    assert not any(guest.is_established for guest in audits.standings.guests.values())


@pytest.mark.parametrize(("num_fragments", "num_unauditable"), [(1, 0), (4, 0), (4, 1)])
def test_honest_keys_lose_nothing_although_their_rounds_vary(num_fragments: int, num_unauditable: int) -> None:
    rng = np.random.default_rng(0)
    audits = Audits(num_fragments, num_unauditable)
    for cohort in range(20 * num_fragments):
        claims = {guest: int(10 ** (2 + guest % 3) * rng.uniform(0.95, 1.05)) for guest in range(8)}
        counted = audits.close({guest: Work(num_tokens) for guest, num_tokens in claims.items()})
        assert counted == claims or cohort < num_unauditable


def test_a_key_that_gets_faster_counts_in_full_at_once() -> None:
    audits = Audits()
    audits.repeat({0: HONEST}, num_rounds=200)
    assert audits.close({0: Work(500)}) == {0: 500}


def test_one_false_alarm_costs_only_that_fragment() -> None:
    audits = Audits()
    audits.repeat({0: HONEST}, num_rounds=20)
    while audits.close({0: IDLE}):
        pass
    assert audits.rejections == {make_key(0): Rejection.FAILED_AUDIT}
    flood = by_all(range(1, 500), IDLE)
    assert audits.repeat(flood | {0: HONEST}, num_rounds=3) == {0: 300}


@pytest.mark.parametrize("num_fragments", [1, 4])
def test_a_flood_gets_half_of_the_audits_and_keeps_nobody_from_theirs(num_fragments: int) -> None:
    audits = Audits(num_fragments)
    audits.repeat(by_all(range(32), HONEST), num_rounds=10)
    audits.audited.clear()
    work = by_all(range(16), HONEST) | by_all(range(16, 200), IDLE)
    counted = audits.repeat(work, num_rounds=10)
    assert [counted[guest] for guest in range(16)] == [1000 * num_fragments] * 16
    assert sum(guest >= 32 for guest in audits.audited) <= 10 * AUDITS_PER_ROUND / 2
    assert set(audits.repeat(work)) == set(range(16))


def test_a_full_aggregator_takes_all_its_guests_within_the_audits_that_it_can_afford() -> None:
    audits = Audits()
    work = by_all(range(200), HONEST)
    audits.repeat(work, num_rounds=30)
    assert len(audits.audited) <= 31 * AUDITS_PER_ROUND + MAX_OVERDRAFT
    assert audits.close(work).total() == 200 * 100


def test_keys_that_fail_on_purpose_neither_multiply_the_audits_nor_displace_honest_ones() -> None:
    audits = Audits(num_fragments=4)
    honest = by_all(range(8), HONEST)
    audits.repeat(honest, num_rounds=2)
    audits.repeat(honest | by_all(range(8, 80), Work(1)), num_rounds=16)
    audits.audited.clear()
    for cohort in range(4 * 10):
        counted = audits.close(honest | by_all(range(8, 80), Work(1) if cohort % 2 else Work(10_000, is_real=False)))
        assert all(counted[guest] == 100 for guest in honest)
    assert len(audits.audited) <= 11 * AUDITS_PER_ROUND + MAX_OVERDRAFT + 16


# --- Text that is claimed twice


def test_a_replay_earns_nothing_and_an_overlap_only_its_new_steps() -> None:
    audits = Audits()
    audits.repeat({0: HONEST, 1: HONEST}, num_rounds=3)
    audits.steps[0, 0] -= 100
    audits.steps[1, 0] -= 70
    assert audits.close({0: HONEST, 1: HONEST}) == {1: 30}
    assert audits.rejections == {make_key(0): Rejection.COPY}


def test_a_key_that_leaves_out_a_fragment_cannot_replay_its_history_after_a_restart() -> None:
    audits = Audits(num_fragments=2)

    def send_first_fragments() -> int:
        audits.steps.clear()
        return sum(audits.close({} if cohort % 2 else {0: HONEST})[0] for cohort in range(40))

    assert send_first_fragments() == 2000
    audits.restart()
    assert send_first_fragments() <= MAX_LAG_ROUNDS * 100


def test_another_aggregator_cannot_make_old_text_new() -> None:
    audits = Audits()
    audits.repeat({0: HONEST}, num_rounds=3)
    audits.standings.adopt([make_entry(make_key(0), seq=9, step=0)], time=3.0)
    audits.steps.clear()
    assert not audits.repeat({0: HONEST}, num_rounds=3)


def test_proofs_survive_a_restart() -> None:
    audits = Audits(num_fragments=2, num_unauditable=1)
    work = by_all(range(100), HONEST)
    audits.repeat(work, num_rounds=20)
    audits.restart()
    audits.audited.clear()
    assert audits.repeat(work).total() == 100 * 200
    assert len(audits.audited) < 40


# --- Text that cannot be read


def test_an_outage_extends_no_proof_and_erases_none() -> None:
    audits = Audits()
    work = by_all(range(20), HONEST)
    audits.repeat(work, num_rounds=20)
    audits.errors = dict.fromkeys(work, DataUnavailable("no text"))
    audits.audited.clear()
    counted = [set(audits.close(work)) for _ in range(MAX_ROUNDS)]
    assert all(later <= earlier for earlier, later in pairwise(counted)), "an audit stays due"
    assert counted[0] and not counted[-1] and set(audits.rejections.values()) == {Rejection.WITHHELD}
    assert len(audits.audited) <= MAX_ROUNDS, "a cohort waits for one timeout only"

    audits.errors.clear()
    assert audits.close(work).total() == 20 * 100
    assert all(guest.proven_tokens > 500 for guest in audits.standings.guests.values())


def test_a_broken_piece_of_one_key_does_not_stop_the_audits_of_others() -> None:
    audits = Audits()
    audits.errors[0] = DataError("the piece is empty")
    assert audits.close({0: IDLE, 1: HONEST}) == {1: 100}


def test_a_new_run_in_which_no_audit_can_pass_starts_with_short_rounds() -> None:
    audits = Audits()
    untraceable = by_all(range(3), Work(1000, is_real=False))
    assert not audits.close(untraceable)

    audits.is_lenient = True
    assert audits.close(untraceable) == dict.fromkeys(range(3), SHORT_ROUND_STEPS + 1)
    assert audits.repeat(untraceable, num_rounds=9) == dict.fromkeys(range(3), 9 * (SHORT_ROUND_STEPS + 1))
    audits.is_lenient = False
    assert not audits.close(untraceable)


def test_no_failing_key_is_believed_beside_one_that_passes() -> None:
    audits = Audits()
    audits.is_lenient = True
    assert audits.close({0: IDLE, 1: HONEST}) == {1: 100}


def test_lenient_audits_count_a_short_round_for_a_key_that_has_proven_less() -> None:
    audits = Audits()
    audits.is_lenient = True
    assert audits.close({0: Work(1)}) == {0: 1}
    assert audits.close({0: Work(SHORT_ROUND_STEPS, is_real=False)}) == {0: SHORT_ROUND_STEPS}
    assert audits.close({0: Work(1000, is_real=False)}) == {0: SHORT_ROUND_STEPS + 1}


def test_lenient_audits_count_only_what_a_key_has_proven_before() -> None:
    audits = Audits()
    audits.is_lenient = True
    assert audits.close({0: Work(80)}) == {0: 80}
    false_claim = Work(1000, is_real=False)
    assert audits.repeat({0: false_claim, 1: false_claim}, num_rounds=9) == {0: 9 * 90}

    audits.is_lenient = False
    assert not audits.close({0: false_claim})

"""What has become of the guests' recent updates. Anyone can make up keys, so all tables are bounded."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable
from typing import NamedTuple

from spikemesh.public.protocol import FAULTS, MAX_OUTCOMES, UNWANTED, Outcome, Rejection, TokenReport
from spikemesh.swarm.crdt import Update

MAX_LOGGED_KEYS = 4096
MAX_SCREENED_KEYS = 64

RECENT_ROUNDS = 16


class ScreenedKey(NamedTuple):
    """A guest whose updates the aggregator has rejected: its untrusted name, their number, and the last reason."""

    name: str
    num_updates: int
    reason: Rejection
    is_current: bool = True
    """Whether the guest's latest update is one of them."""


class _Judged(NamedTuple):
    key: bytes
    is_established: bool
    rejection: Rejection | None
    num_tokens: float


class GuestLog:
    """The outcomes that the aggregator reports to each guest, and the keys that it reports to its own user.

    Attributes:
        screened: The keys whose updates were rejected for one of `FAULTS`, the most recent one last.
        reports: What each guest has last said about its tokens. It is only shown.
        recent: The tokens of each outcome in the last `RECENT_ROUNDS`, including those that guests report as lost.
            None stands for the used ones.
        num_recent_fragments: The number of outcomes behind `recent`.
        is_recent_established: Whether `recent` covers only the keys that were established at some time in those rounds.
            It does if there are any, so that a flood of keys does not change it.
    """

    def __init__(self, is_established: Callable[[bytes], bool], num_fragments: int = 1) -> None:
        self._is_established = is_established
        self._num_fragments = num_fragments
        self.reports: dict[bytes, TokenReport] = {}
        self._outcomes: dict[bytes, tuple[Outcome, ...]] = {}
        self._newly_lost = Counter[bytes]()  # The tokens that guests have reported as lost during this round.
        self.screened: dict[bytes, ScreenedKey] = {}
        self._start_times_s: dict[bytes, float] = {}
        self._rounds = deque([list[_Judged]()], maxlen=RECENT_ROUNDS)
        self.recent: dict[Rejection | None, float] = {}
        self.num_recent_fragments = 0
        self.is_recent_established = False

    def swap_start_time(self, key: bytes, start_time_s: float) -> float:
        """Store when the node that uses `key` has started, and return what its previous submission has said."""
        previous_s = self._start_times_s.pop(key, start_time_s)
        self._start_times_s[key] = start_time_s
        if len(self._start_times_s) > MAX_LOGGED_KEYS:
            del self._start_times_s[next(iter(self._start_times_s))]
        return previous_s

    def end_round(self) -> None:
        for key, num_tokens in self._newly_lost.items():
            self._add_recent(key, Rejection.LOST, num_tokens)
        self._newly_lost.clear()
        updates = [judged for cohort in self._rounds for judged in cohort]
        established = {judged.key for judged in updates if judged.is_established}
        if established:
            updates = [judged for judged in updates if judged.key in established]
        totals = defaultdict[Rejection | None, float](float)
        for judged in updates:
            totals[judged.rejection] += judged.num_tokens
        self.recent = {rejection: num_tokens for rejection, num_tokens in totals.items() if num_tokens > 0}
        self.num_recent_fragments = len(updates)
        self.is_recent_established = bool(established)
        self._rounds.append([])

    def forget_recent(self) -> None:
        """Start `recent` afresh, so that it shows whether the admin's change has helped."""
        self._rounds = deque([list[_Judged]()], maxlen=RECENT_ROUNDS)
        self.recent = {}
        self.num_recent_fragments = 0

    def get_outcomes(self, key: bytes) -> tuple[Outcome, ...]:
        return self._outcomes.get(key, ())

    def add(self, update: Update, rejection: Rejection | None) -> None:
        """Note that a downloaded fragment was used, or why it was not."""
        earlier = self._outcomes.pop(update.signer, ())
        self._outcomes[update.signer] = (*earlier, Outcome(update.seq, rejection, update.fragment))[-MAX_OUTCOMES:]
        if len(self._outcomes) > MAX_LOGGED_KEYS:
            new_keys = (key for key in self._outcomes if not self._is_established(key))
            del self._outcomes[next(new_keys, next(iter(self._outcomes)))]
        if rejection not in FAULTS and update.signer in self.screened:
            self.screened[update.signer] = self.screened[update.signer]._replace(is_current=False)
        if rejection not in UNWANTED and rejection is not Rejection.LOST:  # Its guest reports whether it is.
            self._add_recent(update.signer, rejection, update.num_tokens / self._num_fragments)
        if rejection is not None:
            self.count_rejection(update, rejection)

    def add_report(self, key: bytes, report: TokenReport) -> None:
        """Keep the report of a guest with a slot. Only the guest knows what a killed aggregator has lost."""
        earlier = self.reports.pop(key, report)
        self.reports[key] = report
        if len(self.reports) > MAX_LOGGED_KEYS:
            del self.reports[next(iter(self.reports))]
        num_lost = report.unused.get(Rejection.LOST, 0) - earlier.unused.get(Rejection.LOST, 0)
        if num_lost:  # It is negative if the credit was only late.
            self._newly_lost[key] += num_lost

    def _add_recent(self, key: bytes, rejection: Rejection | None, num_tokens: float) -> None:
        self._rounds[-1].append(_Judged(key, self._is_established(key), rejection, num_tokens))

    def count_rejection(self, update: Update, rejection: Rejection) -> None:
        if rejection not in FAULTS:
            return
        earlier = self.screened.pop(update.signer, None)
        if len(self.screened) >= MAX_SCREENED_KEYS:
            # The oldest of the rarest goes, so that a flood of keys does not hide the one that fails all the time.
            rarest = min(self.screened, key=lambda key: self.screened[key].num_updates)
            del self.screened[rarest]
        num_updates = 1 if earlier is None else earlier.num_updates + 1
        self.screened[update.signer] = ScreenedKey(update.name, num_updates, rejection)

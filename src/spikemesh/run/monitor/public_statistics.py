"""The fields of `status.json` that only a public run has. `spikemesh.public.status` fills them in."""

from __future__ import annotations

import msgspec

from spikemesh.notices import Notice
from spikemesh.utils.units import format_tokens

MIN_USED_SHARE = 0.8
MIN_RECENT_UNUSED = 6
"""An aggregator warns if it has used less than this share of the recent tokens, and lacks this many updates' worth."""


class TokenSum(msgspec.Struct, frozen=True, kw_only=True):
    """Where the trained tokens are. Each is either credited, on its way, or not used."""

    num_credited_tokens: int = 0
    """The tokens in the run's aggregates."""
    num_pending_tokens: int = 0
    """The tokens that are not sent yet, or wait for an aggregate."""
    unused_tokens: dict[str, int] = {}
    """The tokens that were not used, by their reason, which is a value of `Rejection`. The largest comes first."""
    num_trained_tokens: int = 0
    """The sum of the others. It is always computed."""

    def __post_init__(self) -> None:
        num_tokens = self.num_credited_tokens + self.num_pending_tokens + self.num_unused_tokens
        msgspec.structs.force_setattr(self, "num_trained_tokens", num_tokens)

    @property
    def num_unused_tokens(self) -> int:
        return sum(self.unused_tokens.values())

    def describe_sum(self) -> str:
        return (
            f"{self.num_trained_tokens:,} trained = {self.num_credited_tokens:,} credited + "
            f"{self.num_pending_tokens:,} on their way + {self.num_unused_tokens:,} not used"
        )


class GuestStatistics(TokenSum, frozen=True, kw_only=True):
    """What has become of this guest's work, over the whole run."""

    num_credited_updates: int = 0
    """The number of this guest's updates in the run's aggregates."""
    is_established: bool = False
    """Whether the newest aggregate that lists this guest says that its updates pass screening."""
    num_submitted: int = 0
    num_pending: int = 0
    """The number of updates that are on their way to an aggregator, or wait for its next aggregate."""
    credit_in_s: float | None = None
    """The time within which the next credit is expected. None if the guest has no round, or waits for an aggregator."""
    num_unused_in_a_row: int = 0
    last_reason: str = ""
    """Why the last unused update was not used, as a value of `Rejection`. "finished" is cleared if the run resumes."""
    notices: tuple[Notice, ...] = ()
    """The guest's current problems."""


class ScreenedGuest(msgspec.Struct, frozen=True, kw_only=True):
    """A guest whose updates this aggregator has rejected since it started. Its name is untrusted text."""

    id: str
    name: str
    reputation: float
    num_rejected: int
    reason: str
    """Why the last of them was rejected. It is a value of `Rejection`."""
    is_current: bool = True
    """Whether that was the guest's latest update."""


class AggregatorStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """How this aggregator serves its guests."""

    num_guests: int = 0
    """The number of guests whose reputation this aggregator knows, including those of other aggregators."""
    num_established: int = 0
    link: str = ""
    """The limits that this aggregator assumes for its connection, such as "100/20 Mbit/s"."""
    num_slots: int = 0
    """The number of guests that this connection carries."""
    num_taken_slots: int = 0
    num_waiting: int = 0
    """The numbers of guests that have a slot, and that have asked for one in vain during the last round."""
    num_on_trial: int = 0
    """How many of the taken slots are trial slots."""
    num_failed_trials: int = 0
    """How many of the last 32 trials have ended without work that counts."""
    is_closed: bool = False
    """Whether a new key needs an approval."""
    num_applicants: int = 0
    """The number of keys that wait for one, up to 4,096."""
    num_queued: int = 0
    """The number of updates that are being downloaded, or wait for the next aggregate."""
    num_aggregates: int = 0
    """The number of aggregates in the model that this node has signed."""
    round_s: float = 0.0
    """The length of this aggregator's rounds."""
    round_left_s: float = 0.0
    num_recent: int = 0
    """The number of updates that this aggregator has judged in its last 16 rounds."""
    num_recent_tokens: int = 0
    """Their tokens, and those that guests have reported as lost in that time."""
    num_recent_used_tokens: int = 0
    is_recent_established: bool = False
    """Whether those numbers cover only established guests. They do if any were active."""
    main_reason: str = ""
    """The reason why most of the others were not used. It is empty, or a value of `Rejection`."""
    tokens: TokenSum = TokenSum()
    """The credit of all guests, and the other tokens of those that have reported since this node started."""
    is_idle: bool = False
    """Whether budget is left, but no guest has a slot here, and no other node has published for three rounds."""
    screened: tuple[ScreenedGuest, ...] = ()
    """Some guests whose updates were rejected. The current cases come first, and then the most frequent ones."""
    outage: str | None = None
    """Why this aggregator cannot screen updates now, or None if it can."""
    notices: tuple[Notice, ...] = ()
    """The aggregator's current problems."""

    @property
    def used_share(self) -> float | None:
        """The share of the recent tokens that were used, or None if there were none."""
        return self.num_recent_used_tokens / self.num_recent_tokens if self.num_recent_tokens else None

    @property
    def is_much_unused(self) -> bool:
        """Whether more of the recent tokens were not used than chance explains."""
        share = self.used_share
        return share is not None and share < MIN_USED_SHARE and (1 - share) * self.num_recent >= MIN_RECENT_UNUSED

    def describe_use(self) -> str:
        guests = "established guests" if self.is_recent_established else "new guests"
        text = f"{self.used_share or 0:.0%} of {format_tokens(self.num_recent_tokens)} recent tokens from {guests}"
        return f"{text} (main cause: {self.main_reason})" if self.main_reason else text

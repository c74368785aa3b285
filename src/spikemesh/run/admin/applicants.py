"""The volunteers who wait for approval, and the preview that the admin sees before approving some of them."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Sequence

import msgspec

from spikemesh.run.admin.credits import clean_name
from spikemesh.swarm.codec.codes import FoundCodes, format_code
from spikemesh.swarm.crdt.guest_list import GuestList, derive_code
from spikemesh.utils.units import format_count

MAX_APPLICANTS = 4096
"""An aggregator lists this many keys that wait. Any other can still be approved by its code."""

FLOOD_CODES = 500
FLOOD_SIMILAR = 16
BURST_S = 60.0
"""`FLOOD_SIMILAR` keys suggest one owner if they have one name, follow each other, or have applied within this time."""


class Applicant(msgspec.Struct, frozen=True, kw_only=True):
    """A volunteer's PC that is to be approved.

    Attributes:
        code: Its code, such as `VFSE-73AG-K6ZR-JTQG`.
        name: The name that it has chosen itself, which proves nothing. It is "" if the PC is not on the waiting list.
        since_s: The Unix time at which it came on the waiting list. It is None if the PC is not on that list.
    """

    code: str
    name: str = ""
    since_s: float | None = None


class WaitingList(msgspec.Struct, frozen=True, kw_only=True):
    """The keys that wait at an aggregator.

    Attributes:
        has_overflowed: Whether there are more than it can list.
        backlog_until_s: Until this Unix time, all who have waited for the aggregator to start apply at once. That is
            no sign of a flood.
    """

    applicants: tuple[Applicant, ...] = ()
    has_overflowed: bool = False
    backlog_until_s: float = 0.0


class Applications(msgspec.Struct, frozen=True, kw_only=True):
    """Whom the admin is about to approve. Pass `codes` to `Run.approve`.

    Attributes:
        applicants: The PCs that are not approved yet.
        flood_signs: What suggests that one person has made many of their keys, each as a phrase.
        skipped: What else the text holds, such as mistyped codes, each as a phrase.
    """

    applicants: tuple[Applicant, ...]
    flood_signs: tuple[str, ...] = ()
    skipped: tuple[str, ...] = ()

    @property
    def codes(self) -> list[str]:
        return [applicant.code for applicant in self.applicants]


def format_key_code(key: str) -> str:
    """Return the code of the key with these hex digits."""
    return format_code(derive_code(bytes.fromhex(key)))


def review_waiting(waiting: WaitingList) -> Applications:
    """Return the preview of approving everybody who waits."""
    applicants = _clean_names(waiting.applicants)
    signs = list(_iter_flood_signs(applicants, waiting.backlog_until_s))
    if waiting.has_overflowed:
        signs.insert(0, "more PCs are waiting than your node can list")
    return Applications(applicants=applicants, flood_signs=tuple(signs))


def review_codes(found: FoundCodes, waiting: WaitingList, guest_list: GuestList) -> Applications:
    """Return the preview of approving the codes in a text. They need not be on the waiting list."""
    withdrawn = guest_list.withdrawn.intersection(found.codes)
    chosen = {code for code, approval in guest_list.approvals.items() if approval.opening is None}
    approved = chosen.intersection(found.codes) - withdrawn
    new_codes = [format_code(code) for code in found.codes if code not in withdrawn and code not in approved]
    by_code = {applicant.code: applicant for applicant in waiting.applicants}
    applicants = _clean_names([by_code.get(code, Applicant(code=code)) for code in new_codes])

    signs = list(_iter_flood_signs(applicants, waiting.backlog_until_s))
    if min(found.max_adjacent, len(applicants)) >= FLOOD_SIMILAR:
        signs.append(f"{found.max_adjacent:,} codes follow each other, as if they were in one post")
    skipped = []
    if approved:
        skipped.append(f"{format_count(len(approved), 'code')} that you have already approved")
    if withdrawn:
        skipped.append(f"{format_count(len(withdrawn), 'code')} that you have banned or withdrawn")
    if found.mistyped:
        listed = ", ".join(found.mistyped[:10])
        skipped.append(f"{format_count(len(found.mistyped), 'mistyped code')}: {listed} (ask for a new copy)")
    return Applications(applicants=applicants, flood_signs=tuple(signs), skipped=tuple(skipped))


def _clean_names(applicants: Sequence[Applicant]) -> tuple[Applicant, ...]:
    return tuple(msgspec.structs.replace(applicant, name=clean_name(applicant.name)) for applicant in applicants)


def _iter_flood_signs(applicants: Sequence[Applicant], backlog_until_s: float) -> Iterator[str]:
    """Yield what suggests a flood. A patient attacker can avoid all of it, except the total."""
    if len(applicants) >= FLOOD_CODES:
        yield f"{len(applicants):,} PCs are more than most runs have"
    stems = Counter(re.sub(r"[\d_-]", "", applicant.name.casefold()) for applicant in applicants if applicant.name)
    for stem, count in stems.most_common(3):
        if count >= FLOOD_SIMILAR:
            yield f"{count:,} PCs have a name like {stem or '123'}"
    times_s = sorted(each.since_s for each in applicants if each.since_s is not None and each.since_s > backlog_until_s)
    burst = max((bisect_right(times_s, time_s + BURST_S) - index for index, time_s in enumerate(times_s)), default=0)
    if burst >= FLOOD_SIMILAR:
        yield f"{burst:,} PCs have applied within one minute"

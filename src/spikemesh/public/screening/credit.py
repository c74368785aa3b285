"""Add up what each guest has contributed to the fragments of a round, so that the history lists it only once."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Set
from statistics import fmean

from msgspec.structs import replace

from spikemesh.swarm.crdt import AggregateEntry
from spikemesh.swarm.crdt.records import MAX_AGGREGATE_ENTRIES

MAX_UPDATES_PER_LIST = 2
"""A guest that restarts in the middle of a round begins a new update. More than that would only inflate its count."""


class RoundCredit:
    """The entries of the aggregates that an aggregator has published since it last listed its guests.

    A guest reports for each fragment the tokens that it has trained since it last sent that fragment. It earns their
    mean over all fragments of the model. Each token thus counts once, and only in part if some fragments are missing.
    """

    def __init__(self, num_fragments: int) -> None:
        self._num_fragments = num_fragments
        self._entries: dict[bytes, list[AggregateEntry]] = {}
        # The keys and sequence numbers in the last two lists. A late fragment can come two lists after its update.
        self._listed = deque[set[tuple[bytes, int]]](maxlen=2)
        self._rests: dict[bytes, int] = {}  # What the last list has rounded off, in 1/F tokens.

    def __bool__(self) -> bool:
        return bool(self._entries)

    def add(self, entries: Iterable[AggregateEntry]) -> None:
        """Count the entries of a cohort whose aggregate has been published."""
        for entry in entries:
            self._entries.setdefault(entry.key, []).append(entry)

    def copy(self) -> RoundCredit:
        copied = RoundCredit(self._num_fragments)
        for entries in self._entries.values():
            copied.add(entries)
        copied._listed = self._listed.copy()
        copied._rests = self._rests
        return copied

    def drop(self, keys: Set[bytes]) -> None:
        for key in keys & self._entries.keys():
            del self._entries[key]

    def clear(self) -> None:
        self._entries.clear()

    def take_list(self, standings: Mapping[bytes, AggregateEntry]) -> tuple[AggregateEntry, ...]:
        """Remove and return one entry per key, by ascending key. Keys that do not fit wait for the next list.

        Args:
            standings: The current reputation and status of the keys, which a rejected fragment may have lowered.
        """
        keys = list(self._entries)[:MAX_AGGREGATE_ENTRIES]
        taken = {key: self._entries.pop(key) for key in sorted(keys)}
        totals = {key: self._rests.get(key, 0) + sum(entry.num_tokens for entry in taken[key]) for key in taken}
        self._rests = {key: total % self._num_fragments for key, total in totals.items()}
        listing = tuple(self._add_up(entries, totals[key], standings.get(key)) for key, entries in taken.items())
        self._listed.append({(key, entry.seq) for key in taken for entry in taken[key] if entry.num_updates})
        return listing

    def _add_up(
        self, entries: list[AggregateEntry], total_tokens: int, standing: AggregateEntry | None
    ) -> AggregateEntry:
        latest = standing or entries[-1]
        used = [entry for entry in entries if entry.num_updates]
        if not used:
            return replace(latest, num_updates=0, num_tokens=0, num_excess_tokens=0)
        # A key that has waited for a later list may have more than a round's entries, and must not exceed the limit.
        max_tokens = max(entry.num_tokens for entry in used)
        new_updates = {(entry.key, entry.seq) for entry in used}.difference(*self._listed)
        num_credited = min(total_tokens // self._num_fragments, max_tokens)
        num_excess = sum(entry.num_excess_tokens for entry in used) // self._num_fragments
        return replace(
            latest,
            num_updates=max(1, min(len(new_updates), MAX_UPDATES_PER_LIST)),
            num_tokens=num_credited,
            num_excess_tokens=min(num_excess, num_credited),
            size=fmean(entry.size for entry in used),
            weight=fmean(entry.weight for entry in used),
        )

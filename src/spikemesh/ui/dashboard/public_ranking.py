"""Rank the workers on a public run's page, for all time and for the last day.

The node notes everybody's tokens once an hour, and the last day is the increase since then. It thus depends on no other
node's clock, and needs no old updates.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from spikemesh.run.admin.credits import (
    KEY_DIGITS,
    MAX_NAME_CHARS,
    clean_name,
    list_earlier_workers,
    list_workers,
    rank_workers,
)
from spikemesh.run.admin.history import list_members
from spikemesh.run.costs.usage import DAY_S
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_records
from spikemesh.run.monitor.members import read_json
from spikemesh.swarm.crdt import RecordSet
from spikemesh.ui.dashboard.state import State
from spikemesh.utils.files import write_file_atomic

FILE_NAME = "site-tokens.json"
COUNT_PERIOD_S = 3600
SHOWN_KEY_DIGITS = 8


class TokenCount(msgspec.Struct, frozen=True):
    """The tokens of each worker at one time of this node's clock, by the first digits of its key."""

    time_s: float
    tokens: dict[str, int]


class Row(msgspec.Struct, frozen=True, array_like=True):
    """One worker. The page has thousands of these, so they are encoded without the names of their fields."""

    name: str
    key: str
    num_tokens: int
    num_recent_tokens: int = 0


def describe_ranking(folder: RunFolder, records: RecordSet, now_s: float) -> State:
    """Return the page's section. Workers of earlier runs have their own list, so that they take no rank in this one."""
    counts = _read_token_counts(folder, now_s)
    workers = list_workers(list_members(records))
    rows = []
    for member in rank_workers(workers):  # A flood of keys cannot make this long, because of `MAX_GUEST_TALLIES`.
        num_recent_tokens = count_recent_tokens(member.key[:KEY_DIGITS], member.num_tokens, counts)
        rows.append(Row(clean_name(member.name), member.key[:SHOWN_KEY_DIGITS], member.num_tokens, num_recent_tokens))
    earlier, num_earlier_others = list_earlier_workers(records)
    return {
        "workers": rows,
        "earlier_workers": [Row(worker.name, worker.key[:SHOWN_KEY_DIGITS], worker.num_tokens) for worker in earlier],
        "num_workers": len(workers) + len(earlier) + num_earlier_others,
        "day_start_s": counts[0].time_s if counts else now_s,
        "max_name_chars": MAX_NAME_CHARS,
    }


def count_recent_tokens(key: str, num_tokens: int, counts: Sequence[TokenCount]) -> int:
    """Return the rise from a worker's lowest count, which is the first one unless there was a rollback."""
    return num_tokens - min([num_tokens, *(count.tokens.get(key, 0) for count in counts)])


def save_token_counts(folder: RunFolder, now_s: float) -> None:
    """Note the current tokens of all workers, unless that was done within the last hour."""
    counts = _read_token_counts(folder, now_s)
    if counts and now_s - counts[-1].time_s < COUNT_PERIOD_S:
        return
    members = list_members(read_records(folder.path))
    tokens = {member.key[:KEY_DIGITS]: member.num_tokens for member in members if member.num_tokens}
    write_file_atomic(folder.path / FILE_NAME, msgspec.json.encode([*counts, TokenCount(now_s, tokens)]))


def _read_token_counts(folder: RunFolder, now_s: float) -> list[TokenCount]:
    """Return the counts of the last day, and the newest one before it, oldest first."""
    counts = read_json(folder.path / FILE_NAME, list[TokenCount]) or []
    counts = [count for count in counts if count.time_s <= now_s]  # The clock may have been set back.
    num_older = sum(count.time_s <= now_s - DAY_S for count in counts)
    return counts[max(0, num_older - 1) :]

"""The limits that guests, aggregators and the planner share. `swarm.crdt.aggregates` has those of every node."""

from __future__ import annotations

from spikemesh.public.protocol import Rejection
from spikemesh.swarm.codec.records import MAX_TOKENS
from spikemesh.swarm.crdt import RecordSet, Update, derive_aggregate_key
from spikemesh.swarm.crdt.aggregates import compute_round_s, find_paced_round_s
from spikemesh.swarm.crdt.records import MAX_AGGREGATE_ENTRIES

MAX_NEW_KEYS = 64
"""An aggregator starts no trial of a new key while this many of its guests are not established."""

NEGLIGIBLE_WEIGHT = 1 / 4
"""An update that is scaled down further than this is reported as unused, although it is in the aggregate."""

MIN_GRACE_S = 120.0
"""A guest keeps its slot if it is silent for at most this long, for example while it restarts."""

CLOSING_SHARE = 0.5
"""An aggregator computes for at most this share of its time. A slower one has longer rounds."""

MIN_UPDATES_PER_BUDGET = 64
"""An update claims at most this share of the budget, so that the schedule of the learning rate has some steps."""

MAX_MEDIAN_MULTIPLE = 4
"""For its weight and for the budget, a key counts for at most this many times the median guest's tokens."""

MAX_CLAIM = MAX_TOKENS // MAX_AGGREGATE_ENTRIES
"""An aggregate whose total is out of range could not be signed."""


def compute_max_update_tokens(*, budget_tokens: int, round_tokens: int) -> int:
    """Return the most tokens for which one update of a guest earns credit.

    Args:
        round_tokens: The tokens in a member's round, which a guest may claim however small the budget is.
    """
    by_budget = max(round_tokens, budget_tokens // MIN_UPDATES_PER_BUDGET)
    return min(by_budget, MAX_CLAIM)


def get_round_s(records: RecordSet) -> float:
    """Return the current length of the guests' rounds. It exceeds the run's if the history would grow too fast."""
    paced_s = find_paced_round_s(records.manifest.signed, records.roster.genesis.num_fragments)
    return max(compute_round_s(records.roster), paced_s)


def get_max_update_tokens(records: RecordSet) -> int:
    """Return the most tokens for which one update of a guest earns credit now."""
    genesis = records.roster.genesis
    if records.budget_tokens is None or genesis.round_tokens is None:
        return MAX_CLAIM
    return compute_max_update_tokens(budget_tokens=records.budget_tokens, round_tokens=genesis.round_tokens)


def count_aggregates(records: RecordSet, aggregator: bytes) -> int:
    """Return how many aggregates of `aggregator` a node has. They arrive in any order, so the newest does not tell."""
    key = derive_aggregate_key(aggregator)
    # `Tally.max_seq` would not do: it remembers a history that the node has left, and a guest would wait for that.
    num_sealed = sum(tally.num_records + tally.num_removed for tally in records.list_tallies(key))
    return num_sealed + sum(record.body.worker == key for record in records.tail.values())


def find_rejection(update: Update, records: RecordSet) -> Rejection | None:
    """Return why the state of the run rules a guest's update out, or None. This can change while the update waits."""
    if update.signer in records.roster.banned:
        return Rejection.BANNED
    if update.rollback_id != records.manifest.body.rollback_id:
        return Rejection.ROLLED_BACK
    if records.is_budget_spent:
        return Rejection.FINISHED
    # A fragment that has missed its cohort is still new after an aggregate has listed the rest of its update.
    listed_seq = records.find_max_seq(update.signer)
    min_seq = listed_seq if records.roster.genesis.num_fragments > 1 else listed_seq + 1
    if update.seq < min_seq:
        return Rejection.COPY
    return None

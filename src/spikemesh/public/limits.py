"""The limits that guests, aggregators and the planner share. `swarm.crdt.aggregates` has those of every node."""

from __future__ import annotations

from spikemesh.public.protocol import Rejection
from spikemesh.swarm.codec.records import MAX_TOKENS
from spikemesh.swarm.crdt import RecordSet, Update, derive_aggregate_key
from spikemesh.swarm.crdt.aggregates import compute_round_s

MAX_NEW_KEYS = 64
"""The most keys in one cohort that are not established."""

NEGLIGIBLE_WEIGHT = 1 / 4
"""An update that is scaled down further than this is reported as unused, although it is in the aggregate."""

MIN_GRACE_S = 120.0
"""A guest keeps its slot if it is silent for at most this long, for example while it restarts."""

CLOSING_SHARE = 0.5
"""The largest share of its time that an aggregator spends on closing cohorts. A slower aggregator has longer rounds."""

MIN_UPDATES_PER_BUDGET = 64
MAX_GUEST_FLOPS = 200e12
FLOPS_PER_PARAMETER_AND_TOKEN = 6
"""An update claims at most a share of the budget, and at most what a faster card than any gaming PC's could train."""


def compute_max_update_tokens(num_coordinates: int, *, round_s: float, budget_tokens: int, round_tokens: int) -> int:
    """Return the most tokens that one update of a guest counts for. Nobody can check a guest's claim.

    Args:
        round_s: The length of a round. A guest that has missed an aggregate sends the work of two rounds.
        round_tokens: The tokens in a member's round, which a guest may always claim too.
    """
    plausible_tokens = 2 * round_s * MAX_GUEST_FLOPS / (FLOPS_PER_PARAMETER_AND_TOKEN * num_coordinates)
    return max(round_tokens, int(min(plausible_tokens, budget_tokens / MIN_UPDATES_PER_BUDGET)))


def get_round_s(records: RecordSet) -> float:
    """Return the current length of the guests' rounds."""
    return compute_round_s(records.roster)


def get_max_update_tokens(records: RecordSet) -> int:
    """Return the most tokens that one update of a guest counts for now."""
    genesis = records.roster.genesis
    if records.budget_tokens is None or genesis.round_tokens is None:
        return MAX_TOKENS
    max_tokens = compute_max_update_tokens(
        genesis.num_coordinates,
        round_s=get_round_s(records),
        budget_tokens=records.budget_tokens,
        round_tokens=genesis.round_tokens,
    )
    return min(max_tokens, MAX_TOKENS)


def count_aggregates(records: RecordSet, aggregator: bytes) -> int:
    """Return how many aggregates of `aggregator` a node has. They arrive in any order, so the newest does not tell."""
    key = derive_aggregate_key(aggregator)
    num_sealed = max((tally.max_seq for tally in records.list_tallies(key)), default=0)
    bodies = (record.body for record in records.tail.values())
    return num_sealed + sum(body.worker == key and body.seq > num_sealed for body in bodies)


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

"""Collect the statistics of a guest and of an aggregator, and the notices that follow from them."""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping

from msgspec.structs import replace

from spikemesh.notices import Code, Notice
from spikemesh.public.aggregator.aggregator import Aggregator
from spikemesh.public.aggregator.slots import RECENT_TRIALS, count_regular_slots
from spikemesh.public.guest.guest import Guest
from spikemesh.public.guest.state import Training, Waiting
from spikemesh.public.limits import MAX_MEDIAN_MULTIPLE
from spikemesh.public.protocol import Rejection, TokenReport
from spikemesh.public.reasons import REASONS
from spikemesh.run.monitor.public_statistics import AggregatorStatistics, GuestStatistics, ScreenedGuest, TokenSum
from spikemesh.swarm.crdt import RecordSet, derive_aggregate_key
from spikemesh.swarm.node import Node
from spikemesh.utils.units import ID_DIGITS, format_count

MAX_LISTED = 16
"""The maximum number of screened guests that are listed individually."""

MAX_NAMED_ABOVE_LIMIT = 4

MIN_UNUSED_IN_A_ROW = 3
"""A guest is told once this many of its updates in a row were not used. Fewer can happen to any honest guest."""

IDLE_ROUNDS = 3
"""Another aggregator or a member counts as working for this long after its last update."""

FLOOD_KEYS_PER_SLOT = 8
MIN_FLOOD_KEYS = 256
"""If this many keys wait, in all and for each slot, they are more likely a flood than a crowd of volunteers."""


def describe_guest(guest: Guest) -> GuestStatistics:
    """Return what has become of a guest's work."""
    node = guest.node
    records = node.ledger.records
    credit = records.count_credit(node.id)
    entry = records.guests.get(node.id)
    report = guest.account.report()
    outcomes = guest.outcomes
    has_run_resumed = outcomes.last_reason == Rejection.FINISHED and not records.is_budget_spent

    listed_seq = records.find_max_seq(node.id)
    newest = guest.outbox.newest
    signed_seq = newest.body.seq if newest is not None and newest.body.signer == node.id else 0
    num_pending = len({fragment.seq for fragment in guest.account.list_unsettled() if fragment.seq > listed_seq})
    statistics = GuestStatistics(
        num_credited_tokens=credit.num_tokens,
        num_pending_tokens=_count_pending(report, credit.num_tokens),
        unused_tokens=_sort_reasons(report.unused),
        num_credited_updates=credit.num_updates,
        is_established=entry is not None and entry.is_established,
        # An update with a late fragment is credited in two rounds.
        num_submitted=max(signed_seq, listed_seq, credit.num_updates),
        num_pending=num_pending,
        credit_in_s=_estimate_credit_in_s(guest, has_pending=num_pending > 0),
        num_unused_in_a_row=outcomes.num_unused_in_a_row,
        last_reason="" if has_run_resumed else str(outcomes.last_reason or ""),
    )
    return replace(statistics, notices=tuple(iter_guest_problems(statistics)))


def _count_pending(report: TokenReport, num_credited: int) -> int:
    """Return the tokens on their way. A report that an aggregator holds may be older than the credit."""
    return max(0, report.num_trained - num_credited - sum(report.unused.values()))


def _sort_reasons(unused: Mapping[Rejection, int]) -> dict[str, int]:
    return {str(reason): num_tokens for reason, num_tokens in Counter(unused).most_common() if num_tokens}


def _add_up_reports(reports: Mapping[bytes, TokenReport], records: RecordSet) -> TokenSum:
    """Return the sum over all guests that are not banned."""
    num_credited = 0
    num_pending = 0
    unused = Counter[Rejection]()
    for key in (records.guests.keys() | reports.keys()) - records.roster.banned:
        num_tokens = records.count_credit(key).num_tokens
        report = reports.get(key, TokenReport())
        num_credited += num_tokens
        num_pending += _count_pending(report, num_tokens)
        unused.update(report.unused)
    if records.is_budget_spent:  # Guests no longer report.
        unused[Rejection.FINISHED] += num_pending
        num_pending = 0
    return TokenSum(
        num_credited_tokens=num_credited, num_pending_tokens=num_pending, unused_tokens=_sort_reasons(unused)
    )


def _is_idle(aggregator: Aggregator, node: Node) -> bool:
    records = node.ledger.records
    if aggregator.queue.slots.holders or records.is_budget_spent:
        return False
    updates = [tally.latest for tally in records.manifest.tallies.workers.values()]
    updates += [record.body for record in records.unsealed.values()]
    since_s = node.clock.time_s() - IDLE_ROUNDS * aggregator.schedule.round_s
    return not any(update.time_s > since_s and update.signer != node.id for update in updates)


def _estimate_credit_in_s(guest: Guest, *, has_pending: bool) -> float | None:
    """Bound the time until a guest's next credit. Each update is listed before the next one's last fragment is due."""
    round_s = guest.round_s
    match guest.state:
        case Waiting():
            return None
        case Training(due_s) if math.isfinite(due_s[-1]):
            remaining_s = max(0.0, due_s[-1] - guest.node.clock.boottime_s())
            is_last_sent = guest.outbox.newest is not None and guest.outbox.newest.body.fragment == len(due_s) - 1
            return remaining_s if has_pending and is_last_sent else remaining_s + round_s / len(due_s)
        case Training() if not has_pending:
            return 2 * round_s  # An aggregate has overtaken the receipt, so the next round has only just begun.
        case _:
            return round_s if has_pending else None


def describe_aggregator(aggregator: Aggregator, node: Node) -> AggregatorStatistics:
    """Return how the aggregator of `node` serves its guests. A round's fragments count as one update."""
    records = node.ledger.records
    guests = aggregator.guests
    newest_first = reversed(aggregator.queue.log.screened.items())
    screened = []
    worst = heapq.nlargest(MAX_LISTED, newest_first, key=lambda item: (item[1].is_current, item[1].num_updates))
    for key, found in worst:
        screened.append(
            ScreenedGuest(
                id=key.hex(),
                name=found.name,
                reputation=guests[key].reputation if key in guests else 0.0,
                num_rejected=math.ceil(found.num_updates / records.num_fragments),
                reason=str(found.reason),
                is_current=found.is_current,
            )
        )
    aggregate_key = derive_aggregate_key(node.id)
    num_sealed = sum(tally.num_updates for tally in records.list_tallies(aggregate_key))
    num_unsealed = sum(record.body.worker == aggregate_key for record in records.unsealed.values())
    log = aggregator.queue.log
    unused = {str(reason): num_tokens for reason, num_tokens in log.recent.items() if reason is not None}
    statistics = AggregatorStatistics(
        num_guests=len(guests),
        num_established=sum(entry.is_established for key, entry in guests.items() if key not in records.roster.banned),
        link=aggregator.queue.slots.link.describe(),
        num_slots=aggregator.queue.slots.capacity,
        num_taken_slots=len(aggregator.queue.slots.holders),
        num_waiting=aggregator.queue.slots.num_waiting,
        num_on_trial=aggregator.queue.slots.num_on_trial,
        num_failed_trials=aggregator.queue.slots.num_failed_trials,
        is_closed=not records.roster.guest_list.door.admits_all,
        num_applicants=aggregator.queue.door.num_applicants,
        num_queued=aggregator.queue.num_updates,
        num_aggregates=num_sealed + num_unsealed,
        round_s=aggregator.schedule.round_s,
        round_left_s=aggregator.schedule.compute_remaining_s(len(aggregator.schedule.fragments) - 1),
        num_recent=math.ceil(log.num_recent_fragments / records.num_fragments),
        num_recent_tokens=round(sum(log.recent.values())),
        num_recent_used_tokens=round(log.recent.get(None, 0)),
        is_recent_established=log.is_recent_established,
        main_reason=max(unused, key=unused.__getitem__, default=""),
        tokens=_add_up_reports(log.reports, records),
        is_idle=_is_idle(aggregator, node),
        screened=tuple(screened),
        outage=aggregator.outage,
    )
    notices = (*iter_aggregator_problems(statistics), *_iter_above_limit(records, aggregator.queue.slots.holders))
    return replace(statistics, notices=notices)


def _iter_above_limit(records: RecordSet, keys: Collection[bytes]) -> Iterator[Notice]:
    """Yield a notice if the last round of some of these guests has exceeded the limit on one key's tokens."""
    decided = {*records.roster.banned, *(records.roster.settings.unlimited_guests or ())}
    entries = [records.guests[key] for key in keys if key in records.guests and key not in decided]
    above = sorted((entry for entry in entries if entry.num_excess_tokens), key=lambda entry: -entry.num_tokens)
    if not above or records.is_budget_spent:
        return
    listed = ", ".join(
        f"{entry.key.hex()[:ID_DIGITS]} ({entry.num_counted_tokens:,} of {entry.num_tokens:,})"
        for entry in above[:MAX_NAMED_ABOVE_LIMIT]
    )
    yield Notice.warning(
        Code.GUESTS_ABOVE_LIMIT,
        f"only {MAX_MEDIAN_MULTIPLE} times the median guest's tokens count for {format_count(len(above), 'guest')} "
        f"with more: {listed}",
        hint="They keep all their credit. The admin can let a fast card count in full with `spikemesh admin lift-limit "
        "FOLDER KEY`, or ban a liar with `spikemesh admin ban FOLDER KEY`. `spikemesh admin members FOLDER` lists all.",
        keys=[entry.key.hex() for entry in above],
    )


def iter_guest_problems(guest: GuestStatistics) -> Iterator[Notice]:
    """Yield a notice if this guest's work does not count."""
    reason = REASONS.get(guest.last_reason)
    # An honest node never sends an invalid update by chance, so one is enough.
    if reason and guest.num_unused_in_a_row >= (1 if guest.last_reason == "invalid" else MIN_UNUSED_IN_A_ROW):
        make_notice = Notice.info if guest.last_reason == Rejection.FINISHED else Notice.warning
        yield make_notice(
            Code.UPDATES_NOT_USED,
            f"your last {format_count(guest.num_unused_in_a_row, 'update')} did not count, most recently because "
            f"{reason.cause}",
            hint=reason.hint,
            reason=guest.last_reason,
            num_in_a_row=guest.num_unused_in_a_row,
        )


def iter_aggregator_problems(aggregator: AggregatorStatistics) -> Iterator[Notice]:
    """Yield a notice if this aggregator cannot serve its guests, or leaves much of their work unused."""
    if aggregator.outage is not None:
        yield Notice.warning(
            Code.AGGREGATION_PAUSED,
            "this aggregator cannot screen its guests' updates, so they go to the other aggregators, if there are any",
            hint=f"It tries again every minute. The error was: {aggregator.outage}",
        )
    num_regular = aggregator.num_taken_slots - aggregator.num_on_trial
    if aggregator.num_applicants:
        yield Notice.warning(
            Code.APPLICANTS_WAITING,
            f"your approval is needed for {format_count(aggregator.num_applicants, 'waiting PC')}",
            hint="Paste the volunteers' codes into the dashboard, or into `spikemesh admin approve FOLDER`.",
        )
    if not aggregator.is_closed and (signs := _list_signs_of_flood(aggregator)):
        yield Notice.warning(
            Code.FLOOD_OF_KEYS,
            f"a flood of keys is probably keeping volunteers out: {', and '.join(signs)}",
            hint="Working guests keep their slots. The admin can refuse all new keys with `spikemesh admin close "
            "FOLDER`, let a volunteer in with `spikemesh admin approve FOLDER CODE`, "
            "and ban keys that do little work with `spikemesh admin ban-guests FOLDER --fewer-tokens N`.",
            num_waiting=aggregator.num_waiting,
        )
    elif aggregator.num_waiting and num_regular >= min(aggregator.num_slots, count_regular_slots(aggregator.num_slots)):
        yield Notice.info(
            Code.GUESTS_WAITING,
            f"guests are waiting, because a connection of {aggregator.link} carries only {aggregator.num_slots}",
            hint="If yours is faster, start this node with --link DOWN/UP, and check max-mbit and monthly-gb. "
            "Longer rounds or another aggregator also add slots. With the run's options, `spikemesh plan --public` "
            "says how many.",
            num_slots=aggregator.num_slots,
        )
    if aggregator.is_much_unused:
        yield Notice.warning(
            Code.GUEST_WORK_UNUSED,
            f"this aggregator has used only {aggregator.describe_use()}",
            hint="If other aggregators use more, check this one's text (--eval-data), and run `spikemesh doctor`. "
            "Otherwise check that the validation loss still falls, and see whom `spikemesh status FOLDER` lists "
            "as screened out.",
            share=aggregator.used_share,
            reason=aggregator.main_reason,
        )


def _list_signs_of_flood(aggregator: AggregatorStatistics) -> list[str]:
    """Return what suggests that the waiting keys are not volunteers. Nothing shows that for a single key."""
    signs = []
    if aggregator.num_waiting >= max(MIN_FLOOD_KEYS, FLOOD_KEYS_PER_SLOT * aggregator.num_slots):
        signs.append(f"at least {aggregator.num_waiting:,} keys wait for {format_count(aggregator.num_slots, 'slot')}")
    if aggregator.num_waiting and 2 * aggregator.num_failed_trials > RECENT_TRIALS:
        signs.append(f"{aggregator.num_failed_trials} of the last {RECENT_TRIALS} keys on trial have proved nothing")
    return signs

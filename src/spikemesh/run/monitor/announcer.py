"""Turn changes in a running node's statistics into events: new problems, pauses and a periodic progress line.

A lasting problem, such as a full disk, appears in every sample of the statistics. The node's log and terminal should
mention it only once. `NodeSession` therefore passes each sample to `Announcer.poll`, and emits what that yields.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from spikemesh.notices import Code, Notice
from spikemesh.run.monitor.health import find_notices
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.utils.units import (
    ID_DIGITS,
    format_bytes,
    format_count,
    format_duration,
    format_token_progress,
    format_tokens,
    quote_path,
)

POLLS_PER_PROGRESS_UPDATE = 120
"""The node calls `Announcer.poll` twice a second, so this gives one progress line per minute."""

SUMMARIES = frozenset(
    {
        Code.BUCKET_UNREACHABLE,
        Code.NO_PEERS_REACHABLE,
        Code.OTHER_VERSION,
        Code.PEERS_DIVERGED,
        Code.AGGREGATION_PAUSED,
        Code.RELAY_UNREACHABLE,
        Code.SITE_FAILED,
        Code.UPDATE_NOT_MERGED,
    }
)
"""The conditions that only sum up events which the node has already emitted. Announcing them would repeat those."""


class Announcer:
    """Compares successive statistics of the node in `folder`, and reports each change once.

    Args:
        last: The node's statistics from when it last stopped, if it has run before.
    """

    def __init__(self, folder: Path, last: NodeStatistics | None = None) -> None:
        self._folder = folder
        self._role = None if last is None else last.role
        self._topics: set[tuple[object, ...]] = set()  # Identifies the conditions that held at the last poll.
        self._was_paused = False
        self._retracted: tuple[str, ...] = ()
        self._num_removed: int | None = None
        self._num_averaged = 0 if last is None else last.num_averaged
        self._num_discarded = 0 if last is None else last.num_discarded
        self._latest_points = () if last is None else last.validation_curve[-1:]
        self._last_change = None if last is None else _get_last_change(last)
        self._next_branch_poll = 0
        self._num_polls = 0

    def poll(self, stats: NodeStatistics) -> Iterator[Notice]:
        """Yield an event for each change since the previous call."""
        yield from self._poll_removals(stats)
        yield from self._poll_branches(stats)
        yield from self._poll_curve(stats)
        yield from self._poll_settings(stats)
        yield from self._poll_role(stats)
        yield from self._poll_conditions(stats)
        self._num_polls += 1
        if self._num_polls % POLLS_PER_PROGRESS_UPDATE == 0:
            yield describe_progress(stats)

    def _poll_removals(self, stats: NodeStatistics) -> Iterator[Notice]:
        for update in stats.retracted_updates:
            if update not in self._retracted:
                text = f"the admin has retracted your update {update[:ID_DIGITS]}"
                yield Notice.warning(Code.UPDATE_RETRACTED, text, id=update)
        self._retracted = stats.retracted_updates

        if self._num_removed is not None and stats.num_removed > self._num_removed:
            yield Notice.info(
                Code.UPDATES_REMOVED,
                "the admin has removed updates from the model",
                hint=f"List them with `spikemesh admin log {quote_path(self._folder)}`.",
                num_removed=stats.num_removed,
            )
        self._num_removed = stats.num_removed

    def _poll_branches(self, stats: NodeStatistics) -> Iterator[Notice]:
        """Report the outcome of a partition, but not each of its updates as it arrives."""
        has_news = stats.num_averaged > self._num_averaged or stats.num_discarded > self._num_discarded
        if not has_news or self._num_polls < self._next_branch_poll:
            return
        self._next_branch_poll = self._num_polls + POLLS_PER_PROGRESS_UPDATE
        if stats.num_averaged > self._num_averaged:
            yield Notice.info(
                Code.BRANCHES_AVERAGED,
                f"workers have trained without contact, so their updates are averaged; {stats.num_averaged} in all",
                num_averaged=stats.num_averaged,
            )
        if stats.num_discarded > self._num_discarded:
            yield self._describe_discard(stats)
        self._num_averaged = stats.num_averaged
        self._num_discarded = stats.num_discarded

    def _describe_discard(self, stats: NodeStatistics) -> Notice:
        """Only a node whose own work is lost warns, because only it has saved the model of the losing side."""
        text = (
            "two sides have trained without contact, and their models cannot be averaged, so the run has discarded "
            f"{stats.format_records(stats.num_discarded)} of one side"
        )
        if not stats.num_own_discarded:
            return Notice.info(Code.BRANCH_DISCARDED, text, num_discarded=stats.num_discarded)
        return Notice.warning(
            Code.BRANCH_DISCARDED,
            f"{text}, {stats.num_own_discarded} of them yours",
            hint=f"Usually there is nothing to do. If `spikemesh status {quote_path(self._folder)}` lists a new pinned "
            "restore point, it has your side's model. The admin can roll back to it, which discards the other side.",
            num_discarded=stats.num_discarded,
        )

    def _poll_curve(self, stats: NodeStatistics) -> Iterator[Notice]:
        """Report the curve's newest point, but not the earlier ones that arrive with it."""
        latest_points = stats.validation_curve[-1:]
        if latest_points and latest_points != self._latest_points:
            point = latest_points[0]
            text = f"validation loss {point.bits_per_byte:.3f} bpb after {format_tokens(point.num_tokens)} tokens"
            yield Notice.info(
                Code.MODEL_SCORED,
                text,
                scored_tokens=point.num_tokens,
                bits_per_byte=point.bits_per_byte,
                signer=point.signer,
            )
        self._latest_points = latest_points

    def _poll_settings(self, stats: NodeStatistics) -> Iterator[Notice]:
        """Report the changes since this node has joined."""
        for change in stats.changes:
            if self._last_change is not None and change.number > self._last_change:
                yield Notice.info(Code.SETTINGS_CHANGED, f"the admin has changed the run: {change.text}")
        self._last_change = _get_last_change(stats)

    def _poll_role(self, stats: NodeStatistics) -> Iterator[Notice]:
        title = stats.sealer_title
        if self._role == title.noun and not stats.is_sealer:
            yield Notice.warning(Code.SEALER_ROLE_LOST, f"this node is no longer {title.with_article}")
        elif self._role not in (None, title.noun) and stats.is_sealer:
            needs_text = stats.aggregator is not None
            hint = "If its dataset differs from the run's, give it text to screen guests' updates on (--eval-data)."
            yield Notice.warning(
                Code.SEALER_ROLE_GAINED,
                f"the admin has named this node as {title.with_article}. Keep it running, because the run relies on it",
                hint=hint if needs_text else "",
                needs_text=needs_text,
            )
        self._role = stats.role

    def _poll_conditions(self, stats: NodeStatistics) -> Iterator[Notice]:
        notices = find_notices(stats)
        pause = None if stats.worker is None else stats.worker.pause_reason
        if pause is not None and pause not in notices:
            notices.append(pause)
        for notice in notices:
            if notice.topic not in self._topics and notice.code not in SUMMARIES:
                yield notice
        self._topics = {notice.topic for notice in notices}

        if self._was_paused and pause is None and stats.progress < 1:  # The end of the run also ends a pause.
            yield Notice.info(Code.TRAINING_RESUMED, "training resumed")
        self._was_paused = pause is not None


def _get_last_change(stats: NodeStatistics) -> int:
    return stats.changes[-1].number if stats.changes else 0


def describe_progress(stats: NodeStatistics) -> Notice:
    """Sum up training and traffic in one line. The field "parts" has its phrases, most important first."""
    parts = list(_iter_progress_parts(stats))
    return Notice.info(Code.PROGRESS_UPDATE, ", ".join(parts), parts=parts)


def _iter_progress_parts(stats: NodeStatistics) -> Iterator[str]:
    if stats.hold is not None and stats.hold.code is Code.RESTING:
        yield f"resting until {stats.hold.fields['until']} (monthly limit of traffic)"
    worker = stats.worker
    if worker is not None:
        if worker.pause_reason is not None:
            yield worker.pause_reason.text
        elif worker.state != "training":
            yield worker.state
        elif stats.budget_tokens is None:
            yield f"round {worker.round + 1}"
    if stats.budget_tokens is not None:
        yield format_token_progress(stats.num_tokens, stats.budget_tokens)
    if worker is not None and worker.state == "training" and worker.eta_s is not None:
        yield f"{format_duration(worker.eta_s)} left"
    if worker is not None and (stats.num_own_tokens or stats.guest is not None):
        yield f"{format_tokens(stats.num_own_tokens)} tokens credited to you"
    if stats.guest is not None and stats.guest.num_unused_tokens:
        yield f"{format_tokens(stats.guest.num_unused_tokens)} not used"
    if stats.exit_in_s is not None:
        yield f"stopping in {format_duration(stats.exit_in_s)}"
    if worker is not None:
        if worker.loss is not None:
            summary = f"loss {stats.loss_unit.format(worker.loss)}"
            if worker.held_out_loss is not None:
                summary += f" (held-out {stats.loss_unit.format_value(worker.held_out_loss)})"
            yield summary
        if worker.state == "training" and worker.tokens_per_s:
            yield worker.describe_speed()
    yield format_count(stats.num_peers, "peer")
    yield format_count(stats.num_trained_updates, "update")
    yield f"{format_bytes(stats.sent_bytes)} sent, {format_bytes(stats.received_bytes)} received"

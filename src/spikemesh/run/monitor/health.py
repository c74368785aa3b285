"""Summarize a node's health in one sentence, with advice if the user should act."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal

import msgspec

from spikemesh.run.monitor.alerts import MIN_FREE_BYTES, MIN_SPIKE_RATE
from spikemesh.swarm.node.statistics import NodeStatistics, VolunteerStatistics
from spikemesh.utils.units import format_bytes, format_duration

STALE_AFTER_S = 15.0
"""A running node saves its statistics twice per second, except while it starts."""

FULL_BUDGET_FRACTION = 0.9


class Health(msgspec.Struct, frozen=True):
    """A node's most important condition.

    `advice` says what to do, with commands in backticks. Unlike `summary`, it may contain paths and URLs.
    """

    level: Literal["ok", "idle", "warning", "error"]
    summary: str
    advice: str = ""


def assess_health(
    stats: NodeStatistics | None, *, is_running: bool, now_s: float, folder: str, has_stopped_cleanly: bool = False
) -> Health:
    """Return the most serious problem, or else what the node is doing. `folder` is quoted for use in commands."""
    start = f"Run `spikemesh join {folder}`"
    if stats is None:
        if is_running:
            return Health("idle", "This node is starting.")
        return Health("idle", "This node has not started yet.", f"{start} to start it.")
    volunteer, age = stats.volunteer, format_duration(now_s - stats.time_s)
    if not is_running:
        if volunteer is not None and volunteer.state == "done":
            return Health("idle", "Training is complete, and this node has stopped.", _suggest_model_use(stats, folder))
        resume = "Start your training script again" if stats.is_attached and volunteer else start
        if has_stopped_cleanly:
            return Health("idle", f"This node was stopped {age} ago.", f"{resume} to continue.")
        return Health("error", f"This node stopped unexpectedly {age} ago.", f"{resume} to continue.")
    if now_s - stats.time_s > STALE_AFTER_S:
        advice = "If this lasts, check its terminal for errors, and restart it."
        return Health("warning", f"This node is starting or stuck: it last reported {age} ago.", advice)
    return next(_find_problems(stats, folder), None) or _describe_activity(stats, folder)


def _find_problems(stats: NodeStatistics, folder: str) -> Iterator[Health]:
    """Yield the problems, most serious first."""
    if stats.free_bytes is not None and stats.free_bytes < MIN_FREE_BYTES:
        summary = f"The disk is nearly full, with {format_bytes(stats.free_bytes)} left."
        yield Health("error", summary, "Free some space, or restart the node with a lower `--keep-gb`.")
    if stats.role in ("banned", "revoked"):
        cause = "banned this node" if stats.role == "banned" else "closed this node's invite"
        yield Health("error", f"The admin has {cause}, so its updates do not count.", "Ask the admin for a new ticket.")
    if stats.num_diverged:
        summary = f"{_count(stats.num_diverged, 'peer')} computed other weights from the same updates."
        advice = "If most peers disagree, test this machine's memory. Otherwise tell the admin."
        yield Health("warning", summary, advice)
    for bucket in (bucket for bucket in stats.buckets if bucket.error):
        advice = f"Check the connection and your credentials for {bucket.url}. The error was: {bucket.error}"
        yield Health("warning", "A bucket is unreachable.", advice)
    if not stats.num_peers and not stats.buckets and (stats.peers or stats.role != "admin"):
        advice = "Check your network. If the peers have new addresses, join again with a fresh ticket."
        yield Health("warning", "No peer is reachable, so updates will be exchanged later.", advice)
    if stats.budget_bytes and stats.unsealed_bytes > FULL_BUDGET_FRACTION * stats.budget_bytes:
        advice = "Ask the admin to start their node, or restart this node with a higher `--keep-gb`."
        yield Health("warning", "The disk budget is almost used up by updates that the admin has not sealed.", advice)
    if stats.unreachable_relay:
        advice = f"Check the URL {stats.unreachable_relay}, or restart the node with another `--relay`."
        yield Health("warning", "The relay is unreachable, so only peers with a direct route can connect.", advice)
    if stats.volunteer is not None:
        yield from _find_training_problems(stats.volunteer, folder)


def _find_training_problems(volunteer: VolunteerStatistics, folder: str) -> Iterator[Health]:
    if not volunteer.is_loss_finite:
        yield Health("warning", "The training loss is not finite.", "Check your dataset and lower the learning rate.")
    if volunteer.has_recent_unpublished:
        advice = f"It was {volunteer.unpublished_reason}. If this repeats, check your dataset and hardware."
        yield Health("warning", "One of your latest updates was not merged.", advice)
    if volunteer.spike_rate is not None and volunteer.spike_rate < MIN_SPIKE_RATE:
        advice = f"Continue with a lower learning rate in a new run: `spikemesh init NEW --from {folder}`."
        yield Health("warning", "The neurons have almost stopped firing, so the model cannot learn.", advice)
    loss = volunteer.merged_loss_nats
    if volunteer.regressions and loss is not None and loss >= volunteer.regressions[-1].loss_after_nats:
        advice = f"Run `spikemesh admin log {folder}` to find the update that caused it, and tell the admin."
        yield Health("warning", "The merged model's held-out loss has risen sharply.", advice)


def _describe_activity(stats: NodeStatistics, folder: str) -> Health:
    links = [_count(stats.num_peers, "peer")] * bool(stats.num_peers) + ["a bucket"] * bool(stats.buckets)
    company = f"with {' and '.join(links)}" if links else "alone"
    invite = "" if links else f"To invite others, send them the output of `spikemesh ticket {folder}`."
    if (volunteer := stats.volunteer) is None:
        return Health("ok", f"This node is following the run {company}, without training.", invite)
    if volunteer.state == "done":
        summary = "Training is complete, and this node keeps serving its peers."
        return Health("ok", summary, _suggest_model_use(stats, folder))
    if volunteer.state == "paused":
        is_manual = volunteer.pause_reason.startswith("since")
        advice = f"Run `spikemesh resume {folder}` to continue." if is_manual else ""
        return Health("idle", f"Training is paused {volunteer.pause_reason}.", advice)
    if volunteer.state == "starting":
        return Health("idle", "This node is about to start training.")
    merged = f"{stats.num_own_contributions:,} of the model's {_count(stats.num_contributions, 'update')}"
    return Health("ok", f"This node is training {company}, and has contributed {merged}.", invite)


def _suggest_model_use(stats: NodeStatistics, folder: str) -> str:
    if stats.is_attached:
        return f"To save the model, run `spikemesh export {folder} -o model.safetensors`."
    return f"To try the model, run `spikemesh generate {folder}`."


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"

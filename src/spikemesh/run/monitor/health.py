"""Compute a node's current notices from its statistics: its problems, and what it is doing.

A notice has a code, a level, a text, and a hint on what to do. `spikemesh status`, `spikemesh doctor`, the dashboard
and the node's log all show these notices. Only a hint may contain a path or a URL, because the dashboard's report
includes the texts and is meant to be shared.

Several warnings concern sealers. A node cannot delete a delta until a manifest lists it, so without a sealer its disk
budget fills up and training pauses.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from spikemesh.errors import advise_upgrade
from spikemesh.notices import Code, Notice
from spikemesh.run.config.link import advise_higher_limit
from spikemesh.run.monitor.divergence import find_divergence
from spikemesh.run.monitor.statistics import NodeStatistics, SealerContact, UnmetDecision
from spikemesh.run.pause import PUBLIC_BAN_HINT
from spikemesh.utils.titles import SealerTitle
from spikemesh.utils.units import ID_DIGITS, format_bytes, format_count, format_duration, format_tokens, quote_path

STALE_AFTER_S = 60.0
"""The age at which statistics are stale. A running node saves them twice per second, except while it starts."""

MIN_FREE_BYTES = 1_000_000_000
FULL_BUDGET_FRACTION = 0.9

EARLY_TRAFFIC_SHARE = 0.5
LATE_TRAFFIC_SHARE = 0.9
"""A sealer is warned at the first share of its monthly limit if it is ahead of the calendar, and else at the second."""

MIN_UNANSWERED = 2
"""No sealer is reachable once this many attempts to contact one have failed. A sealer that restarts may miss one."""

DELIVERY_S = 300.0
"""The time that a small manifest may take to arrive. Through a remote bucket, each hop takes up to a minute."""

SNAPSHOT_PARAMETERS_PER_S = 250_000
"""The speed at which a slow connection, of about 8 Mbit/s, downloads a model."""

LONG_RUN_BYTES = 1_000_000_000
"""A run needs a second sealer once it has produced about this much data, a quarter of the default disk budget.

A shorter run would end long before the updates of an outage could fill anybody's budget.
"""

CONCERNS_EVERYBODY = frozenset({Code.WRONG_SUM, Code.SUM_UNCHECKED, Code.RESET_PENDING})
"""The problems for the admin that also put each member's model or training at risk."""

RETRACT = "`spikemesh admin retract FOLDER UPDATE`"
ROLLBACK = "`spikemesh admin rollback FOLDER TARGET`"


def find_notices(stats: NodeStatistics, *, is_running: bool = True) -> list[Notice]:
    """Return the node's own problems, most serious first, and then those for the run's admin.

    A problem that only the admin can solve is a warning on the admin's node, and only information on the others.
    """
    notices = list(_iter_own_problems(stats, is_running=is_running))
    for problem in _iter_admin_problems(stats):
        is_for_this_user = stats.sealing.is_admin or problem.code in CONCERNS_EVERYBODY
        notices.append(problem if is_for_this_user else replace(problem, level="info"))
    return notices


def diagnose(
    stats: NodeStatistics | None, folder: Path, *, is_running: bool, now_s: float, has_stopped_cleanly: bool = False
) -> Notice:
    """Return the one notice that describes the node best: its most serious problem, or else what it is doing.

    Problems for the admin do not count here. They may last for long, and would hide what the node is doing.
    """
    join = f"`spikemesh join {quote_path(folder)}`"
    if stats is None and is_running:
        return Notice.info(Code.STARTING, "this node is starting")
    if stats is None:
        return Notice.info(Code.NEVER_STARTED, "this node has not started yet", hint=f"Run {join} to start it.")

    worker = stats.worker
    age_s = now_s - stats.time_s
    if not is_running:
        if worker is not None and worker.state == "done":
            text = "training is complete, and this node has stopped"
            return Notice.info(Code.STOPPED, text, hint=_suggest_model_use(stats, folder))
        hint = worker.restart_hint if worker is not None and worker.restart_hint else f"Run {join} to continue."
        if has_stopped_cleanly:
            return Notice.info(Code.STOPPED, f"this node was stopped {format_age(age_s)}", hint=hint)
        return Notice.error(Code.CRASHED, f"this node stopped unexpectedly {format_age(age_s)}", hint=hint)
    if abs(age_s) >= STALE_AFTER_S:
        return Notice.warning(
            Code.UNRESPONSIVE,
            f"this node is starting or stuck: it last reported {format_age(age_s)}",
            hint="If this lasts, check its terminal for errors, and restart it.",
        )
    pause = None if worker is None else worker.pause_reason
    # The cause of this pause is a problem too, which would hide it.
    if pause is not None and pause.code in (Code.PAUSED_FOR_AGGREGATOR, Code.WAITING_FOR_INVITE):
        return pause
    for problem in _iter_own_problems(stats, is_running=True):
        if problem.level in ("warning", "error"):
            return problem
    return _describe_activity(stats, folder)


def _describe_activity(stats: NodeStatistics, folder: Path) -> Notice:
    links = []
    if stats.num_peers:
        links.append(format_count(stats.num_peers, "peer"))
    if stats.buckets:
        links.append("a bucket")
    others = f"with {' and '.join(links)}" if links else "alone"
    hint = "" if links else f"To invite others, send them the output of `spikemesh ticket {quote_path(folder)}`."

    worker = stats.worker
    if worker is None and stats.progress >= 1:
        return describe_finished(stats, folder)
    if worker is None and stats.aggregator is not None and stats.aggregator.is_idle:
        hint = "Share the run's link. To train on this machine too, join like any guest in a second terminal."
        return Notice.info(Code.NOBODY_TRAINS, "nobody trains, so this aggregator waits for guests", hint=hint)
    if worker is None:
        activity = "serving" if stats.is_sealer else "following"
        return Notice.info(Code.FOLLOWING, f"this node is {activity} the run {others}, without training", hint=hint)
    if worker.state == "done":
        return describe_finished(stats, folder)
    if worker.pause_reason is not None:
        return worker.pause_reason
    if worker.state == "starting":
        return Notice.info(Code.STARTING, "this node is about to start training")
    share = f"{stats.num_own_updates:,} of the model's {format_count(stats.num_trained_updates, 'update')}"
    return Notice.info(Code.TRAINING, f"this node is training {others}, and has contributed {share}", hint=hint)


def describe_finished(stats: NodeStatistics, folder: Path) -> Notice:
    """Return the notice of a running node whose run has spent its budget."""
    num_unpublished = 0 if stats.worker is None else stats.worker.num_unpublished
    if (guest := stats.guest) is not None:
        num_unpublished += max(0, guest.num_submitted - guest.num_pending - guest.num_credited_updates)
    text = f"the run's budget of {format_tokens(stats.budget_tokens or 0)} tokens has been trained"
    hint = _suggest_model_use(stats, folder)
    if not stats.num_own_updates and num_unpublished:
        text += ", but none of your updates was merged"
        hint += f" To see why none was merged, run `spikemesh status {quote_path(folder)}`."
    elif not stats.num_own_updates and stats.worker is not None:
        text += " by other nodes, so none is left for you"
    if stats.sealing.is_admin:
        hint += f" To train further, use `spikemesh admin steer {quote_path(folder)} --tokens N`."
    else:
        hint += " Training resumes if the admin raises the budget."
    return Notice.info(
        Code.TRAINING_FINISHED,
        f"{text}; still serving peers",
        hint=f"{hint} Ctrl-C stops the node.",
        num_own_updates=stats.num_own_updates,
        num_unpublished=num_unpublished,
    )


def _suggest_model_use(stats: NodeStatistics, folder: Path) -> str:
    if stats.can_generate:
        return f"To try the model, run `spikemesh generate {quote_path(folder)}`."
    return f"To save the model, run `spikemesh export {quote_path(folder)}`."


def _iter_own_problems(stats: NodeStatistics, *, is_running: bool) -> Iterator[Notice]:
    if stats.hold is not None:  # The node falls behind on purpose, which would look like several other problems.
        yield stats.hold
    elif is_running:  # What a stopped node has last seen of its disk and its peers is out of date.
        yield from _iter_live_problems(stats)
    if stats.worker is not None:
        yield from stats.worker.notices


def _is_traffic_limit_near(stats: NodeStatistics) -> bool:
    if not stats.monthly_limit_bytes:
        return False
    used_share = stats.month_bytes / stats.monthly_limit_bytes
    elapsed_share = time.localtime(stats.time_s).tm_mday / 31
    return used_share >= LATE_TRAFFIC_SHARE or used_share >= max(EARLY_TRAFFIC_SHARE, elapsed_share)


def _iter_live_problems(stats: NodeStatistics) -> Iterator[Notice]:
    if stats.free_bytes is not None and stats.free_bytes < MIN_FREE_BYTES:
        yield Notice.error(
            Code.DISK_NEARLY_FULL,
            f"the disk is nearly full, with {format_bytes(stats.free_bytes)} left",
            hint="Free some space, or lower the disk budget (--set keep-gb=N).",
            free_bytes=stats.free_bytes,
        )
    if stats.is_sealer and _is_traffic_limit_near(stats):
        yield Notice.warning(
            Code.TRAFFIC_LIMIT_NEAR,
            f"this node has used {format_bytes(stats.month_bytes)} of its {format_bytes(stats.monthly_limit_bytes)} of "
            "traffic for this month. At that limit it goes offline until the next month, and the run stalls unless it "
            f"has another {stats.sealer_title.noun}",
            hint=advise_higher_limit(stats.monthly_limit_bytes),
        )
    if stats.role in ("banned", "revoked"):
        cause = "banned this node" if stats.role == "banned" else "revoked this node's invite"
        is_shut_out = stats.role == "banned" and stats.is_public
        effect = "other nodes no longer send it the run" if is_shut_out else "it can only follow the run"
        text = f"the admin has {cause}, so {effect}"
        hint = PUBLIC_BAN_HINT if stats.is_public else "Ask the admin for a new ticket."
        if stats.role == "banned" and not stats.is_public:
            hint += " The node also needs a new key: `spikemesh config FOLDER --new-identity`."
        yield Notice.error(Code.NO_LONGER_MEMBER, text, hint=hint, role=stats.role)
    if any(contact.has_other_protocol for contact in stats.sealing.contacts):
        text = f"{stats.sealer_title.with_article} uses another version of spikemesh, so this node cannot reach it"
        yield Notice.warning(Code.OTHER_VERSION, text, hint=advise_upgrade(may_be_earlier=True))
    if stats.num_diverged:
        yield Notice.warning(
            Code.PEERS_DIVERGED,
            f"{format_count(stats.num_diverged, 'peer')} computed other weights from the same updates",
            hint="If most peers disagree, test this machine's memory. Otherwise tell the admin.",
            num_peers=stats.num_diverged,
        )
    for bucket in stats.buckets:
        if bucket.error:
            hint = f"Check the connection and your credentials for {bucket.url}. The error was: {bucket.error}"
            yield Notice.warning(Code.BUCKET_UNREACHABLE, "a bucket is unreachable", hint=hint, url=bucket.url)
    expects_peers = bool(stats.peers) or not stats.is_sealer  # A run's founder starts without any.
    if expects_peers and not stats.num_peers and not stats.buckets:
        text = "no peer is reachable"
        hint = "Check your network. If the peers have new addresses, join again with a fresh ticket."
        if stats.role == "guest":  # A guest cannot train on its own.
            hint = "The organizer's computer may be asleep, or your network may be down. This node keeps trying."
        elif stats.is_public and stats.sealers == (stats.id,):
            hint = "That is normal while no volunteer is online. Otherwise, check your network."
        else:
            text += ", so updates will be exchanged later"
            hint += (
                " If they are training too and the outage lasts many rounds, only the side with more updates will "
                "count."
            )
        yield Notice.warning(Code.NO_PEERS_REACHABLE, text, hint=hint)
    if stats.guest is not None:
        yield from stats.guest.notices
    if stats.aggregator is not None:
        yield from stats.aggregator.notices
    yield from stats.site_notices
    title = stats.sealer_title
    if stats.num_waiting and stats.sealing.due_s > stats.sealing.turns_s:
        yield Notice.warning(
            Code.BRANCH_WAITING,
            f"{stats.format_records(stats.num_waiting)} from a time without contact will count only after "
            f"{title.with_article} has averaged them with the other side's",
            hint=f"Ask the {title.noun} of the other side to start their node soon. Much further training gives "
            "them up.",
            num_waiting=stats.num_waiting,
        )
    missing_seal = find_missing_seal(stats)
    if missing_seal is not None:
        yield missing_seal
    elif stats.budget_bytes and stats.unsealed_bytes > FULL_BUDGET_FRACTION * stats.budget_bytes:
        yield Notice.warning(
            Code.BUDGET_NEARLY_FULL,
            "the disk budget is almost used up by updates that are not sealed yet",
            hint=f"Ask {title.with_article} to start their node, or restart this node with a larger disk budget "
            "(--set keep-gb=N).",
        )
    if stats.unreachable_relay:
        relays = stats.unreachable_relay
        yield Notice.warning(
            Code.RELAY_UNREACHABLE,
            "the relay is unreachable, so only peers with a direct route can connect",
            hint=f"Check that this machine can reach {relays}, or restart the node with another `--relay`.",
            relays=relays,
        )


def find_missing_seal(stats: NodeStatistics) -> Notice | None:
    """Return why this node expects no seal, or None if it does."""
    sealing = stats.sealing
    title = stats.sealer_title
    is_done = stats.worker is not None and stats.worker.state == "done"
    # A sealer that uses a bucket need not answer greetings, so only a missing seal shows that it is gone.
    if sealing.num_unanswered >= MIN_UNANSWERED and not stats.buckets and not is_done:
        code = Code.NO_SEALER_REACHABLE
        problem = f"no {title.noun} is reachable, and none has been heard from for {format_duration(sealing.silent_s)}"
    # Every sealer has had its turn to seal, and the manifest has had time to arrive.
    elif sealing.due_s > sealing.turns_s + DELIVERY_S and not sealing.is_catching_up:
        code = Code.SEAL_OVERDUE
        problem = f"the newest updates have been waiting for {title.with_article} for {format_duration(sealing.due_s)}"
    else:
        return None

    free_fraction = max(0, stats.budget_bytes - stats.unsealed_bytes) / max(1, stats.budget_bytes)
    if stats.role == "guest" and code is Code.NO_SEALER_REACHABLE:
        outlook = "Without an aggregator, a guest pauses after two rounds"
    elif sealing.budget_left_s is None:
        outlook = f"Training pauses when the disk budget is full, and {free_fraction:.0%} of it is left"
    elif sealing.budget_left_s > 0:
        outlook = f"At this rate, the disk budget is full in about {format_duration(sealing.budget_left_s)}"
    else:
        outlook = "The disk budget is full"
    return Notice.warning(
        code,
        f"{problem}. {outlook}",
        hint=f"Ask {title.with_article} to start their node, ask the admin to name another one with "
        f"`{title.command} FOLDER KEY`, or raise the budget (--set keep-gb=N).",
        silent_s=sealing.silent_s,
        due_s=sealing.due_s,
        budget_left_fraction=free_fraction,
        budget_left_s=sealing.budget_left_s,
    )


def _iter_admin_problems(stats: NodeStatistics) -> Iterator[Notice]:
    sealing = stats.sealing
    title = stats.sealer_title
    command = f"{title.command} FOLDER KEY"
    if divergence := find_divergence(stats):
        yield divergence
    if sealing.wrong_sum_signer:
        yield Notice.error(
            Code.WRONG_SUM,
            f"the key {sealing.wrong_sum_signer[:ID_DIGITS]} has signed a model that is not the sum of its updates. "
            f"It may have built on another {title.noun}'s mistake",
            hint=f"The admin should remove the {title.noun} at fault with `{title.format_removal()}`, or return to a "
            f"restore point from before that model with {ROLLBACK}.",
            key=sealing.wrong_sum_signer,
        )
    elif sealing.unchecked_sum_signer:
        yield Notice.warning(
            Code.SUM_UNCHECKED,
            f"the key {sealing.unchecked_sum_signer[:ID_DIGITS]} has signed a model that this node could not check, "
            "because it lacks some of the updates. That is normal after losing contact, but can also hide a forgery",
            hint="Compare the model with this node's pinned restore points, using `spikemesh eval POINT --data TEXT` "
            "or your own code on their export. If it is damaged, the admin should run "
            f"`{title.format_removal()} --restore POINT`.",
            key=sealing.unchecked_sum_signer,
        )
    if sealing.has_other_members and not sealing.contacts:  # Rival decisions can remove all sealers.
        text = f"this run has no {title.noun}, so training will pause when the disk budget is full"
        yield Notice.warning(Code.NO_SEALER, text, hint=f"The admin should name one with `{command}`.")
    for found in list_findings(stats):
        yield _describe_finding(found, title)
    is_long_run = stats.stored_bytes >= min(LONG_RUN_BYTES, stats.budget_bytes / 2)
    if sealing.is_admin and is_long_run and sealing.has_other_members and len(sealing.contacts) == 1:
        yield Notice.warning(
            Code.ONLY_ONE_SEALER,
            f"this run has only one {title.noun} (a node that signs the sum of all updates), so training will pause "
            "if that node stays offline for long",
            hint=f"Name a second one by its node's key with `{command}`.",
        )


def list_findings(stats: NodeStatistics) -> list[UnmetDecision]:
    """Return the admin's decisions that lack their full effect, except a removal whose model may be on its way."""
    download_s = DELIVERY_S + stats.num_parameters / SNAPSHOT_PARAMETERS_PER_S
    is_late = stats.sealing.reset_pending_s > download_s
    return [found for found in stats.sealing.findings if is_late or found.finding != "reset_pending"]


def _describe_finding(found: UnmetDecision, title: SealerTitle) -> Notice:
    key = found.key[:ID_DIGITS]
    update = found.update[:ID_DIGITS]
    match found.finding:
        case "reset_pending":
            code = Code.RESET_PENDING
            text = (
                f"the admin has signed a {found.kind}, but its model has not reached this node. Training done until it "
                "arrives may be discarded"
            )
            hint = "The admin should deliver it with `spikemesh admin sync ITS_FOLDER`, on the node that signed it."
        case "removal_lost":
            code = Code.REMOVAL_LOST
            text = f"the admin's {found.kind} has lost to a rival decision, so the update {update} counts again"
            hint = f"The admin should repeat it with {RETRACT if found.kind == 'retraction' else ROLLBACK}."
        case "sealer_not_removed":
            code = Code.SEALER_NOT_REMOVED
            text = f"the key {key} is no longer {title.with_article}, but the model may still build on its seals"
            hint = f"The admin should remove it again with `{title.format_removal()}`."
        case "sealed_after_ban":
            code = Code.SEALED_AFTER_BAN
            text = f"updates of {key}, up to {update}, were sealed after the admin had excluded that key"
            hint = f"If they are harmful, the admin should remove them with {RETRACT}."
    return Notice.warning(code, text, hint=hint, kind=found.kind, key=found.key, update=found.update)


def describe_contact(contact: SealerContact, own_id: str, *, is_running: bool) -> str:
    """Say whether a sealer is reachable. A stopped node cannot tell, so this is empty for other nodes then."""
    if contact.id == own_id:
        return "this node"
    if not is_running:
        return ""
    state = {True: "reachable", False: "unreachable", None: "no direct contact"}[contact.is_reachable]
    if contact.silent_s is None or contact.silent_s < STALE_AFTER_S:
        return state
    return f"{state}, last heard from {format_age(contact.silent_s)}"


def format_age(age_s: float) -> str:
    """Say when a node reported, as in `5 s ago`."""
    if age_s <= -STALE_AFTER_S:
        return f"{format_duration(-age_s)} in the future (check this machine's clock)"
    return f"{format_duration(age_s)} ago"

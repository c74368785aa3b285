"""`spikemesh status`: show whether a node is running and the statistics that it last saved.

The command never contacts the node. It reads the `NodeStatistics` that the node saves in its folder, and formats them
as (label, text) rows, in which an empty label continues the row above.
"""

from __future__ import annotations

import re
import shutil
import textwrap
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any

import msgspec

from spikemesh.errors import TicketError
from spikemesh.notices import Code, Notice, fill_in_folder
from spikemesh.run.default_folder import find_default_folder
from spikemesh.run.monitor.event_log import read_events
from spikemesh.run.monitor.health import STALE_AFTER_S, describe_contact, find_notices, format_age
from spikemesh.run.monitor.public_statistics import AggregatorStatistics, GuestStatistics, TokenSum
from spikemesh.run.monitor.statistics import DatasetStatistics, NodeStatistics, WorkerStatistics, read_statistics
from spikemesh.run.pause import read_pause
from spikemesh.ui.cli.options import JSON_OPTION, NODES_ARGUMENT
from spikemesh.ui.cli.render.restore_points import build_restore_rows, list_restore_points
from spikemesh.ui.cli.render.text import escape_name, format_names, print_json, print_table
from spikemesh.ui.cli.streams import can_print
from spikemesh.ui.display.formatting import draw_sparkline, format_percent
from spikemesh.utils.files.lock import is_locked
from spikemesh.utils.units import (
    LossUnit,
    format_bytes,
    format_count,
    format_duration,
    format_token_progress,
    format_tokens,
    nats_to_bits,
    quote_path,
)

NAME_COLUMNS = 15
"""The width of the label column. A 64-digit hash still fits next to a label on an 80-column terminal."""

MAX_WORKERS = 5
MAX_PEERS = 8
MAX_SCREENED = 5
"""The text output lists at most this many workers, peers and screened guests. `--json` lists more."""

ROLES = {
    "sealer": "sealer; this node seals updates",
    "aggregator": "aggregator; this node screens and combines the updates of guests",
    "member": "member",
    "guest": "guest; an aggregator screens your updates and adds them to the model",
    "follower": "follower; without an invite, this node cannot contribute",
    "invited": "waiting for the admin's confirmation of this node's invite",
    "revoked": "revoked; the admin has revoked the invite {invite}, so this node only follows the run",
    "banned": "banned by the admin",
}


def status(
    folders: Annotated[list[Path] | None, NODES_ARGUMENT] = None,
    as_json: Annotated[bool, JSON_OPTION] = False,
) -> None:
    """Show a node's progress, peers and traffic, or compare runs.

    This reads the statistics that the node saves in its folder, so it also works while the node is stopped. Losses are
    in bits per byte (bpb), except for a model that is trained with `spikemesh.attach`.

    With several folders, this prints one table of the settings that differ, the losses and the speeds.
    """
    if folders is not None and len(folders) > 1:
        _print_comparison(folders, as_json=as_json)
        return
    folder = folders[0] if folders else find_default_folder()
    statistics = read_statistics(folder)
    is_running = is_locked(folder)
    if statistics is None:
        # These are slow to import, so they are loaded only to explain the error.
        from spikemesh.run.costs.traffic import find_rest
        from spikemesh.run.folder import RunFolder
        from spikemesh.run.keys import load_identity

        run = RunFolder.open_existing(folder)  # Raises a better error than those below if this is not a run's folder.
        if is_running:
            hint = "Its terminal shows what it is doing."
            if rest := find_rest(run):
                hint = f"Its download is paused: {rest}"
            elif wait := _find_wait(folder):
                raise TicketError(f"the node in {folder} has no status yet, because {wait.text}.", hint=wait.hint)
            if identity := load_identity(run):
                hint += f" Its code is {_format_code(identity.id.hex())}."
            raise TicketError(f"the node in {folder} has no status yet, because it does not have the model.", hint=hint)
        raise TicketError(f"{folder} has no status yet. Start its node with `spikemesh join {quote_path(folder)}`.")
    now_s = time.time()
    age_s = now_s - statistics.time_s
    points = list_restore_points(folder, statistics.damaged_restore_points)
    if as_json:
        fields: dict[str, object] = {"is_running": is_running, "age_s": round(age_s, 1), "restore_points": points}
        fields["notices"] = find_notices(statistics, is_running=is_running)
        print_json(_fill_in_hints(msgspec.to_builtins(fields, enc_hook=str) | msgspec.to_builtins(statistics), folder))
        return
    print(f"{escape_name(folder)}: {describe_state(age_s, is_running=is_running)}")
    columns = max(40, shutil.get_terminal_size().columns) - NAME_COLUMNS
    next_line = "\n" + " " * NAME_COLUMNS
    for name, text in _build_rows(folder, statistics, is_running=is_running, age_s=age_s):
        lines = []
        for paragraph in text.split("\n"):
            lines += _wrap(escape_name(paragraph), columns)
        print(name.ljust(NAME_COLUMNS) + next_line.join(lines))
    for name, line in build_restore_rows(folder, points):  # These are not wrapped, so that paths can be copied.
        print(name.ljust(NAME_COLUMNS) + escape_name(line))


def _fill_in_hints(value: Any, folder: Path) -> Any:
    """Return JSON values in which the commands of all notices can be pasted."""
    if isinstance(value, list | tuple):
        return [_fill_in_hints(item, folder) for item in value]
    if not isinstance(value, dict):
        return value
    filled = {key: _fill_in_hints(item, folder) for key, item in value.items()}
    if isinstance(filled.get("hint"), str):
        filled["hint"] = fill_in_folder(filled["hint"], folder)
    return filled


def _print_comparison(folders: list[Path], *, as_json: bool) -> None:
    from spikemesh.models.trials.comparison import summarize_run, tabulate  # It imports numpy.

    runs = [summarize_run(folder) for folder in folders]
    if as_json:
        print_json(msgspec.to_builtins(runs))
        return
    table = tabulate(runs)
    print_table(table.headings, table.rows, right=table.headings[-4:])
    if table.note:
        print(table.note)


def _find_wait(folder: Path) -> Notice | None:
    """Return the event that says why a new node does not download the model yet."""
    wait = None
    for event in read_events(folder):
        if event.code in (Code.WAITING_FOR_INVITE, Code.WAITING_FOR_SLOT):
            wait = event
        elif event.code is Code.DOWNLOADING_INITIAL_WEIGHTS:
            wait = None
    return wait


def _format_code(key: str) -> str:
    from spikemesh.run.admin.applicants import format_key_code  # It imports numpy, and only a guest has a code.

    return format_key_code(key)


def _wrap(text: str, columns: int) -> list[str]:
    """Break `text` into lines, but not within a `command` that fits on one, which the user may want to copy."""

    def protect(command: re.Match[str]) -> str:
        return command[0].replace(" ", "\0") if len(command[0]) < columns else command[0]

    lines = textwrap.wrap(re.sub(r"`[^`]*`", protect, text), columns, break_on_hyphens=False)
    return [line.replace("\0", " ") for line in lines] or [""]


def describe_state(age_s: float, *, is_running: bool) -> str:
    """Describe whether the node is running. It last saved its statistics `age_s` seconds ago."""
    if not is_running:
        return f"stopped, last seen {format_age(age_s)}"
    if abs(age_s) >= STALE_AFTER_S:
        return f"running, but its status was last updated {format_age(age_s)}"
    return "running"


def _build_rows(folder: Path, stats: NodeStatistics, *, is_running: bool, age_s: float) -> Iterator[tuple[str, str]]:
    """Yield the `(label, text)` rows of the output. `age_s` is the time since `stats` was saved."""
    yield "run", f"{stats.run_name}\n{stats.run_id}"
    yield "node", stats.id
    if stats.role == "guest":
        yield "code", _format_code(stats.id)
    yield "role", ROLES[stats.role].format(invite=stats.invite)
    yield "digest", stats.digest
    if stats.budget_tokens is not None:
        yield "progress", _describe_progress(stats, is_running=is_running)
        if stats.num_banned_tokens:
            banned = format_tokens(stats.num_banned_tokens)
            yield "", f"the model also has {banned} tokens from banned keys, which do not count toward the budget"
    for change in stats.changes[-1:]:
        yield "last change", f"{change.text}, after {format_tokens(change.num_tokens)} tokens"
    yield from _build_swarm_rows(stats, is_running=is_running, age_s=age_s)
    if stats.guest is not None:
        yield from _build_guest_rows(stats.guest)
    if stats.aggregator is not None:
        yield from _build_aggregator_rows(stats.aggregator)
    for notice in find_notices(stats, is_running=is_running):
        yield notice.level, str(notice.with_folder(folder))
    yield from _build_resource_rows(stats)
    yield from _build_validation_rows(stats)
    yield from _build_training_rows(folder, stats, is_running=is_running)
    if is_running and stats.exit_in_s is not None:
        yield "exits", f"in {format_duration(stats.exit_in_s - age_s)} (the option `for`)"


def _describe_progress(stats: NodeStatistics, *, is_running: bool) -> str:
    progress = format_token_progress(stats.num_tokens, stats.budget_tokens)
    worker = stats.worker
    if is_running and worker is not None and worker.state == "training" and worker.eta_s is not None:
        return f"{progress}, {format_duration(worker.eta_s)} left"
    return progress


def _build_swarm_rows(stats: NodeStatistics, *, is_running: bool, age_s: float) -> Iterator[tuple[str, str]]:
    """Yield the rows about workers, peers and sealers, and about updates that are not in the merged model."""
    names = {peer.id: f"{peer.id[:10]} {peer.name}".strip() for peer in stats.peers}
    names[stats.id] = "you"
    num_workers = format_count(stats.num_workers, "worker")
    aggregates = ""
    if stats.num_aggregates:
        rounds = format_count(stats.num_aggregator_rounds, "round")
        aggregates = f"; {stats.num_aggregated_updates} in {rounds} of aggregates"
    yield "updates", f"{stats.num_trained_updates} by {num_workers}, {stats.num_own_updates} yours{aggregates}"
    if stats.workers:
        shares = []
        for worker in stats.workers[:MAX_WORKERS]:
            name = names.get(worker.id, worker.id[:10])
            if worker.is_banned:
                name += " (banned)"
            # All guests send one update per round, so only tokens show their work. An attached loop may count none.
            if worker.num_tokens and stats.num_merged_tokens:
                share = worker.num_tokens / stats.num_merged_tokens
            else:
                share = worker.num_updates / stats.num_trained_updates
            shares.append(f"{name} {format_percent(share, 0)}")
        yield "", ", ".join(shares)

    reachable = f"{stats.num_peers} reachable" if is_running else f"{stats.num_peers} connected when it stopped"
    yield "peers", f"{reachable}, {stats.num_diverged} diverged, {stats.num_rejected} records rejected"
    for peer in stats.peers[:MAX_PEERS]:
        if peer.num_records_behind is None:
            sync_state = "had different records"
        elif peer.num_records_behind:
            sync_state = f"was {format_count(peer.num_records_behind, 'record')} behind"
        else:
            sync_state = "was in sync"
        age = format_duration(peer.since_last_seen_s + age_s)
        route = "" if peer.route is None else f", {peer.route}"
        yield "", f"{names[peer.id]}, {peer.version or 'unknown version'}{route}: {sync_state} {age} ago"

    for index, contact in enumerate(stats.sealing.contacts):
        label = stats.sealer_title.plural if index == 0 else ""
        name = f"{contact.id[:10]} {contact.name}".strip()
        state = describe_contact(contact, stats.id, is_running=is_running)
        yield label, f"{name}: {state}" if state else name

    if stats.num_averaged or stats.num_waiting or stats.num_discarded:
        averaged = stats.format_records(stats.num_averaged)
        yield (
            "outages",
            f"{averaged} averaged, {stats.num_waiting} waiting, {stats.num_discarded} discarded",
        )
    if stats.retracted_updates:
        updates = format_names([update[:10] for update in stats.retracted_updates])
        yield "retracted", f"your updates {updates}"
    if stats.signers_missing_deltas:
        signers = format_names([key[:10] for key in stats.signers_missing_deltas])
        yield "waiting", f"for updates by {signers}. No reachable peer has them"


def _build_guest_rows(guest: GuestStatistics) -> Iterator[tuple[str, str]]:
    from spikemesh.public.reasons import REASONS  # A private run does without that package.

    yield "your tokens", guest.describe_sum()
    for reason, num_tokens in guest.unused_tokens.items():
        cause = REASONS[reason].cause if reason in REASONS else reason
        yield "", f"{num_tokens:,} tokens of work did not count, because {cause}"
    updates = format_count(guest.num_credited_updates, "update")
    yield "your credit", f"{updates}; your key is {'established' if guest.is_established else 'still new'}"


def _build_sum_rows(tokens: TokenSum) -> Iterator[tuple[str, str]]:
    yield "guests' tokens", tokens.describe_sum()
    if tokens.unused_tokens:
        reasons = (f"{num_tokens:,} {reason}" for reason, num_tokens in tokens.unused_tokens.items())
        yield "", f"not used: {', '.join(reasons)}"


def _build_aggregator_rows(aggregator: AggregatorStatistics) -> Iterator[tuple[str, str]]:
    guests = f"{aggregator.num_guests} known, {aggregator.num_established} established"
    queued = format_count(aggregator.num_queued, "update")
    yield "guests", f"{guests}; {queued} queued, {format_count(aggregator.num_aggregates, 'aggregate')} published"
    taken = f"{aggregator.num_taken_slots} of {aggregator.num_slots} taken"
    slots = f"{taken}, {aggregator.num_on_trial} on trial, {aggregator.num_waiting} waiting"
    yield "slots", f"{slots} (assuming {aggregator.link}, see `join --link`)"
    if aggregator.is_idle:
        yield "", "nobody trains"
    yield from _build_sum_rows(aggregator.tokens)
    if aggregator.num_recent_tokens:
        yield "work used", aggregator.describe_use()
    screened = [guest for guest in aggregator.screened if guest.is_current]
    for index, guest in enumerate(screened[:MAX_SCREENED]):
        label = "screened out" if index == 0 else ""
        name = f"{guest.id[:10]} {escape_name(guest.name)}".strip()
        rejected = format_count(guest.num_rejected, "update")
        yield label, f"{name}: {rejected} ({guest.reason}), reputation {guest.reputation:.2f}"


def _build_resource_rows(stats: NodeStatistics) -> Iterator[tuple[str, str]]:
    limit = f" (at most {stats.max_mbit:g} Mbit/s)" if stats.max_mbit else ""
    yield "traffic", f"{format_bytes(stats.sent_bytes)} sent{limit}, {format_bytes(stats.received_bytes)} received"
    monthly_limit = f" of {format_bytes(stats.monthly_limit_bytes)}" if stats.monthly_limit_bytes else ""
    month = time.strftime("%B", time.localtime(stats.time_s))
    yield "", f"{format_bytes(stats.month_bytes)}{monthly_limit} in {month}, with buckets and datasets"
    yield "disk, memory", f"{format_bytes(stats.stored_bytes)} stored, {format_bytes(stats.peak_rss_bytes)} peak RSS"
    free = format_bytes(max(0, stats.budget_bytes - stats.unsealed_bytes))
    total = format_bytes(stats.budget_bytes)
    yield "disk budget", f"{free} of {total} left for recent updates (the option `keep-gb`)"
    if stats.reversible_since_s is not None:
        age = format_duration(max(0.0, time.time() - stats.reversible_since_s))
        is_all = stats.num_reversible >= stats.num_updates
        reach = "all updates" if is_all else f"the last {stats.format_records(stats.num_reversible)}"
        yield "rollback", f"this node has the data to undo {reach}, back to {age} ago"
    for bucket in stats.buckets:
        counts = f"{bucket.num_uploaded} records uploaded, {bucket.num_downloaded} downloaded"
        error = f"; {bucket.error}" if bucket.error else ""
        yield "bucket", f"{bucket.url}: {counts}{error}"


def _build_validation_rows(stats: NodeStatistics) -> Iterator[tuple[str, str]]:
    if not stats.validation_curve:
        if stats.budget_tokens is not None:  # An attached model has neither.
            scorer = stats.sealer_title.with_article
            yield "validation", f"pending; {scorer} with a validation set starts scoring within an hour of training"
        return
    point = stats.validation_curve[-1]
    model = f"after {format_tokens(point.num_tokens)} tokens"
    if point.digest == stats.digest:
        model = "for the current model"
    yield "validation", f"{point.bits_per_byte:.3f} bpb {model}, signed by {point.signer[:10]}"
    sparkline = draw_sparkline([point.bits_per_byte for point in stats.validation_curve])
    if len(stats.validation_curve) > 1 and can_print(sparkline):
        yield "", sparkline


def _build_training_rows(folder: Path, stats: NodeStatistics, *, is_running: bool) -> Iterator[tuple[str, str]]:
    worker = stats.worker
    now_s = time.time()
    request = read_pause(folder, now_s)
    if request is not None:  # The user's `spikemesh pause` is saved in a file, so it outlasts a stop of the node.
        yield "paused", str(request.describe(folder, now_s))
    elif is_running and worker is not None and worker.pause_reason is not None:  # For example, `--hours`.
        yield "paused", str(worker.pause_reason.with_folder(folder))
    has_loss_curve = stats.dataset is not None and stats.dataset.loss_curve_nats
    if worker is not None:
        yield "training", _describe_training(worker, stats.loss_unit, is_running=is_running)
        if worker.metrics:
            yield "", ", ".join(f"{name.replace('_', ' ')} {value:.4g}" for name, value in worker.metrics.items())
        if worker.held_out_loss is not None and not has_loss_curve:
            label = "merged model" if stats.guest is None else "local model"  # A guest may measure its own weights.
            yield label, f"held-out loss {stats.loss_unit.format(worker.held_out_loss)}"
    if stats.dataset is not None and stats.dataset.num_steps:
        yield from _build_dataset_rows(stats.dataset, None if is_running else stats.num_updates)
    if worker is not None and worker.state == "done":
        path = quote_path(folder)
        generate = f"spikemesh generate {path}\n" if stats.can_generate else ""
        export = f"spikemesh export {path}"
        if stats.sealing.is_admin:
            yield "next steps", f"{generate}{export}\nspikemesh admin steer {path} --tokens N"
        else:
            yield "next steps", f"{generate}{export}\nspikemesh init NEW --from {path}"


def _describe_training(worker: WorkerStatistics, unit: LossUnit, *, is_running: bool) -> str:
    has_speed = is_running and worker.state == "training" and worker.tokens_per_s
    speed = f", {worker.describe_speed()}" if has_speed else ""
    loss = "" if worker.loss is None else f", loss {unit.format(worker.loss)}"
    is_state_current = is_running or worker.state == "done"  # A stopped node may have last saved "training".
    state = f"{worker.state}, " if is_state_current else ""
    return f"{state}{format_count(worker.round, 'round')}{speed}{loss}"


def _build_dataset_rows(dataset: DatasetStatistics, num_final_updates: int | None) -> Iterator[tuple[str, str]]:
    """Yield the rows about the data and the loss. `num_final_updates` is the size of a stopped node's model."""
    text = f"{dataset.name} ({format_bytes(dataset.num_bytes)} of text)"
    epochs = dataset.num_trained_bytes / dataset.num_bytes
    text += f": read {format_bytes(dataset.num_trained_bytes)} in {format_count(dataset.num_steps, 'step')}"
    text += f", {epochs:.2f} epochs"
    if dataset.num_downloaded_bytes:
        text += f", downloaded {format_bytes(dataset.num_downloaded_bytes)}"
    yield "dataset", text
    if dataset.loss_curve_nats:
        losses = [nats_to_bits(point.loss_nats) for point in dataset.loss_curve_nats]
        num_measured = dataset.loss_curve_nats[-1].num_updates
        when = "" if num_final_updates in (None, num_measured) else " for an earlier model"
        summary = f"held-out loss {losses[-1]:.3f} bpb{when}, initially {losses[0]:.3f}"
        curve = draw_sparkline(losses)
        yield "merged model", f"{summary}\n{curve}" if can_print(curve) else summary

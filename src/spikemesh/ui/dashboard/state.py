"""Read a node's folder and build the state that the page displays.

The server streams this state to the live page, and a report embeds it. It is a JSON object with seven sections:

    volunteer: The first view, in plain words, and the state of the controls (`VolunteerSection`).
    node: The node's health and statistics (`NodeSection`).
    validation_curve: The losses that sealers have signed, and the admin's changes (`CurveSection`).
    metrics_log: Samples of the statistics over time, for the charts.
    member_list: The table of members, and the names of peers.
    model: Text that the merged model has generated.
    events: The newest lines of the node's event log.

A `Notice` is a message for the user, with a code, a level, a text and a hint. Text from peers and from the model passes
through `sanitize_text`, so that it cannot hide or reorder the text around it.
"""

from __future__ import annotations

import contextlib
import datetime
import os
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Annotated, Any, TypeVar

import msgspec

from spikemesh.errors import StoreError
from spikemesh.notices import Code, Level, Notice, fill_in_folder
from spikemesh.run.config.limits import LIMITS, select_limits
from spikemesh.run.config.node_config import FILE_NAME as CONFIG
from spikemesh.run.config.node_config import NodeConfig, read_node_config
from spikemesh.run.costs.traffic import find_rest
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor import members, metrics_log, model_sample
from spikemesh.run.monitor.event_log import LOG_NAME, ROTATED_LOG_NAME
from spikemesh.run.monitor.health import describe_contact, diagnose, find_notices
from spikemesh.run.monitor.members import MemberList, read_json
from spikemesh.run.monitor.metrics_log import decode_lines, read_metrics_log
from spikemesh.run.monitor.model_sample import ModelSample
from spikemesh.run.monitor.statistics import STATUS_NAME, NodeStatistics, SettingsChange, ValidationPoint
from spikemesh.run.pause import read_pause
from spikemesh.ui.dashboard.volunteer import (
    STEPS_OF_STARTING,
    Activity,
    Credit,
    Tokens,
    describe_activity,
    describe_start,
    describe_tokens,
    measure_credit,
)
from spikemesh.ui.display.formatting import sanitize_line, sanitize_text
from spikemesh.utils.files.lock import is_locked
from spikemesh.utils.system.files import open_reader
from spikemesh.utils.units import ID_DIGITS, UNKNOWN_LOSS_UNIT, LossUnit, quote_path

Value = TypeVar("Value")
State = dict[str, Any]

MAX_EVENTS = 50
MAX_HINT_CHARS = 4000
"""A hint may have several commands with long paths, which must stay whole."""
MAX_MESSAGE_CHARS = 400
LOG_TAIL_BYTES = 128 << 10

HIDDEN_EVENTS = frozenset({Code.PROGRESS_UPDATE})
"""The page shows all events except these, and those of level debug."""

WORKING = frozenset({Code.FOLLOWING, Code.TRAINING, Code.TRAINING_FINISHED})
"""With these notices, the page shows the node's health in green."""


class LoggedEvent(msgspec.Struct, frozen=True):
    """The fields of a line in the event log that the page shows."""

    time: datetime.datetime
    event: str
    level: Level
    message: str
    hint: str = ""
    key: Annotated[str, msgspec.Meta(pattern="^([0-9a-f]{2})*$")] = ""
    """The public key that the event is about, if any."""
    request: str = ""
    """What the organizer wants a waiting volunteer to do with their code."""


class SealerRow(msgspec.Struct, frozen=True, kw_only=True):
    """A sealer, and whether it is reachable, in words."""

    id: str
    name: str
    state: str


class NodeSection(msgspec.Struct, frozen=True, kw_only=True):
    """The node's health, and the part of its statistics that is safe to share.

    `NodeStatistics` itself is not sent to the page, because it has paths, URLs and unsanitized names.
    """

    health: Notice
    color: str = "idle"
    """The color of `health`: "ok", "idle", "warning" or "error"."""
    warnings: tuple[Notice, ...] = ()
    """The current notices besides `health`."""
    sealers: tuple[SealerRow, ...] = ()
    sealers_heading: str = ""
    is_running: bool = False
    id: str = ""
    name: str = ""
    run_name: str = ""
    run_id: str = ""
    can_generate: bool = True
    max_sampled_parameters: int = model_sample.MAX_PARAMETERS
    digest: str = ""
    num_peers: int = 0
    num_relayed: int = 0
    has_bucket: bool = False
    loss_unit: LossUnit = UNKNOWN_LOSS_UNIT
    round: int | None = None
    eta_s: float | None = None
    tokens_per_s: float | None = None
    bytes_per_s: float | None = None
    guest: dict[str, float] | None = None
    """On a guest, the numeric fields of `GuestStatistics`."""
    aggregator: dict[str, float] | None = None
    """On an aggregator, the numeric fields of `AggregatorStatistics`."""
    metrics: dict[str, float] = {}
    """The numbers that the latest training step has reported, by name."""
    numbers: dict[str, float] = {}
    """The numeric fields of `NodeStatistics`, by name."""


class VolunteerSection(msgspec.Struct, frozen=True, kw_only=True):
    """What a volunteer sees first."""

    activity: Activity
    folder: str
    """The node's folder, quoted for the commands that the page suggests."""
    notices: tuple[Notice, ...]
    """What needs the attention of somebody who looks after the run. A volunteer finds these in the details."""
    credit: Credit
    tokens: Tokens | None
    is_paused: bool
    is_worker: bool
    """Whether the node's options let it train."""
    can_approve: bool
    """Whether the node is an aggregator on a machine with the admin key."""
    limits: dict[str, object] | None
    """The saved values of `LIMITS`. None if `config.toml` is invalid."""


class CurveSection(msgspec.Struct, frozen=True):
    """The validation curve, and the changes of the run's settings that are marked on it."""

    points: tuple[tuple[int, float], ...] = ()
    """Pairs of tokens and bits per byte."""
    changes: tuple[SettingsChange, ...] = ()

    @classmethod
    def build(cls, points: Iterable[ValidationPoint], changes: tuple[SettingsChange, ...]) -> CurveSection:
        return cls(tuple((point.num_tokens, point.bits_per_byte) for point in points), changes)


class MemberRow(msgspec.Struct, frozen=True, kw_only=True):
    """A row of the table of members. See `spikemesh.Member`."""

    id: str
    name: str
    role: str
    num_updates: int = 0
    num_tokens: int = 0
    num_removed: int = 0
    num_unused: int = 0
    last_time_s: int | None = None


class StateReader:
    """Reads the state of the node in `folder`, which need not exist yet. A file is parsed only when it has changed."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._cache: dict[str, tuple[object, Any]] = {}  # By file name, the file's version and its parsed content.

    def read_statistics(self) -> NodeStatistics | None:
        return self._read_cached(STATUS_NAME, lambda path: read_json(path, NodeStatistics))

    def read(self) -> State:
        stats = self.read_statistics()
        is_running = is_locked(self.folder)
        curve = CurveSection() if stats is None else CurveSection.build(stats.validation_curve, stats.changes)
        _, member_list = self._read_cached(members.FILE_NAME, _read_member_list)
        sections: State = {
            "validation_curve": curve,
            "metrics_log": self._read_cached(metrics_log.FILE_NAME, lambda _: read_metrics_log(self.folder)),
            "member_list": member_list,
            "model": self._read_cached(model_sample.FILE_NAME, lambda path: clean_sample(read_json(path, ModelSample))),
            "events": self._read_cached(LOG_NAME, _read_events),
        }
        has_stopped_cleanly = any(event.event == Code.NODE_STOPPED for event in sections["events"][:1])
        health = diagnose(
            stats, self.folder, is_running=is_running, now_s=time.time(), has_stopped_cleanly=has_stopped_cleanly
        )
        if stats is None and is_running:
            health = find_rest(RunFolder(self.folder)) or health
        sections["volunteer"] = self._describe_volunteer(stats, health, sections["events"], is_running=is_running)
        if stats is None:
            return {"node": NodeSection(health=_prepare_notice(health, self.folder), is_running=is_running), **sections}
        return {"node": _describe_node(stats, health, self.folder, is_running=is_running), **sections}

    def _describe_volunteer(
        self, stats: NodeStatistics | None, health: Notice, events: list[LoggedEvent], *, is_running: bool
    ) -> VolunteerSection:
        reported_s = 0.0 if stats is None else stats.time_s
        newer_events = (event for event in events if event.time.timestamp() > reported_s)
        start_event = next((event for event in newer_events if event.event in STEPS_OF_STARTING), None)
        starting = (
            None
            if start_event is None
            else describe_start(Code(start_event.event), start_event.key, start_event.request)
        )
        pause = read_pause(self.folder, time.time())
        config = self._read_cached(CONFIG, _read_config)
        is_worker = config is None or config.train
        activity = describe_activity(stats, health, starting, pause, is_worker=is_worker)
        notices = []
        if stats is not None and is_running and (stats.is_sealer or stats.sealing.is_admin):
            notices = find_notices(stats)

        saved_members, _ = self._read_cached(members.FILE_NAME, _read_member_list)
        return VolunteerSection(
            activity=msgspec.structs.replace(activity, advice=_clean_hint(activity.advice, self.folder)),
            folder=sanitize_text(quote_path(self.folder)),
            notices=tuple(_prepare_notice(notice, self.folder) for notice in notices),
            tokens=None if stats is None else describe_tokens(stats),
            credit=measure_credit(saved_members.members, "" if stats is None else stats.id),
            is_paused=pause is not None,
            is_worker=is_worker,
            can_approve=stats is not None and stats.role == "aggregator" and stats.sealing.is_admin,
            limits=None if config is None else select_limits(config),
        )

    def _read_cached(self, name: str, read: Callable[[Path], Value]) -> Value:
        """Return `read(path)` for the file `name`. Call it again only if the file was changed, replaced or deleted."""
        path = self.folder / name
        version = None
        with contextlib.suppress(OSError):
            status = path.stat()
            version = status.st_ino, status.st_size, status.st_mtime_ns
        if name not in self._cache or self._cache[name][0] != version:
            self._cache[name] = version, read(path)
        content: Value = self._cache[name][1]
        return content


def _prepare_notice(notice: Notice, folder: Path) -> Notice:
    """Make the text a sentence, and leave out the fields, which may hold paths and are not shown."""
    sentence = _clean_message(f"{notice.text[:1].upper()}{notice.text[1:]}.")
    return Notice(notice.code, notice.level, sentence, _clean_hint(notice.hint, folder))


def find_changes(old: State, new: State) -> State:
    """Return the sections of `new` that differ. If the metrics log has only grown, `new_samples` replaces it."""
    changes = {name: value for name, value in new.items() if name not in old or value != old[name]}
    sent = old.get("metrics_log", ())
    samples = changes.get("metrics_log", ())
    if 0 < len(sent) <= len(samples) and samples[len(sent) - 1] == sent[-1]:
        changes["new_samples"] = changes.pop("metrics_log")[len(sent) :]
    return changes


def _describe_node(stats: NodeStatistics, health: Notice, folder: Path, *, is_running: bool) -> NodeSection:
    worker = stats.worker
    is_current = is_running and health.code is not Code.UNRESPONSIVE
    is_training = is_current and worker is not None and worker.state == "training"
    training = worker if is_training else None
    warnings = [notice for notice in find_notices(stats, is_running=is_running) if notice != health]
    color: str = health.level
    if health.code in WORKING:
        color = "ok"
    elif health.level == "info" or (worker is not None and health == worker.pause_reason):
        color = "idle"

    sealers = []
    for contact in stats.sealing.contacts:
        # The page already marks this node's name.
        state = "" if contact.id == stats.id else describe_contact(contact, stats.id, is_running=is_running)
        sealers.append(SealerRow(id=contact.id[:ID_DIGITS], name=sanitize_line(contact.name), state=state))

    numbers = _select_numbers(stats)
    del numbers["time_s"]  # It always changes, so an idle node's section would be sent again and again.

    return NodeSection(
        health=_prepare_notice(health, folder),
        color=color,
        warnings=tuple(_prepare_notice(warning, folder) for warning in warnings),
        sealers=tuple(sealers),
        sealers_heading=stats.sealer_title.plural.capitalize(),
        is_running=is_running,
        id=stats.id[:ID_DIGITS],
        name=sanitize_line(stats.name),
        run_name=sanitize_line(stats.run_name),
        run_id=stats.run_id[:ID_DIGITS],
        can_generate=stats.can_generate,
        digest=stats.digest[:ID_DIGITS],
        num_peers=stats.num_peers if is_running else 0,
        num_relayed=stats.num_relayed if is_running else 0,
        has_bucket=bool(stats.buckets),
        loss_unit=stats.loss_unit,
        round=worker.round if worker else None,
        eta_s=training.eta_s if training else None,
        tokens_per_s=training.tokens_per_s if training else None,
        bytes_per_s=training.bytes_per_s if training else None,
        guest=_select_numbers(stats.guest) if stats.guest else None,
        aggregator=_select_numbers(stats.aggregator) if stats.aggregator else None,
        metrics=training.metrics if training else {},
        numbers=numbers,
    )


def _select_numbers(statistics: msgspec.Struct) -> dict[str, float]:
    """Numbers need no sanitizing, so a new numeric field reaches the page without a change here."""
    fields = msgspec.structs.asdict(statistics)
    return {name: value for name, value in fields.items() if type(value) in (int, float)}


def _read_config(path: Path) -> NodeConfig | None:
    with contextlib.suppress(StoreError):
        return read_node_config(path.parent, lambda name: name == "train" or name in LIMITS)
    return None


def _read_member_list(path: Path) -> tuple[MemberList, State]:
    """Return the saved list, and the page's section."""
    saved = read_json(path, MemberList) or MemberList()
    rows = {
        member.key: MemberRow(
            id=member.key[:ID_DIGITS],
            name=sanitize_line(member.name or saved.peer_names.get(member.key, "")),
            role=member.role,
            num_updates=member.num_updates,
            num_tokens=member.num_tokens,
            num_removed=member.num_removed,
            num_unused=max(member.num_unused, saved.num_refused.get(member.key, 0)),
            last_time_s=member.last_time_s,
        )
        for member in saved.members
    }
    # Add a row for each key of which this node has only unused updates.
    for key, count in saved.num_refused.items():
        name = sanitize_line(saved.peer_names.get(key, ""))
        rows.setdefault(key, MemberRow(id=key[:ID_DIGITS], name=name, role="none merged", num_unused=count))
    names = {key[:ID_DIGITS]: sanitize_line(name) for key, name in saved.peer_names.items()}
    most_first = sorted(rows.values(), key=lambda row: (-row.num_tokens, -row.num_updates))
    return saved, {"members": most_first, "peer_names": names}


def clean_sample(sample: ModelSample | None) -> ModelSample | None:
    return sample and msgspec.structs.replace(sample, text=sanitize_text(sample.text))


def _read_events(path: Path) -> list[LoggedEvent]:
    """Return the newest events that concern the user, newest first."""
    data = _read_tail(path, LOG_TAIL_BYTES)
    data = _read_tail(path.with_name(ROTATED_LOG_NAME), LOG_TAIL_BYTES - len(data)) + data
    events = [
        event
        for event in decode_lines(data, LoggedEvent)
        if event.level != "debug" and event.event not in HIDDEN_EVENTS
    ]
    return [
        msgspec.structs.replace(event, message=_clean_message(event.message), hint=_clean_hint(event.hint, path.parent))
        for event in reversed(events[-MAX_EVENTS:])
    ]


def _read_tail(path: Path, num_bytes: int) -> bytes:
    with contextlib.suppress(OSError), open_reader(path) as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - num_bytes))
        return file.read(num_bytes)
    return b""


def _clean_hint(hint: str, folder: Path) -> str:
    return fill_in_folder(sanitize_text(hint[:MAX_HINT_CHARS]), folder)


def _clean_message(text: str) -> str:
    return sanitize_line("; ".join(text.splitlines()), MAX_MESSAGE_CHARS)

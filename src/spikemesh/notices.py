"""`Notice`, the one way in which a node tells its user something, and the codes of all notices.

A notice is either an event, such as a peer that has connected, or a condition that lasts, such as a full disk.
`swarm/events.py` delivers events, and `run/monitor/health.py` finds the current conditions. A rate limit drops
events that repeat too often.

    >>> notice = Notice.warning(Code.DISK_NEARLY_FULL, "the disk is nearly full", hint="Free some space.", free_bytes=9)
    >>> str(notice)
    'the disk is nearly full. Free some space.'
    >>> notice.code == "disk_nearly_full", notice.fields
    (True, {'free_bytes': 9})
"""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import Iterator, Sequence
from enum import StrEnum, auto
from pathlib import Path
from typing import Any, Literal

import msgspec

from spikemesh.errors import SpikemeshError, first_expected_error, join_sentences
from spikemesh.utils.units import quote_path

Level = Literal["debug", "info", "warning", "error"]

SUBJECT_FIELDS = ("peer", "url", "path", "key", "update", "action", "scored_tokens")
"""The fields that say what a notice is about. Two notices with the same code and subject report the same thing."""


class Code(StrEnum):
    """The kinds of notice. Each is a string, such as `"peer_connected"`, for programs to test.

    The text of a notice is written where it is created, so search for `Code.NAME` to see when it occurs.
    """

    # Events of starting and stopping
    REQUESTING_RUN = auto()
    WAITING_FOR_SLOT = auto()
    WAITING_FOR_INVITE = auto()
    WAITING_FOR_RUN = auto()
    TICKET_CHANGED = auto()
    PAGE_TICKET_UNUSABLE = auto()
    TICKET_BUCKETS_UNUSED = auto()
    DOWNLOADING_INITIAL_WEIGHTS = auto()
    NODE_STARTED = auto()
    NODE_RETURNED = auto()
    NODE_STOPPED = auto()
    LIMITS_ACTIVE = auto()
    NAME_ALTERED = auto()
    TIME_LIMIT_REACHED = auto()
    REST_ENDED = auto()
    TRAINING_DISABLED = auto()
    NOT_ADMITTED = auto()
    GUEST_LACKS_ADDRESS = auto()
    NEEDS_TRAINING_SCRIPT = auto()
    IDENTITY_RENEWED = auto()
    NODE_RESTARTING = auto()
    OUTPUT_DROPPED = auto()
    DASHBOARD_STARTED = auto()
    DASHBOARD_FAILED = auto()
    KEY_IN_USE = auto()

    # Events of peers and relays
    PEER_CONNECTED = auto()
    PEER_LOST = auto()
    PEER_DIVERGED = auto()
    NO_PEERS_REACHABLE = auto()
    GREETING_FAILED = auto()
    OTHER_VERSION = auto()
    SYNC_FAILED = auto()
    USING_PUBLIC_RELAYS = auto()
    RELAYS_DIFFER = auto()
    RELAY_UNREACHABLE = auto()
    RELAY_RECONNECTED = auto()

    # Events of the merged model
    ACCUMULATOR_UPDATED = auto()
    RECORD_REJECTED = auto()
    DELTA_MISSING = auto()
    DOWNLOADING_SNAPSHOT = auto()
    CATCH_UP_FAILED = auto()
    RECOMPUTED = auto()
    MODEL_REPLACED = auto()
    BRANCHES_AVERAGED = auto()
    BRANCH_DISCARDED = auto()
    HISTORY_FORKED = auto()
    MODEL_SCORED = auto()

    # Events of the admin, sealers, aggregators and guests
    DECISIONS_NOT_APPLIED = auto()
    UPDATE_RETRACTED = auto()
    UPDATES_REMOVED = auto()
    ROLLED_BACK = auto()
    SEALER_ROLE_GAINED = auto()
    SEALER_ROLE_LOST = auto()
    SEAL_FAILED = auto()
    SCORING_FAILED = auto()
    NOBODY_TRAINS = auto()
    COHORT_CLOSED = auto()
    HARMFUL_GUESTS = auto()
    STEP_SHORTENED = auto()
    OUTER_LR_CHANGED = auto()
    AGGREGATE_WITHHELD = auto()
    AGGREGATION_FAILED = auto()

    # Events of buckets
    BUCKET_WAS_EMPTY = auto()
    BUCKET_FAILED = auto()
    BUCKET_OBJECT_DAMAGED = auto()
    BUCKET_OBJECT_REPAIRED = auto()
    LAST_UPLOAD_FAILED = auto()

    # Events of the node's folder
    FILE_DAMAGED = auto()
    STATE_SET_ASIDE = auto()
    CAUGHT_UP_AFTER_DAMAGE = auto()
    RESTORE_POINT_SAVED = auto()
    RESTORE_POINT_FAILED = auto()
    RECORDING_FAILED = auto()

    # Events of a public run's site
    SITE_PUBLISHED = auto()
    SITE_FAILED = auto()

    # Events of training
    DATASET_LOADED = auto()
    DEVICE_CHOSEN = auto()
    GPU_UNUSED = auto()
    GPU_NOT_FUSED = auto()
    GPU_NOT_MEASURED = auto()
    GPU_LOST = auto()
    PRECISION_UNUSED = auto()
    PLAN_CHANGED = auto()
    SCREENING_MOVED = auto()
    DATASET_NEEDS_PERMISSION = auto()
    DATASET_HARD_TO_STREAM = auto()
    DATASET_PREVIEW = auto()
    DATASET_REPEATED = auto()
    DATASET_SUSPICIOUS = auto()
    TRAINING_STARTED = auto()
    TOKENS_MEASURED = auto()
    TOKENIZER_UNSUITED = auto()
    PROGRESS_UPDATE = auto()
    RAN_OUT_OF_MEMORY = auto()
    OWN_UPDATE_WITHHELD = auto()
    OWN_UPDATE_UNUSED = auto()
    ROUND_DISCARDED = auto()
    TRAINING_RESUMED = auto()
    TRAINING_FINISHED = auto()
    RESULT_READY = auto()
    RUN_REOPENED = auto()
    SETTINGS_CHANGED = auto()
    OWN_DATA_KEPT = auto()
    MODEL_SHAPE_KEPT = auto()
    MODEL_GROWN = auto()
    CHECKPOINT_MATCHED = auto()
    DEFAULT_USED = auto()
    NEWER_SETTINGS_KEPT = auto()
    LEARNING_RATE_LOWERED = auto()
    EARLIER_HISTORY_LOST = auto()

    # Events of checking this machine before a node starts
    USAGE_ESTIMATED = auto()
    DISK_TOO_SMALL = auto()
    DISK_TOO_SMALL_FOR_SWARM = auto()
    MEMORY_TOO_SMALL = auto()

    # Events of `attach`: joining and leaving
    ATTACHED = auto()
    EARLIER_SWARM_CLOSED = auto()
    RUN_ALREADY_STARTED = auto()
    WAITING_FOR_WORKERS = auto()
    WAITING_FOR_SLOWER_WORKER = auto()
    PACING_TIMED_OUT = auto()
    TRAINING_WITHOUT_NODE = auto()
    WAITING_ON_EXIT = auto()
    EXIT_TIMED_OUT = auto()
    LAST_ROUND_UNPUBLISHED = auto()
    FINAL_LOSS_RISEN = auto()

    # Events of `attach`: the user's model and loop
    NO_STEP_TAKEN = auto()
    STEP_CAPTURED = auto()
    UPDATE_CLIPPED = auto()
    BUFFERS_REPLACED = auto()
    BUFFERS_NOT_FINITE = auto()

    # Conditions: problems of the node
    DISK_NEARLY_FULL = auto()
    TRAFFIC_LIMIT_NEAR = auto()
    RESTING = auto()
    CATCHING_UP_AFTER_DAMAGE = auto()
    NO_LONGER_MEMBER = auto()
    PEERS_DIVERGED = auto()
    BUCKET_UNREACHABLE = auto()
    NO_SEALER_REACHABLE = auto()
    SEAL_OVERDUE = auto()
    BRANCH_WAITING = auto()
    BUDGET_NEARLY_FULL = auto()
    AGGREGATION_PAUSED = auto()
    GUEST_WORK_UNUSED = auto()
    GUESTS_WAITING = auto()
    FLOOD_OF_KEYS = auto()
    APPLICANTS_WAITING = auto()
    GUESTS_ABOVE_LIMIT = auto()

    # Conditions: problems of training
    LOSS_NOT_FINITE = auto()
    UPDATE_NOT_MERGED = auto()
    UPDATES_NOT_USED = auto()
    NOT_ADVANCING = auto()
    NEURONS_SILENT = auto()
    DATASET_UNREACHABLE = auto()
    DATASET_TRAFFIC_HIGH = auto()
    DATA_SKIPPED = auto()
    LOSS_RISEN = auto()

    # Conditions: problems that the admin should act on
    TRAINING_DIVERGES = auto()
    WRONG_SUM = auto()
    SUM_UNCHECKED = auto()
    NO_SEALER = auto()
    ONLY_ONE_SEALER = auto()
    RESET_PENDING = auto()
    REMOVAL_LOST = auto()
    SEALER_NOT_REMOVED = auto()
    SEALED_AFTER_BAN = auto()

    # Conditions: why training is paused
    PAUSED_ON_REQUEST = auto()
    PAUSED_OUTSIDE_HOURS = auto()
    PAUSED_ON_BATTERY = auto()
    PAUSED_WHILE_BUSY = auto()
    PAUSED_FOR_MEMORY = auto()
    PAUSED_NOT_MEMBER = auto()
    PAUSED_BUDGET_FULL = auto()
    PAUSED_FOR_CONSENT = auto()
    PAUSED_FOR_DATA = auto()
    PAUSED_FOR_HARM = auto()
    PAUSED_FOR_AGGREGATOR = auto()

    # Conditions: what else the node is doing
    NEVER_STARTED = auto()
    STARTING = auto()
    FOLLOWING = auto()
    TRAINING = auto()
    UNRESPONSIVE = auto()
    STOPPED = auto()
    CRASHED = auto()


class Notice(msgspec.Struct, frozen=True):
    """Something that a node tells its user. `str(notice)` is the text, followed by the hint.

    Create one with `Notice.debug`, `Notice.info`, `Notice.warning`, `Notice.error` or `Notice.failure`. These take the
    fields as keyword arguments, and escape every character that could control a terminal, so the text may quote peers.
    That includes line breaks, so pass a text of several lines as a list.

    Attributes:
        code: The kind of notice. Programs should test this and `fields`, because the wording may change.
        level: How much it matters, as in `logging`. The command line hides "debug" notices unless it prints JSON.
        text: What has happened or what is wrong.
        hint: What the user can do about it, if anything. It may name commands, which are in backticks, and flags.
            `FOLDER` stands for the folder of this node, and `with_folder` fills that in. Other folders have longer
            placeholders, such as `NEW_FOLDER`.
        fields: The facts in the text, as values that JSON can hold. For example, "peer" is a public key in hex.
        count: How many events this one stands for, including earlier ones that the rate limit has dropped.
    """

    code: Code
    level: Level
    text: str
    hint: str = ""
    fields: dict[str, Any] = {}
    count: int = 1

    @classmethod
    def debug(cls, code: Code, text: str | list[str], /, *, hint: str = "", **fields: Any) -> Notice:
        return cls(code, "debug", _escape(text), _escape(hint), fields)

    @classmethod
    def info(cls, code: Code, text: str | list[str], /, *, hint: str = "", **fields: Any) -> Notice:
        return cls(code, "info", _escape(text), _escape(hint), fields)

    @classmethod
    def warning(cls, code: Code, text: str | list[str], /, *, hint: str = "", **fields: Any) -> Notice:
        return cls(code, "warning", _escape(text), _escape(hint), fields)

    @classmethod
    def error(cls, code: Code, text: str | list[str], /, *, hint: str = "", **fields: Any) -> Notice:
        return cls(code, "error", _escape(text), _escape(hint), fields)

    @classmethod
    def failure(cls, code: Code, action: str, error: object, /, *, level: Level = "warning", **fields: Any) -> Notice:
        """Return the notice that the node could not do `action`, such as "seal the newest updates", and why."""
        text = _escape(f"could not {action}: {error}")
        return cls(code, level, text, fields={"action": action, "reason": str(error), **fields})

    @property
    def topic(self) -> tuple[object, ...]:
        """The code and the subject. The rate limit counts per topic, and a condition is new if its topic is."""
        return self.code, *(self.fields.get(name) for name in SUBJECT_FIELDS)

    def with_folder(self, folder: Path) -> Notice:
        """Return the notice with commands that the owner of the node in `folder` can paste."""
        return msgspec.structs.replace(self, hint=fill_in_folder(self.hint, folder))

    def __str__(self) -> str:
        return join_sentences(self.text, self.hint)


def fill_in_folder(hint: str, folder: Path) -> str:
    """Replace the argument `FOLDER` in a hint with the path, quoted for the shell. Never publish the result."""
    return re.sub(r"(?<= )FOLDER\b", lambda _: _escape(quote_path(folder)), hint)


@contextlib.contextmanager
def name_folder_in_errors(folder: Path) -> Iterator[None]:
    """Apply `fill_in_folder` to the error that the block raises, which concerns the node in `folder`."""
    try:
        yield
    except (Exception, ExceptionGroup) as error:
        expected = first_expected_error(error)
        if isinstance(expected, SpikemeshError):
            expected.hint = fill_in_folder(expected.hint, folder)
            expected.args = (join_sentences(expected.problem, expected.hint),)
        raise


def log_notice(notice: Notice) -> None:
    """Pass a notice to the logger "spikemesh", which by default shows only warnings and errors.

    A handler finds the notice itself in the attribute `notice` of the log record.
    """
    level = logging.getLevelNamesMapping()[notice.level.upper()]
    logging.getLogger("spikemesh").log(level, "spikemesh: %s", notice, extra={"notice": notice})


def _escape(text: str | Sequence[str]) -> str:
    if not isinstance(text, str):
        return "\n".join(map(_escape, text))
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)

"""Lifecycle events of a node, from startup to shutdown, and the log file that stores all events.

These events go to the same listeners as the network events of `spikemesh.swarm.events`. `str(event)` is the log
line, and events with `is_important` are shown to the user by default.
"""

from __future__ import annotations

import datetime
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import ClassVar

import msgspec

from spikemesh.advice import Interface, Remedy, Task
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.swarm.events import Event
from spikemesh.utils.units import format_bytes, format_duration

SMALL_DATASET_BYTES = 100_000
MAX_LISTED = 5

LOG_NAME = "events.jsonl"
ROTATED_LOG_NAME = "events.older.jsonl"
MAX_LOG_BYTES = 8 << 20
"""The size at which the event log is rotated."""


class RequestingRun(Event, frozen=True):
    """A joining node is requesting the run's description from the peer or shared storage named in its ticket."""

    is_important: ClassVar[bool] = True

    def describe(self) -> str:
        return f"requesting the run from {self.peer}"


class DownloadingInitialWeights(Event, frozen=True):
    """The node is downloading the run's initial weights."""

    is_important: ClassVar[bool] = True
    num_bytes: int

    def describe(self) -> str:
        return f"downloading the initial weights ({format_bytes(self.num_bytes)})"


class NodeStarted(Event, frozen=True):
    """The node is listening, and others can join. The ticket is a secret, so no event contains it."""

    is_important: ClassVar[bool] = True
    run: str
    node: str
    relay: str | None

    def describe(self) -> str:
        relay = "" if self.relay is None else f"\nrelay  {self.relay}"
        return f"run    {self.run}\nnode   {self.node}{relay}"


class NotAdmitted(Event, frozen=True):
    """The node was asked to train, but it has no invite and the run is private."""

    is_important: ClassVar[bool] = True

    def describe(self) -> str:
        return "the ticket has no invite, so this node follows the run and does not train"

    def get_remedies(self) -> Sequence[Remedy]:
        return [Remedy("ask the run's admin for a ticket with an invite, and join in the same folder", Task.JOIN)]


class NeedsTrainingScript(Event, frozen=True):
    """The node was asked to train, but the run's model is defined by its users' code."""

    is_important: ClassVar[bool] = True

    def describe(self) -> str:
        return (
            "this run's model is trained with `spikemesh.attach`, so this node only stores and forwards updates. To "
            "train, pass the ticket or folder to `attach` in the run's training script"
        )


class IdentityRenewed(Event, frozen=True):
    """The node restarts with a new key, because a copy of its folder was training with the old one."""

    is_important: ClassVar[bool] = True
    old_key_file: str

    def describe(self) -> str:
        return (
            "another node is training with this node's key, probably from a copy of its folder. This node restarts "
            f"with a new key. All updates still count, and the old key is saved as {self.old_key_file}"
        )


class LimitsActive(Event, frozen=True):
    """A reminder of the saved options that limit the node's use of the machine and the network."""

    is_important: ClassVar[bool] = True
    limits: Sequence[str]
    folder: str

    @classmethod
    def describe_limits(cls, config: NodeConfig) -> Sequence[str]:
        """Return one phrase for each limit that `config` sets."""
        limits = (
            (config.train and config.hours, f"trains only during the hours {config.hours}"),
            (config.train and config.only_idle, "trains only while the machine is otherwise idle"),
            (config.max_mbit, f"sends at most {config.max_mbit:g} Mbit/s"),
            (config.duration, f"stops after {config.duration}"),
        )
        return [phrase for is_set, phrase in limits if is_set]

    def describe(self) -> str:
        return f"this node {'; '.join(self.limits)}"

    def get_remedies(self) -> Sequence[Remedy]:
        return [Remedy("see its saved options", Task.CONFIG, path=self.folder)]


class TimeLimitReached(Event, frozen=True):
    """The node has run for the duration in its option `for`."""

    is_important: ClassVar[bool] = True
    duration: str

    def describe(self) -> str:
        return f"reached the time limit of {self.duration}; stopping"


class DatasetLoaded(Event, frozen=True):
    """The dataset was loaded. The event gives its size and the files that were skipped."""

    is_important: ClassVar[bool] = True
    num_bytes: int
    num_held_out_bytes: int
    num_documents: int
    num_skipped: int
    skipped: Mapping[str, Sequence[str]]
    """Maps each reason for skipping files to the file names. The reasons, and each list, are cut to `MAX_LISTED`."""
    has_validation_split: bool = False

    def describe(self) -> str:
        total = format_bytes(self.num_bytes + self.num_held_out_bytes)
        held_out = format_bytes(self.num_held_out_bytes)
        lines = [f"data   {total}, of which {held_out} held out; documents: {self.num_documents}"]
        if self.has_validation_split:
            lines.append("       The held-out text is the dataset's validation split.")
        if self.num_skipped:
            lines.append(f"       items skipped: {self.num_skipped}, such as")
        lines += [f"       {', '.join(names)}: {reason}" for reason, names in self.skipped.items()]
        if self.num_bytes < SMALL_DATASET_BYTES:
            lines.append("       This dataset is small, so the model will soon memorize it.")
        return "\n".join(lines)

    def get_remedies(self) -> Sequence[Remedy]:
        return [Remedy("pass more text", data=...)] if self.num_bytes < SMALL_DATASET_BYTES else []


class DeviceChosen(Event, frozen=True):
    """The node has decided how to train the model on this machine."""

    is_important: ClassVar[bool] = True
    size: str
    plan: str
    """The device, precision and micro-batch size."""

    def describe(self) -> str:
        return f"model  {self.size}\ndevice {self.plan}"


class RanOutOfMemory(Event, frozen=True):
    """A training step ran out of memory, and is repeated with settings that need less."""

    is_important: ClassVar[bool] = True
    plan: str

    def describe(self) -> str:
        return f"ran out of memory; repeating the step with: {self.plan}"


class TrainingStarted(Event, frozen=True):
    """Training is starting on one shard of the dataset."""

    is_important: ClassVar[bool] = True
    data: str
    """The dataset's path. Empty for Python's standard library."""
    data_shard: str
    num_bytes: int
    """The size of this node's shard."""
    num_dataset_bytes: int
    num_new_bytes: int
    """The growth of the dataset since the node last trained on it."""
    changed_documents: Sequence[str]
    """Examples of documents that were removed, or whose beginning changed, since the node last trained."""

    def describe(self) -> str:
        size = f"{format_bytes(self.num_bytes)} of {format_bytes(self.num_dataset_bytes)}"
        source = self.data or "Python's standard library"
        message = f"training on {size} from {source}, shard {self.data_shard}"
        if self.num_new_bytes:
            message += f"; {format_bytes(self.num_new_bytes)} added since the last start"
        if self.changed_documents:
            message += f"; removed or rewritten since the last start: {', '.join(self.changed_documents)}"
        return message


class UnreliableLocks(Event, frozen=True):
    """The folder's file system may hide locks from other machines, so two nodes could use the folder at once."""

    is_important: ClassVar[bool] = True
    filesystem: str

    def describe(self) -> str:
        return (
            f"this folder is on a file system ({self.filesystem}) whose locks other machines may not see. Do not run a "
            "second node in this folder: the two nodes would damage each other's files"
        )


class NodeReturned(Event, frozen=True):
    """The node is starting again after a long time offline."""

    is_important: ClassVar[bool] = True
    offline_s: float

    def describe(self) -> str:
        return f"this node was offline for {format_duration(self.offline_s)}"


class NoPeersReachable(Event, frozen=True):
    """None of the node's known peers responded at startup."""

    is_important: ClassVar[bool] = True

    def describe(self) -> str:
        return "no peers are reachable yet; continuing alone and listening for connections"


class TrainingFinished(Event, frozen=True):
    """All of the run's rounds are complete."""

    is_important: ClassVar[bool] = True
    folder: str
    num_own_updates: int
    """The number of rounds that this node contributed."""
    num_unpublished: int = 0
    """The number of its updates that were withheld or refused."""

    def describe(self) -> str:
        if self.num_own_updates:
            note = ""
        elif self.num_unpublished:
            note = ", but none of your updates was merged"
        else:
            note = " by other nodes, so none is left for you"
        return f"all rounds have been trained{note}; still serving peers"

    def get_remedies(self) -> Sequence[Remedy]:
        remedies = [Remedy("try the model", Task.GENERATE, path=self.folder)]
        if not self.num_own_updates and self.num_unpublished:
            remedies.append(Remedy("see why none was merged", Task.STATUS, path=self.folder))
        elif not self.num_own_updates:
            remedies.append(Remedy("continue in a new run", Task.CONTINUE_RUN, path=self.folder))
        return [*remedies, Remedy("stop the node", Task.STOP, path=self.folder)]


class NodeStopped(Event, frozen=True):
    """The node has shut down cleanly."""

    is_important: ClassVar[bool] = True
    num_updates: int
    digest: str
    """The hash of the sum of all updates. Nodes with the same digest have the same merged weights."""

    def describe(self) -> str:
        return f"stopped with {self.num_updates} updates, digest {self.digest}"


class EventLog:
    """An event listener that appends JSON lines to `events.jsonl` and rotates it to `events.older.jsonl`.

    Write errors are ignored, because losing a log line should not stop the node.
    """

    def __init__(self, folder: Path, max_bytes: int = MAX_LOG_BYTES) -> None:
        self._path = folder / LOG_NAME
        self._rotated_path = folder / ROTATED_LOG_NAME
        self._max_bytes = max_bytes

    def __call__(self, event: Event) -> None:
        try:
            if self._path.exists() and self._path.stat().st_size >= self._max_bytes:
                self._path.replace(self._rotated_path)
            with self._path.open("ab") as file:
                file.write(encode_event(event))
        except (OSError, UnicodeError):
            pass


def encode_event(event: Event) -> bytes:
    """Encode an event as one line of JSON, with the current time in UTC, its importance and its log line added.

    The log line is worded for the command line, because the dashboard shows it.
    """
    now = datetime.datetime.now(datetime.UTC).isoformat(timespec="milliseconds")
    extra = {"is_important": event.is_important, "message": event.word_for(Interface.COMMAND_LINE)}
    return msgspec.json.encode({"time": now, **msgspec.to_builtins(event), **extra}) + b"\n"

"""What happens to a node from its start to its end, in the same stream as what happens between it and others."""

from __future__ import annotations

import datetime
from collections.abc import Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

import msgspec

from spikemesh.node import Event
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.config.parsing import quote_path
from spikemesh.run.dataset import DatasetFingerprint, count_bytes, sanitize_name
from spikemesh.units import format_bytes, format_duration

if TYPE_CHECKING:
    from spikemesh.train import Corpus

SMALL_DATASET_BYTES = 100_000
MAX_LISTED = 5

MAX_LOG_BYTES = 8 << 20
"""Of each of the two files that the events of a node are kept in."""


class RequestingRun(Event, frozen=True):
    """A newcomer asks its contact for the run."""

    is_important: ClassVar[bool] = True

    def __str__(self) -> str:
        return f"asking {self.peer} for the run"


class DownloadingInitialWeights(Event, frozen=True):
    """The weights that the run started with are on their way."""

    is_important: ClassVar[bool] = True
    num_bytes: int

    def __str__(self) -> str:
        return f"fetching the weights that the run started with: {format_bytes(self.num_bytes)}"


class NodeStarted(Event, frozen=True):
    """The node listens. Others join with its ticket."""

    is_important: ClassVar[bool] = True
    run: str
    node: str
    ticket: str
    relay: str | None

    def __str__(self) -> str:
        relay = "" if self.relay is None else f"relay  {self.relay}\n"
        return f"run    {self.run}\nnode   {self.node}\n{relay}ticket {self.ticket}"


class LimitsActive(Event, frozen=True):
    """What the node was told to spare this machine and its line, perhaps long ago."""

    is_important: ClassVar[bool] = True
    limits: Sequence[str]
    folder: str

    @classmethod
    def describe_limits(cls, config: NodeConfig) -> Sequence[str]:
        """Empty where nothing was said."""
        limits = (
            (config.train and config.hours, f"trains in these hours only: {config.hours}"),
            (config.train and config.only_idle, "trains only while others do not use this machine"),
            (config.max_mbit, f"sends at most {config.max_mbit:g} Mbit/s"),
            (config.duration, f"leaves after {config.duration}"),
        )
        return [text for is_so, text in limits if is_so]

    def __str__(self) -> str:
        return f"as it was told, this node {'; '.join(self.limits)} (`spikemesh settings {quote_path(self.folder)}`)"


class TimeLimitReached(Event, frozen=True):
    """The node was told to take part for so long."""

    is_important: ClassVar[bool] = True
    duration: str

    def __str__(self) -> str:
        return f"{self.duration} are over, as it was told (--for): leaving"


class DatasetLoaded(Event, frozen=True):
    """What a volunteer trains on, and what lies beside it and is not used."""

    is_important: ClassVar[bool] = True
    num_bytes: int
    num_held_out_bytes: int
    num_documents: int
    num_skipped: int
    skipped: Mapping[str, Sequence[str]]
    """By the reason: the first of each, and the first reasons."""

    @classmethod
    def from_corpus(cls, corpus: Corpus) -> DatasetLoaded:
        reasons: dict[str, list[str]] = {}
        for name, reason in corpus.left_out.items():
            reasons.setdefault(reason, []).append(sanitize_name(name))
        return cls(
            num_bytes=sum(len(document.text) for document in corpus.train),
            num_held_out_bytes=sum(len(document.text) for document in corpus.held_out),
            num_documents=len({document.name for document in (*corpus.train, *corpus.held_out)}),
            num_skipped=len(corpus.left_out),
            skipped={reason: names[:MAX_LISTED] for reason, names in islice(reasons.items(), MAX_LISTED)},
        )

    def __str__(self) -> str:
        total, held_out = self.num_bytes + self.num_held_out_bytes, self.num_held_out_bytes
        lines = [
            f"text   {format_bytes(total)}, of which {format_bytes(held_out)} are held out; documents: {self.num_documents}"
        ]
        if self.num_bytes < SMALL_DATASET_BYTES:
            lines.append("       That is little: a model soon knows it by heart. Give more with --data.")
        if self.num_skipped:
            lines.append(f"       {self.num_skipped} left out, such as")
        lines += [f"       {', '.join(names)}: {why}" for why, names in self.skipped.items()]
        return "\n".join(lines)


class TrainingStarted(Event, frozen=True):
    """Training begins, on this part of this text."""

    is_important: ClassVar[bool] = True
    data: str
    """Where it lies; empty for Python's own standard library."""
    data_shard: str
    num_bytes: int
    num_dataset_bytes: int
    num_new_bytes: int
    """More than the last time."""
    changed_documents: Sequence[str]
    """The first documents that are gone or begin otherwise."""

    @classmethod
    def from_corpus(
        cls, config: NodeConfig, num_bytes: int, corpus: Corpus, previous: DatasetFingerprint | None
    ) -> TrainingStarted:
        """The share of the text has so many bytes; `known` is what the same text was like the last time."""
        num_dataset_bytes = count_bytes(corpus)
        return cls(
            data=config.data,
            data_shard=config.data_shard,
            num_bytes=num_bytes,
            num_dataset_bytes=num_dataset_bytes,
            num_new_bytes=0 if previous is None else max(0, num_dataset_bytes - previous.num_bytes),
            changed_documents=() if previous is None else previous.find_changed(corpus)[:MAX_LISTED],
        )

    def __str__(self) -> str:
        source = self.data or "Python's own standard library"
        message = f"training on {format_bytes(self.num_bytes)} of {format_bytes(self.num_dataset_bytes)} of {source}, shard {self.data_shard}"
        if self.num_new_bytes:
            message += f"; {format_bytes(self.num_new_bytes)} are new since the last time"
        if self.changed_documents:
            message += f"; since then gone or begun anew: {', '.join(self.changed_documents)}"
        return message


class DuplicateDataShard(Event, frozen=True):
    """Another node on this machine trains on the same part of the same text."""

    is_important: ClassVar[bool] = True
    folder: str

    def __str__(self) -> str:
        return (
            f"the node in {self.folder} trains on the same text. Give each node its own part: --share 1/2 and 2/2, or "
            "of three 1/3, 2/3 and 3/3"
        )


class UnreliableLocks(Event, frozen=True):
    """Another machine could run a node in this folder, and neither would know."""

    is_important: ClassVar[bool] = True
    filesystem: str

    def __str__(self) -> str:
        return (
            f"this folder lies on a disk ({self.filesystem}) whose locks other machines may not see. Make sure that no node "
            "runs in it elsewhere: both would sign the same numbers, and what is signed twice counts nowhere"
        )


class NodeReturned(Event, frozen=True):
    """The node was away, and goes on."""

    is_important: ClassVar[bool] = True
    offline_s: float

    def __str__(self) -> str:
        return f"this node was away for {format_duration(self.offline_s)}"


class NoPeersReachable(Event, frozen=True):
    """Nobody that this node knew answers."""

    is_important: ClassVar[bool] = True

    def __str__(self) -> str:
        return "nobody else answers yet; going on alone and listening"


class TrainingFinished(Event, frozen=True):
    """The run's rounds are trained."""

    is_important: ClassVar[bool] = True
    folder: str
    num_own_contributions: int
    """Rounds that this node has contributed."""

    def __str__(self) -> str:
        others = (
            ""
            if self.num_own_contributions
            else " by others, and none is left for you (init --from goes on in a new run)"
        )
        return (
            f"the run's rounds are done{others}; still serving others, Ctrl-C to leave\n"
            f"its model is {self.folder}/model.safetensors: try `spikemesh generate {quote_path(self.folder)}`"
        )


class NodeStopped(Event, frozen=True):
    """The node has stopped in order."""

    is_important: ClassVar[bool] = True
    num_contributions: int
    digest: str

    def __str__(self) -> str:
        return f"left with {self.num_contributions} contributions, digest {self.digest}"


class EventLog:
    """A listener that keeps events as lines of JSON: the newest in `events.jsonl`, up to as many older ones beside it.

    A disk that refuses costs the line and nothing else: the node has more important things to write.
    """

    def __init__(self, folder: Path, max_bytes: int = MAX_LOG_BYTES) -> None:
        self._path, self._rotated_path, self._max_bytes = (
            folder / "events.jsonl",
            folder / "events.older.jsonl",
            max_bytes,
        )

    def __call__(self, event: Event) -> None:
        try:
            if self._path.exists() and self._path.stat().st_size >= self._max_bytes:
                self._path.replace(self._rotated_path)
            with self._path.open("ab") as file:
                file.write(encode_event(event))
        except OSError:
            pass


def encode_event(event: Event) -> bytes:
    """One line of JSON: the time, in UTC, and the event's fields."""
    now = datetime.datetime.now(datetime.UTC).isoformat(timespec="milliseconds")
    return msgspec.json.encode({"time": now, **msgspec.to_builtins(event)}) + b"\n"

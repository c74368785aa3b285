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
from spikemesh.run.config.parsing import typed
from spikemesh.run.dataset import KnownText, num_bytes_of, readable
from spikemesh.run.monitor.status import span_text

if TYPE_CHECKING:
    from spikemesh.train import Corpus

LITTLE_TEXT_BYTES = 100_000
MAX_NAMED = 5

MAX_FILE_BYTES = 8 << 20
"""Of each of the two files that the events of a node are kept in."""


class Asking(Event, frozen=True):
    """A newcomer asks its contact for the run."""

    matters: ClassVar[bool] = True

    def __str__(self) -> str:
        return f"asking {self.peer} for the run"


class Fetching(Event, frozen=True):
    """The weights that the run started with are on their way."""

    matters: ClassVar[bool] = True
    num_bytes: int

    def __str__(self) -> str:
        return f"fetching the weights that the run started with: {self.num_bytes / 1e6:.1f} MB"


class Opened(Event, frozen=True):
    """The node listens. Others join with its ticket."""

    matters: ClassVar[bool] = True
    run: str
    node: str
    ticket: str
    relay: str | None

    def __str__(self) -> str:
        relay = "" if self.relay is None else f"relay  {self.relay}\n"
        return f"run    {self.run}\nnode   {self.node}\n{relay}ticket {self.ticket}"


class AsTold(Event, frozen=True):
    """What the node was told to spare this machine and its line, perhaps long ago."""

    matters: ClassVar[bool] = True
    parts: Sequence[str]
    folder: str

    @classmethod
    def parts_of(cls, settings: NodeConfig) -> Sequence[str]:
        """Empty where nothing was said."""
        told = (
            (settings.train and settings.hours, f"trains in these hours only: {settings.hours}"),
            (settings.train and settings.only_idle, "trains only while others do not use this machine"),
            (settings.max_mbit, f"sends at most {settings.max_mbit:g} Mbit/s"),
            (settings.stay, f"leaves after {settings.stay}"),
        )
        return [text for is_so, text in told if is_so]

    def __str__(self) -> str:
        return f"as it was told, this node {'; '.join(self.parts)} (`spikemesh settings {typed(self.folder)}`)"


class TimeIsUp(Event, frozen=True):
    """The node was told to take part for so long."""

    matters: ClassVar[bool] = True
    after: str

    def __str__(self) -> str:
        return f"{self.after} are over, as it was told (--for): leaving"


class TextFound(Event, frozen=True):
    """What a volunteer trains on, and what lies beside it and is not used."""

    matters: ClassVar[bool] = True
    num_bytes: int
    num_held_out_bytes: int
    num_documents: int
    num_left_out: int
    left_out: Mapping[str, Sequence[str]]
    """By the reason: the first of each, and the first reasons."""

    @classmethod
    def of(cls, corpus: Corpus) -> TextFound:
        reasons: dict[str, list[str]] = {}
        for name, why in corpus.left_out.items():
            reasons.setdefault(why, []).append(readable(name))
        return cls(
            num_bytes=sum(len(document.text) for document in corpus.train),
            num_held_out_bytes=sum(len(document.text) for document in corpus.held_out),
            num_documents=len({document.name for document in (*corpus.train, *corpus.held_out)}),
            num_left_out=len(corpus.left_out),
            left_out={why: names[:MAX_NAMED] for why, names in islice(reasons.items(), MAX_NAMED)},
        )

    def __str__(self) -> str:
        total, held_out = self.num_bytes + self.num_held_out_bytes, self.num_held_out_bytes
        lines = [f"text   {_mb(total)} MB, of which {_mb(held_out)} MB are held out; documents: {self.num_documents}"]
        if self.num_bytes < LITTLE_TEXT_BYTES:
            lines.append("       That is little: a model soon knows it by heart. Give more with --data.")
        if self.num_left_out:
            lines.append(f"       {self.num_left_out} left out, such as")
        lines += [f"       {', '.join(names)}: {why}" for why, names in self.left_out.items()]
        return "\n".join(lines)


class TrainsOn(Event, frozen=True):
    """Training begins, on this part of this text."""

    matters: ClassVar[bool] = True
    data: str
    """Where it lies; empty for Python's own standard library."""
    share: str
    num_bytes: int
    num_text_bytes: int
    num_new_bytes: int
    """More than the last time."""
    lost: Sequence[str]
    """The first documents that are gone or begin otherwise."""

    @classmethod
    def of(cls, settings: NodeConfig, num_bytes: int, corpus: Corpus, known: KnownText | None) -> TrainsOn:
        """The share of the text has so many bytes; `known` is what the same text was like the last time."""
        num_text_bytes = num_bytes_of(corpus)
        return cls(
            data=settings.data,
            share=settings.share,
            num_bytes=num_bytes,
            num_text_bytes=num_text_bytes,
            num_new_bytes=0 if known is None else max(0, num_text_bytes - known.num_bytes),
            lost=() if known is None else known.lost(corpus)[:MAX_NAMED],
        )

    def __str__(self) -> str:
        index, _, number = self.share.partition("/")
        what = self.data or "Python's own standard library"
        said = (
            f"training on {_mb(self.num_bytes)} of {_mb(self.num_text_bytes)} MB of {what}, share {index} of {number}"
        )
        if self.num_new_bytes:
            said += f"; {_mb(self.num_new_bytes)} MB are new since the last time"
        if self.lost:
            said += f"; since then gone or begun anew: {', '.join(self.lost)}"
        return said


class TrainsAlike(Event, frozen=True):
    """Another node on this machine trains on the same part of the same text."""

    matters: ClassVar[bool] = True
    folder: str

    def __str__(self) -> str:
        return (
            f"the node in {self.folder} trains on the same text. Give each node its own part: --share 1/2 and 2/2, or "
            "of three 1/3, 2/3 and 3/3"
        )


def _mb(num_bytes: int) -> str:
    return f"{num_bytes / 1e6:,.{1 if num_bytes >= 1e7 else 2}f}"


class Unlocked(Event, frozen=True):
    """Another machine could run a node in this folder, and neither would know."""

    matters: ClassVar[bool] = True
    kind: str

    def __str__(self) -> str:
        return (
            f"this folder lies on a disk ({self.kind}) whose locks other machines may not see. Make sure that no node "
            "runs in it elsewhere: both would sign the same numbers, and what is signed twice counts nowhere"
        )


class Back(Event, frozen=True):
    """The node was away, and goes on."""

    matters: ClassVar[bool] = True
    away_s: float

    def __str__(self) -> str:
        return f"this node was away for {span_text(self.away_s)}"


class Alone(Event, frozen=True):
    """Nobody that this node knew answers."""

    matters: ClassVar[bool] = True

    def __str__(self) -> str:
        return "nobody else answers yet; going on alone and listening"


class Done(Event, frozen=True):
    """The run's rounds are trained."""

    matters: ClassVar[bool] = True
    folder: str
    num_own: int
    """Rounds that this node has contributed."""

    def __str__(self) -> str:
        others = "" if self.num_own else " by others, and none is left for you (init --from goes on in a new run)"
        return (
            f"the run's rounds are done{others}; still serving others, Ctrl-C to leave\n"
            f"its model is {self.folder}/model.safetensors: try `spikemesh generate {typed(self.folder)}`"
        )


class Left(Event, frozen=True):
    """The node has stopped in order."""

    matters: ClassVar[bool] = True
    num_contributions: int
    digest: str

    def __str__(self) -> str:
        return f"left with {self.num_contributions} contributions, digest {self.digest}"


class EventFile:
    """A listener that keeps events as lines of JSON: the newest in `events.jsonl`, up to as many older ones beside it.

    A disk that refuses costs the line and nothing else: the node has more important things to write.
    """

    def __init__(self, folder: Path, max_bytes: int = MAX_FILE_BYTES) -> None:
        self._path, self._older, self._max_bytes = folder / "events.jsonl", folder / "events.older.jsonl", max_bytes

    def __call__(self, event: Event) -> None:
        try:
            if self._path.exists() and self._path.stat().st_size >= self._max_bytes:
                self._path.replace(self._older)
            with self._path.open("ab") as file:
                file.write(line_of(event))
        except OSError:
            pass


def line_of(event: Event) -> bytes:
    """One line of JSON: the time, in UTC, and the event's fields."""
    now = datetime.datetime.now(datetime.UTC).isoformat(timespec="milliseconds")
    return msgspec.json.encode({"time": now, **msgspec.to_builtins(event)}) + b"\n"

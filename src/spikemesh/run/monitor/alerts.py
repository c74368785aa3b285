"""What a node's statistics have to tell: how it gets on, now and then, and what has gone wrong since the last look."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import ClassVar

from spikemesh.node import Event, NodeStatistics
from spikemesh.run.config.parsing import typed
from spikemesh.run.pause import read_pause

LEAST_RATE = 0.01
"""Spikes per neuron and token. A start has 0.2; where hardly anything fires, hardly anything learns."""

LEAST_FREE_BYTES = 1_000_000_000

LOOKS_PER_LINE = 120
"""A node looks twice a second, and says once a minute how it gets on."""


class Underway(Event, frozen=True):
    """How the node gets on."""

    matters: ClassVar[bool] = True
    parts: tuple[str, ...]
    """What matters most comes first."""

    @classmethod
    def of(cls, seen: NodeStatistics) -> Underway:
        return cls(parts=tuple(_parts(seen)))

    def __str__(self) -> str:
        return ", ".join(self.parts)


class Paused(Event, frozen=True):
    """Training pauses; the node goes on serving others."""

    matters: ClassVar[bool] = True
    why: str
    folder: str
    """Of a node that was told to; empty where it pauses and goes on by itself."""

    def __str__(self) -> str:
        then = f"; `spikemesh resume {typed(self.folder)}` goes on" if self.folder else ""
        return f"training is paused {self.why}{then}. Others are served meanwhile"


class Resumed(Event, frozen=True):
    """Training goes on after a pause."""

    matters: ClassVar[bool] = True

    def __str__(self) -> str:
        return "training goes on"


class Uncounting(Event, frozen=True):
    """An own contribution that counts for nothing."""

    matters: ClassVar[bool] = True
    what: str

    def __str__(self) -> str:
        number, _, why = self.what.partition(": ")
        return f"your contribution {number} does not count: {why}"


class SignedTwice(Event, frozen=True):
    """An author gave one number to two contributions."""

    matters: ClassVar[bool] = True

    def __str__(self) -> str:
        return f"{self.peer[:10]} signed two contributions under one number: neither counts, here or anywhere"


class Fading(Event, frozen=True):
    """Neurons hardly fire any more."""

    matters: ClassVar[bool] = True
    rate: float

    def __str__(self) -> str:
        return (
            f"spikes die out: {self.rate:.4f} per neuron and token, and what does not fire does not learn. A lower "
            "recipe.learning_rate in a new run helps, which can go on from this one (`spikemesh init --from`)"
        )


class NearlyFull(Event, frozen=True):
    """The disk of the node's folder."""

    matters: ClassVar[bool] = True
    free_bytes: int

    def __str__(self) -> str:
        return f"the disk is nearly full: {self.free_bytes / 1e6:.0f} MB are left. Free some, or keep less (--keep-gb)"


class News:
    """Compares each look with the one before, of the node in `folder`."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._paused = folder, ""
        self._hidden, self._equivocating = frozenset[str](), frozenset[str]()
        self._is_fading = self._is_nearly_full = False
        self._num_looks = 0

    def look(self, now: NodeStatistics, free_bytes: int) -> Iterator[Event]:
        """What is new, with `free_bytes` left on the disk."""
        yield from (Uncounting(what=what) for what in now.own_hidden if what not in self._hidden)
        yield from (SignedTwice(peer=author) for author in now.equivocating if author not in self._equivocating)
        self._hidden, self._equivocating = frozenset(now.own_hidden), frozenset(now.equivocating)
        paused, before = now.volunteer.paused if now.volunteer else "", self._paused
        self._paused = paused
        if paused and not before:
            is_told = read_pause(self._folder, now.time_s) is not None
            yield Paused(why=paused, folder=str(self._folder) if is_told else "")
        elif before and not paused:
            yield Resumed()
        rate = now.volunteer.spike_rate if now.volunteer else None
        was_fading, self._is_fading = self._is_fading, rate is not None and rate < LEAST_RATE
        if rate is not None and self._is_fading and not was_fading:
            yield Fading(rate=rate)
        was_nearly_full, self._is_nearly_full = self._is_nearly_full, free_bytes < LEAST_FREE_BYTES
        if self._is_nearly_full and not was_nearly_full:
            yield NearlyFull(free_bytes=free_bytes)
        self._num_looks += 1
        if self._num_looks % LOOKS_PER_LINE == 0:
            yield Underway.of(now)


def _parts(s: NodeStatistics) -> Iterator[str]:
    if (v := s.volunteer) is not None:
        yield f"round {v.round + 1} of {v.num_rounds}" if v.state == "training" else f"{v.state} {v.paused}".strip()
        if v.state == "training" and v.left_s is not None:
            yield f"{_duration(v.left_s)} left"
    if s.leaves_s is not None:
        yield f"leaves in {_duration(s.leaves_s)}"
    if v is not None:
        if v.loss is not None:
            yield f"loss {v.loss:.3f}" + (f" (merged {v.merged_loss:.3f})" if v.merged_loss is not None else "")
        if v.state == "training" and v.tokens_per_s:
            yield f"{v.tokens_per_s:.0f} tokens/s"
    yield "1 peer" if s.num_peers == 1 else f"{s.num_peers} peers"
    yield f"{s.num_contributions} contributions"
    yield f"{s.sent_bytes / 1e6:.1f} MB sent, {s.received_bytes / 1e6:.1f} MB received"


def _duration(seconds: float) -> str:
    minutes = round(seconds / 60)
    return f"{seconds:.0f} s" if seconds < 100 else f"{minutes} min" if minutes < 100 else f"{minutes / 60:.0f} h"

"""A node's metrics log: one sample of its statistics per second, kept in `metrics.jsonl` for the dashboard.

The file has a bounded size. It holds all recent samples, and evenly spaced older ones back to the node's first start.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TypeVar

import msgspec

from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.system.files import read_file
from spikemesh.utils.units import ID_DIGITS

Line = TypeVar("Line")

FILE_NAME = "metrics.jsonl"

NUM_RECENT = 300
NUM_OLDER = 300
"""Thinning keeps the newest `NUM_RECENT` samples, and at most `NUM_OLDER` others."""

MAX_SAMPLES = 900
"""The file is thinned and rewritten when it would exceed this many samples."""


class PeerSample(msgspec.Struct, frozen=True, array_like=True):
    """A peer's last hash of its model, or "" before any. It is in sync if it keeps up with this node's model."""

    id: str
    digest: str
    is_reachable: bool
    is_in_sync: bool


class Sample(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node's state at one moment. The fields that `NodeStatistics` also has are documented there.

    Attributes:
        index: The number of samples that were ever taken before this one.
        num_tokens: The merged tokens, including those of banned keys, as in the validation curve.
        loss: The training loss, before it is scaled to its unit. None unless training.
        held_out_loss: The merged model's held-out loss when it was last measured, also unscaled. None while paused.
    """

    index: int
    time_s: float
    num_starts: int
    digest: str
    num_tokens: int
    sent_bytes: int
    received_bytes: int
    loss: float | None = None
    held_out_loss: float | None = None
    peers: tuple[PeerSample, ...] = ()


class MetricsLogWriter:
    """Appends samples to the metrics log in `folder`. It raises `OSError` or `StoreError` if a write fails."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / FILE_NAME
        self._samples = read_metrics_log(folder)
        self._is_intact = False  # A crash or a full disk can leave half a line, so the first write replaces the file.

    def append(self, stats: NodeStatistics, peers: tuple[PeerSample, ...] = ()) -> None:
        worker = stats.worker
        sample = Sample(
            index=self._samples[-1].index + 1 if self._samples else 0,
            time_s=round(stats.time_s, 2),
            num_starts=stats.num_starts,
            digest=stats.digest[:ID_DIGITS],
            num_tokens=stats.num_merged_tokens,
            sent_bytes=stats.sent_bytes,
            received_bytes=stats.received_bytes,
            loss=worker.loss if worker and worker.state == "training" else None,
            held_out_loss=worker.held_out_loss if worker and worker.state != "paused" else None,
            peers=peers,
        )
        self._samples.append(sample)
        can_append = self._is_intact and len(self._samples) <= MAX_SAMPLES
        self._is_intact = False
        if can_append:
            with self._path.open("ab") as file:
                file.write(msgspec.json.encode(sample) + b"\n")
        else:
            self._samples = thin_samples(self._samples)
            write_file_atomic(self._path, msgspec.json.Encoder().encode_lines(self._samples))
        self._is_intact = True


def thin_samples(samples: Sequence[Sample]) -> list[Sample]:
    """Return the recent samples, and those older ones whose index is a multiple of a power of two.

    A sample that survives has survived all earlier calls too, so the older samples stay evenly spaced.
    """
    older = samples[:-NUM_RECENT]
    recent = samples[-NUM_RECENT:]
    # The smallest power of two that leaves at most `NUM_OLDER` of all the indices before the recent ones.
    stride = 1 << (recent[0].index // NUM_OLDER).bit_length() if older else 1
    return [*(sample for sample in older if sample.index % stride == 0), *recent]


def read_metrics_log(folder: Path) -> list[Sample]:
    """Return the samples in `folder`, oldest first. Damaged lines are skipped, and a missing file has no samples."""
    try:
        return [*decode_lines(read_file(folder / FILE_NAME), Sample)]
    except OSError:
        return []


def decode_lines(data: bytes, kind: type[Line]) -> Iterator[Line]:
    """Yield the lines of JSON that are valid instances of `kind`."""
    decoder = msgspec.json.Decoder(kind)
    for line in data.splitlines():
        with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError):
            yield decoder.decode(line)

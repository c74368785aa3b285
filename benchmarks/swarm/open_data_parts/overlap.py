"""Measure how much text 200 workers read twice, while they cover a tenth of the dataset together.

Encoding 16 GB of text would take too long, so the loading of pieces is emulated: a piece has 1/256 of the text of a
real one, and a worker keeps 1/256 as much text open. The number of pieces, the code that orders pieces and spans, the
length of a span and the tokenizer are real.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Collection
from dataclasses import dataclass
from unittest import mock

from benchmarks.common.report import Report
from benchmarks.swarm.open_data_parts.hub import LOCATION, MadeUpDataset, serve_as_hub
from benchmarks.swarm.open_data_parts.spans import Coverage, record_spans
from spikemesh.errors import DataError
from spikemesh.lm.data import Corpus, stream
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.data.listing import PieceTable
from spikemesh.lm.presets import Preset
from spikemesh.lm.train import stream_batches

NUM_WORKERS = 200
COVERED_SHARE = 0.1
SHRINK_FACTOR = 256
MAX_REPEATED_SHARE = 0.06


@dataclass
class SmallPieces:
    """A dataset of `num_pieces`, each of which is a passage of `text`."""

    text: ConcatenatedText
    num_pieces: int
    piece_bytes: int
    id: str = ""

    def __len__(self) -> int:
        return self.num_pieces

    def load(self, index: int) -> ConcatenatedText:
        start = (len(self.text) - self.piece_bytes) * index // self.num_pieces
        return self.text[start : start + self.piece_bytes]

    def release(self, needed: Collection[int]) -> None:
        pass

    def explain_emptiness(self) -> DataError:
        return DataError("there is no text")


def cover(pieces: SmallPieces, preset: Preset, seeds: list[int]) -> Coverage:
    """Let one worker per seed read a span in turn, until they have covered `COVERED_SHARE` of the text."""
    coverage = Coverage()
    with record_spans(SmallPieces, coverage.add):
        workers = [stream_batches(pieces, preset.model.tokenizer, preset.train, seed=seed) for seed in seeds]
        turns = itertools.cycle(workers)
        while coverage.num_distinct_bytes < COVERED_SHARE * pieces.num_pieces * pieces.piece_bytes:
            next(turns).spans.read_span()
    return coverage


def measure_overlap(report: Report, dataset: MadeUpDataset) -> None:
    with serve_as_hub(dataset.files):
        sample = Corpus.load(LOCATION)
    num_pieces = len(PieceTable(sample.listing.train))
    pieces = SmallPieces(sample.train_text, num_pieces, sample.num_dataset_bytes // num_pieces // SHRINK_FACTOR)

    rng = random.Random(0)
    seeds = [rng.getrandbits(30) for _ in range(NUM_WORKERS)]  # A node derives as many bits from its key.
    with mock.patch.object(stream, "MIX_BYTES", stream.MIX_BYTES // SHRINK_FACTOR):
        coverage = cover(pieces, dataset.preset_1b, seeds)
    share = coverage.num_repeated_bytes / coverage.num_read_bytes
    note = f"one trial with {num_pieces:,} pieces, each of which has 1/{SHRINK_FACTOR} of its text"
    report.at_most("repeated", share, "of the bytes read", target=MAX_REPEATED_SHARE, note=note)

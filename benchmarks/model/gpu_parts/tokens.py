"""Count the tokens that the spiking model needs for a transformer's loss, at 34 M parameters.

Each run reads its share of the books once, in steps of 16,384 tokens, and is scored in windows of 1,024 tokens.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import count

import numpy as np

from benchmarks.common.corpora import Books, Split
from benchmarks.common.report import Report
from benchmarks.model.gpu_parts.contenders import (
    TRANSFORMER_SEQ_LEN,
    CompiledTransformer,
    Contender,
    Ours,
    count_parameters,
    make_shape,
    take_steps,
)
from benchmarks.model.gpu_parts.steps import DEVICE, STEP_TOKENS, TRANSFORMER_TRAIN
from spikemesh.lm.data.stream import INTERLEAVE_STEPS, TokenBatch
from spikemesh.lm.presets import load_preset, parse_overrides
from spikemesh.lm.tokenizer import END_OF_TEXT, Tokenizer, Tokens
from spikemesh.lm.tokenizer.library import learn_tokenizer
from spikemesh.lm.train import TrainConfig
from spikemesh.lm.train.device import plan_training
from spikemesh.models.spiking import memory
from spikemesh.models.spiking.model import initialize

VOCAB_SIZE = 8192
NUM_TOKENS = 28_000_000
WARMUP_STEPS = 128
SHAPE_34M = {"model.d_ff": 1728, "model.d_memory": 384}
"""These make `dense-25m` as large as the transformer, with as many layers of the same width."""
TRANSFORMER_34M = make_shape(VOCAB_SIZE, 512, 1408, 8)
TRANSFORMER_LR = 0.003
BPB = "bits per byte"


@dataclass(frozen=True)
class Corpus:
    tokenizer: Tokenizer
    train: Tokens
    held_out: Tokens

    @classmethod
    def from_books(cls, books: Books, split: Split) -> Corpus:
        chapters = books.read("train") + books.read_adventures()
        random.Random(0).shuffle(chapters)
        tokenizer = learn_tokenizer([chapter[:8000] for chapter in chapters[:1200]], VOCAB_SIZE)

        def encode(texts: list[bytes]) -> Tokens:
            return np.concatenate([np.append(END_OF_TEXT, tokenizer.encode(text)) for text in texts])

        return cls(tokenizer, encode(chapters), encode(books.read(split)))

    def iter_batches(self, train: TrainConfig) -> Iterator[TokenBatch]:
        """Yield spans of the text in a random order. As in a run, a span continues `INTERLEAVE_STEPS` steps later."""
        span = train.seq_len * train.tbptt_sequences
        rng = np.random.default_rng(0)
        starts = (start for _ in count() for start in span * rng.permutation((len(self.train) - 1) // span))
        while True:
            groups = [np.fromiter(starts, np.int64, train.batch_size) for _ in range(INTERLEAVE_STEPS)]
            for offset in range(0, span, train.seq_len):
                for firsts in groups:
                    tokens = self.train[firsts[:, None] + offset + np.arange(train.seq_len + 1)]
                    yield TokenBatch(tokens, np.full(train.batch_size, offset == 0))

    def train_and_score(self, contender: Contender, num_tokens: int) -> float:
        """Return the held-out loss in bits per byte after a whole schedule of `num_tokens` tokens."""
        train = contender.train
        num_steps = num_tokens // (train.batch_size * train.seq_len)
        lrs = train.replace(warmup_steps=min(WARMUP_STEPS, max(1, num_steps // 8))).iter_lrs(num_steps)
        take_steps(contender, self.iter_batches(train), lrs)

        windows = np.lib.stride_tricks.sliding_window_view(self.held_out, TRANSFORMER_SEQ_LEN + 1)
        windows = windows[::TRANSFORMER_SEQ_LEN].copy()
        nats = sum(contender.compute_nats(windows[start : start + 16]) for start in range(0, len(windows), 16))
        return nats / math.log(2) / self.tokenizer.count_bytes(windows[:, 1:])


def make_spiking(corpus: Corpus, overrides: Mapping[str, object]) -> Ours:
    family, train, _ = load_preset("dense-25m", overrides)
    train = train.replace(batch_size=STEP_TOKENS // train.seq_len)
    length = memory.get_max_calibration_length(family.config)
    sample = next(corpus.iter_batches(train)).tokens[: memory.CALIBRATION_SEQUENCES, :length]
    module = initialize(family.config, sample, seed=0)
    return Ours(family, module, train, plan_training(family, train, device=DEVICE, is_worker=False))


def make_transformer(lr: float = TRANSFORMER_LR, *, has_copy_head: bool = False) -> CompiledTransformer:
    train = TRANSFORMER_TRAIN.replace(learning_rate=lr)
    transformer = CompiledTransformer(TRANSFORMER_34M, train, DEVICE, has_copy_head=has_copy_head)
    transformer.zero_outputs()
    return transformer


def measure_tokens(report: Report) -> None:
    corpus = Corpus.from_books(Books(report.arguments.books), "test")
    ours = make_spiking(corpus, SHAPE_34M | parse_overrides(report.arguments.set))
    loss = corpus.train_and_score(ours, NUM_TOKENS)
    report.record("34m.loss", loss, BPB, note=f"{count_parameters(ours):,} parameters, {NUM_TOKENS:,} tokens")
    report.at_most("34m.firing", ours.metrics["spike_rate"], "of all neurons", target=0.25, note="in the last step")

    for name, has_copy_head, target in (("34m", False, 1.2), ("34m.copy_head", True, None)):
        losses = []
        for num_tokens in (NUM_TOKENS // 2, NUM_TOKENS):
            transformer = make_transformer(has_copy_head=has_copy_head)
            losses.append(corpus.train_and_score(transformer, num_tokens))
            note = f"{count_parameters(transformer):,} parameters"
            report.record(f"{name}.transformer.{num_tokens // 10**6}m.loss", losses[-1], BPB, note=note)
        half, whole = losses
        multiplier = 2 ** ((loss - whole) / (half - whole))
        note = "our tokens over those with which the transformer reaches our loss, interpolated on a logarithmic scale"
        report.at_most(f"{name}.token_multiplier", multiplier, "times", target=target, note=note)

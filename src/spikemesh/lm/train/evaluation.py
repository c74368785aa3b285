"""Measure a torch model's loss on held-out text, in nats per byte.

Shape letters: B is the number of sequences and L is the sequence length.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import numpy as np
import torch

from spikemesh.lm.data import Text, TokenizedText
from spikemesh.lm.family import Family, load_module
from spikemesh.lm.scoring import Score, add_up_losses
from spikemesh.lm.tokenizer.protocol import LazyBytes, Tokens, begin_sequence
from spikemesh.lm.train.config import DevicePlan
from spikemesh.lm.train.failures import explain_out_of_memory
from spikemesh.lm.train.losses import compute_losses
from spikemesh.lm.train.step import DeviceModel
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.files.capacity import require_memory
from spikemesh.utils.progress import SILENT, Progress

EVAL_BYTES = 200_000
EVAL_SEQUENCE_BYTES = 1024
EVAL_BATCH_SIZE = 16

MIN_PART_TOKENS = 16
MAX_PART_TOKENS = 512
MAX_PART_COST = 1 << 35
MAX_BATCH_TOKENS = 2048
"""Text is scored in parts, between which that can be stopped. The cost of a part is its tokens times the parameters."""
GPU_PART_TOKENS = 1024
MAX_GPU_BATCH_TOKENS = 8192
MAX_GPU_BATCH_LOGITS = 1 << 26
"""The same on a GPU, where a pass takes about as long for one short sequence as for many."""


def make_scoring_plan(device: str, *, fused: bool = False) -> DevicePlan:
    """Return the plan for `score_documents`. It has float32 on any device, so that all machines find the same loss."""
    return DevicePlan(
        device=device, micro_batch=EVAL_BATCH_SIZE if device == "cpu" else 4 * EVAL_BATCH_SIZE, fused=fused
    )


def load_on_cpu(family: Family, theta: Vector) -> DeviceModel:
    """Return a model in float32 on the CPU, whose losses every machine can reproduce."""
    require_memory(4 * family.num_parameters, "this model")
    with explain_out_of_memory("the model's weights"):
        return DeviceModel(family, load_module(family, theta), make_scoring_plan("cpu"))


def score_documents(
    model: DeviceModel, documents: Iterable[LazyBytes], *, seq_len: int, progress: Progress = SILENT
) -> Score:
    """Sum the loss over every byte of the `documents`. The validation curve and `spikemesh eval` use this.

    A recurrent model carries its state through each document. Any other model predicts `seq_len` tokens at a time, and
    sees only one token of the text before those, after its BOS if it has one.
    """
    family = model.family
    if model.plan.device == "cpu":
        max_tokens = min(MAX_BATCH_TOKENS, MAX_PART_COST // family.num_parameters)
        part_tokens = max(MIN_PART_TOKENS, min(MAX_PART_TOKENS, max_tokens))
    else:
        max_tokens = min(MAX_GPU_BATCH_TOKENS, MAX_GPU_BATCH_LOGITS // family.vocab_size)
        part_tokens = GPU_PART_TOKENS
    if family.is_recurrent:
        seq_len = part_tokens
    waiting: list[Tokens] = []  # Sequences that need no state are batched, even if they are from several documents.

    def score_text(blocks: Iterator[Tokens]) -> float:
        total_nats = 0.0
        state = None
        for sequence in _iter_sequences(blocks, family, seq_len):
            is_whole_document = state is None and len(sequence) <= seq_len
            if family.is_recurrent and not is_whole_document:
                nats, state, _ = compute_losses(forward, model.upload(torch.from_numpy(sequence)[None]), state)
                total_nats += nats.sum().item()
            else:
                padded_tokens = (len(waiting) + 1) * (max(map(len, [sequence, *waiting])) - 1)
                if padded_tokens > max_tokens:
                    total_nats += _sum_nats(model, waiting)
                    waiting.clear()
                waiting.append(sequence)
            progress.advance(0)
        return total_nats

    with explain_out_of_memory("the model's activations"), model.evaluating() as forward:
        score = add_up_losses(score_text, family.tokenizer, documents, block_bytes=4096, progress=progress)
    score.total_nats += _sum_nats(model, waiting)
    return score


def _sum_nats(model: DeviceModel, sequences: list[Tokens]) -> float:
    """Return the total loss of sequences of any lengths. Padding their ends does not affect a causal model."""
    if not sequences:
        return 0.0
    length = max(2, *map(len, sequences))
    padded = np.stack([np.pad(sequence, (0, length - len(sequence))) for sequence in sequences])
    rows = zip(sequences, model.compute_nats(padded), strict=True)
    return sum(float(nats[: len(sequence) - 1].sum()) for sequence, nats in rows)


def _iter_sequences(blocks: Iterator[Tokens], family: Family, seq_len: int) -> Iterator[Tokens]:
    """Yield sequences [L + 1], each of which starts with the last token of the one before. The last may be shorter."""
    tokenizer = family.tokenizer
    tokens = np.array([tokenizer.end_of_text], np.int64)
    for block in blocks:
        tokens = np.concatenate([tokens, block])
        while len(tokens) > seq_len:
            yield tokens[: seq_len + 1]
            if tokenizer.has_bos and not family.is_recurrent:
                last = min(tokens[seq_len], ~tokens[seq_len])  # It has been scored, so it is masked now.
                tokens = np.concatenate([[tokenizer.end_of_text, last], tokens[seq_len + 1 :]])
            else:
                tokens = tokens[seq_len:]
    if len(tokens) > 1:
        yield tokens


def held_out_loss(model: DeviceModel, held_out: Text) -> float:
    """Return the loss on a fixed sample of about `EVAL_BYTES` bytes of the held-out text, in nats per byte.

    The sample's pieces have equal sizes in bytes, so models with any tokenizer are scored on the same text. Pieces with
    equal numbers of tokens would hold more of the easy text, whose tokens are long, and would understate the loss.
    """
    tokenizer = model.family.tokenizer
    text = TokenizedText(held_out, tokenizer)
    pieces = text.encode_spaced_pieces(num_pieces=EVAL_BYTES // EVAL_SEQUENCE_BYTES, piece_bytes=EVAL_SEQUENCE_BYTES)
    pieces[0] = np.append(tokenizer.end_of_text, pieces[0])  # It starts a document, and may have only one token.
    pieces = [begin_sequence(piece, tokenizer) for piece in pieces]
    pieces.sort(key=len)  # Batches of similar lengths need little padding.
    total_nats = 0.0
    for start in range(0, len(pieces), EVAL_BATCH_SIZE):
        batch = pieces[start : start + EVAL_BATCH_SIZE]
        total_nats += _sum_nats(model, batch)
    return total_nats / max(1, sum(tokenizer.count_bytes(piece[1:]) for piece in pieces))


def evaluate_loss(model: DeviceModel, sequences: Tokens) -> float:
    """Return the loss on `sequences` [B, L + 1] in nats per byte. Each of them starts a new text."""
    total_nats = float(model.compute_nats(sequences).sum(dtype=np.float64))
    return total_nats / max(1, model.family.tokenizer.count_bytes(sequences[:, 1:]))

"""Score documents on any device, with short ones in batches. This is about to replace its namesake in `evaluation`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import torch

from spikemesh.lm.scoring import Score, add_up_losses
from spikemesh.lm.tokenizer.protocol import LazyBytes, Tokens
from spikemesh.lm.train.config import DevicePlan
from spikemesh.lm.train.evaluation import (  # type: ignore[attr-defined]
    EVAL_BATCH_SIZE,
    MAX_BATCH_TOKENS,
    MAX_PART_COST,
    MAX_PART_TOKENS,
    MIN_PART_TOKENS,
    _iter_sequences,
    _sum_nats,
    compute_losses,
)
from spikemesh.lm.train.failures import explain_out_of_memory
from spikemesh.lm.train.step import DeviceModel
from spikemesh.utils.progress import SILENT, Progress

GPU_PART_TOKENS = 1024
MAX_GPU_BATCH_TOKENS = 8192
MAX_GPU_BATCH_LOGITS = 1 << 26
"""The same on a GPU, where a pass takes about as long for one short sequence as for many."""


def make_scoring_plan(device: str, *, fused: bool = False) -> DevicePlan:
    """Return the plan for `score_documents`. It has float32 on any device, so that all machines find the same loss."""
    return DevicePlan(
        device=device, micro_batch=EVAL_BATCH_SIZE if device == "cpu" else 4 * EVAL_BATCH_SIZE, fused=fused
    )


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

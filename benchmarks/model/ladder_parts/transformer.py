"""Count the transformer's work, and score it on whole documents with more context than `spikemesh eval` gives."""

from __future__ import annotations

from collections.abc import Iterable

import torch
import torch.nn.functional as F

from benchmarks.model.ladder_parts.hybrid import HybridLM
from benchmarks.model.support.baselines import Transformer
from benchmarks.model.support.transformer_family import TransformerLM
from spikemesh.lm.scoring import Score
from spikemesh.lm.tokenizer import END_OF_TEXT


@torch.no_grad()
def score_in_windows(model: TransformerLM | HybridLM, documents: Iterable[bytes], window: int) -> Score:
    """Sum the loss over every byte of each document, as `score_documents` does for a spiking model.

    The windows overlap by half. After a document's start, attention therefore sees at least half a window of context.
    """
    tokenizer = model.config.tokenizer
    stride = window // 2
    score = Score()
    for document in documents:
        targets = torch.from_numpy(tokenizer.encode(document))
        inputs = torch.cat([torch.tensor([END_OF_TEXT]), targets[:-1]])
        for first_target in range(0, len(targets), stride):
            scored = targets[first_target : first_target + stride]
            end = first_target + len(scored)
            start = max(0, end - window)
            history = inputs[max(0, start - model.config.history_length) : start]
            logits = model(inputs[None, start:end], history[None])
            score.total_nats += F.cross_entropy(logits[0, -len(scored) :], scored, reduction="sum").item()
            score.num_bytes += tokenizer.count_bytes(scored.numpy())
            score.num_tokens += len(scored)
    return score


def count_multiply_adds(model: Transformer, context_length: int) -> int:
    """Count those of one token: one for each weight of a matrix, and one for each number in the key-value cache."""
    num_weights = sum(module.weight.numel() for module in model.modules() if isinstance(module, torch.nn.Linear))
    return num_weights + 2 * model.shape.num_layers * model.shape.width * context_length

"""Measure a torch model's loss on held-out text, in nats per byte, for the trainer and the demo.

Each sequence starts from the initial neuron state. `spikemesh.lm.inference.score_documents` instead carries the state
through whole documents.

Shape letters: B is the number of sequences and L is the sequence length.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import torch

from spikemesh.lm.data import Corpus, TokenizedText, take_eval_sequences
from spikemesh.lm.model import FusedModel, SpikingLM
from spikemesh.lm.train.step import next_token_loss
from spikemesh.utils.progress import SILENT, Progress

EVAL_BYTES = 200_000
EVAL_SEQUENCE_BYTES = 1024
"""The mean size of an evaluation sequence. It is in bytes, so that models with any tokenizer get the same context."""


def held_out_loss(model: SpikingLM, corpus: Corpus, progress: Progress = SILENT) -> float:
    """Return the mean loss on a fixed sample of about `EVAL_BYTES` bytes of the held-out text."""
    text = TokenizedText(corpus.held_out_text, model.config.tokenizer)
    seq_len = round(EVAL_SEQUENCE_BYTES / text.bytes_per_token)
    sequences = take_eval_sequences(text, num_sequences=EVAL_BYTES // EVAL_SEQUENCE_BYTES, seq_len=seq_len)
    return evaluate_loss(model, sequences, progress)


def evaluate_loss(
    model: SpikingLM | FusedModel,
    sequences: npt.NDArray[np.int64],
    progress: Progress = SILENT,
    *,
    batch_size: int = 16,
) -> float:
    """Return the loss on `sequences` [B, L + 1] in nats per byte, starting each from the initial neuron state."""
    total_nats = 0.0
    progress.begin("measuring the held-out loss", len(sequences), "sequences")
    with torch.no_grad():
        for start in range(0, len(sequences), batch_size):
            batch = sequences[start : start + batch_size]
            loss, _ = next_token_loss(model, torch.from_numpy(batch))
            total_nats += loss.item() * batch[:, 1:].size
            progress.advance(len(batch))
    return total_nats / model.config.tokenizer.count_bytes(sequences[:, 1:])

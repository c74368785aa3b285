"""Measure a torch model's next-byte loss on held-out text, in nats per byte, for the trainer and the demo.

Each sequence starts from the initial neuron state. `spikemesh.lm.inference.score_documents` instead carries the state
through whole documents.

Shape letters: B is the number of sequences and L is the sequence length.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import torch

from spikemesh.lm.data.corpus import Corpus, take_eval_sequences
from spikemesh.lm.model import FusedModel, SpikingLM
from spikemesh.lm.train.step import next_byte_loss
from spikemesh.utils.progress import SILENT, Progress

EVAL_BYTES = 200_000
EVAL_SEQ_LEN = 1024
"""Bytes per evaluation sequence. Training sequences are usually shorter, so this tests longer contexts."""


def held_out_loss(model: SpikingLM, corpus: Corpus, progress: Progress = SILENT) -> float:
    """Return the mean loss on a fixed sample of about `EVAL_BYTES` bytes of the held-out text."""
    sequences = take_eval_sequences(corpus.held_out_text, num_bytes=EVAL_BYTES, seq_len=EVAL_SEQ_LEN)
    return evaluate_loss(model, sequences, progress)


def evaluate_loss(
    model: SpikingLM | FusedModel,
    sequences: npt.NDArray[np.int64],
    progress: Progress = SILENT,
    *,
    batch_size: int = 16,
) -> float:
    """Return the mean loss on `sequences` [B, L + 1], starting each from the initial neuron state."""
    total = 0.0
    progress.begin("measuring the held-out loss", len(sequences), "sequences")
    with torch.no_grad():
        for start in range(0, len(sequences), batch_size):
            batch = sequences[start : start + batch_size]
            total += next_byte_loss(model, torch.from_numpy(batch)).item() * len(batch)
            progress.advance(len(batch))
    return total / len(sequences)

"""Measure a torch model's loss on held-out text, in nats per byte, for the trainer and the demo.

Each sequence starts from the initial neuron state. `spikemesh.lm.inference.score_documents` instead carries the state
through whole documents.

Shape letters: B is the number of sequences and L is the sequence length.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import torch
import torch.nn.functional as F
from torch.nn.utils.rnn import pad_sequence

from spikemesh.lm.data import Text, TokenizedText
from spikemesh.lm.model import FusedModel, SpikingLM
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.lm.train.step import next_token_loss
from spikemesh.utils.progress import SILENT, Progress

EVAL_BYTES = 200_000
EVAL_SEQUENCE_BYTES = 1024
EVAL_BATCH_SIZE = 16
PADDING = -1


def held_out_loss(model: SpikingLM, held_out: Text, progress: Progress = SILENT) -> float:
    """Return the loss on a fixed sample of about `EVAL_BYTES` bytes of the held-out text, in nats per byte.

    The sample's pieces have equal sizes in bytes, so models with any tokenizer are scored on the same text. Pieces with
    equal numbers of tokens would hold more of the easy text, whose tokens are long, and would understate the loss.
    """
    tokenizer = model.config.tokenizer
    text = TokenizedText(held_out, tokenizer)
    pieces = text.encode_spaced_pieces(num_pieces=EVAL_BYTES // EVAL_SEQUENCE_BYTES, piece_bytes=EVAL_SEQUENCE_BYTES)
    pieces[0] = np.append(END_OF_TEXT, pieces[0])  # It starts a document, and may have only one token.
    pieces.sort(key=len)  # Batches of similar lengths need little padding.
    total_nats = 0.0
    progress.begin("measuring the held-out loss", len(pieces), "sequences")
    with torch.no_grad():
        for start in range(0, len(pieces), EVAL_BATCH_SIZE):
            batch = [torch.from_numpy(piece) for piece in pieces[start : start + EVAL_BATCH_SIZE]]
            tokens = pad_sequence(batch, batch_first=True, padding_value=PADDING).to(model.device)
            logits, _ = model(tokens[:, :-1].clamp_min(0))
            targets = tokens[:, 1:].flatten()
            total_nats += F.cross_entropy(logits.flatten(0, 1), targets, ignore_index=PADDING, reduction="sum").item()
            progress.advance(len(batch))
    return total_nats / sum(tokenizer.count_bytes(piece[1:]) for piece in pieces)


def evaluate_loss(
    model: SpikingLM | FusedModel, sequences: npt.NDArray[np.int64], *, batch_size: int = EVAL_BATCH_SIZE
) -> float:
    """Return the loss on `sequences` [B, L + 1] in nats per byte, starting each from the initial neuron state."""
    total_nats = 0.0
    with torch.no_grad():
        for start in range(0, len(sequences), batch_size):
            batch = sequences[start : start + batch_size]
            loss, _ = next_token_loss(model, torch.from_numpy(batch))
            total_nats += loss.item() * batch[:, 1:].size
    return total_nats / model.config.tokenizer.count_bytes(sequences[:, 1:])

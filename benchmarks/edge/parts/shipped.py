"""Measure the loss, the size and the speed of the shipped model."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import torch
import torch.nn.functional as F

from benchmarks.common.report import Report
from benchmarks.edge.parts.timing import build_runtime_timer, report_speed, split_tokens, start_timer
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.models.spiking.inference import Runtime, score_documents
from spikemesh.models.spiking.layers.connectivity import COPY_WINDOW
from spikemesh.models.spiking.model import SpikingLM, read_model_file
from spikemesh.utils.units import nats_to_bits

BPB = "bits per byte"

MAX_LOSS_DIFFERENCE = 0.002
TOKENS_PER_TURN = 128
CHUNK_TOKENS = 2048
"""torch scores a document in chunks of this size, and carries the state from each to the next."""


def score_in_runtime(path: Path, documents: Sequence[bytes]) -> float:
    """Return a model file's loss in bits per byte. Each document starts from the initial state."""
    totals = score_documents(Runtime(read_model_file(path)), documents)
    return nats_to_bits(totals.total_nats / totals.num_bytes)


@torch.no_grad()
def score_in_torch(path: Path, documents: Sequence[bytes]) -> float:
    """Like `score_in_runtime`, with the dequantized weights."""
    model = SpikingLM.from_weights(read_model_file(path))
    total_nats = 0.0
    for document in documents:
        tokens = torch.tensor([END_OF_TEXT, *model.config.tokenizer.encode(document).tolist()])
        state = None
        for inputs, targets in zip(tokens[:-1].split(CHUNK_TOKENS), tokens[1:].split(CHUNK_TOKENS), strict=True):
            logits, state = model(inputs.unsqueeze(0), state)
            total_nats += F.cross_entropy(logits[0], targets, reduction="sum").item()
    return nats_to_bits(total_nats / sum(map(len, documents)))


def report_shipped(report: Report, path: Path, documents: Sequence[bytes], folder: Path, *, num_turns: int) -> None:
    report.record("file", path.stat().st_size, "bytes", note="")
    _report_costs(report, path, b"\n\n".join(documents), folder, num_turns)
    loss = score_in_runtime(path, documents)
    note = f"in the C runtime, on {sum(map(len, documents)):,} bytes, each story from the initial state"
    report.record("loss", loss, BPB, note=note)
    torch_loss = score_in_torch(path, documents)
    report.record("loss.torch", torch_loss, BPB, note="the same weights, dequantized")
    report.at_most("loss.difference", abs(loss - torch_loss), BPB, target=MAX_LOSS_DIFFERENCE, note="")


def _report_costs(report: Report, path: Path, text: bytes, folder: Path, num_turns: int) -> None:
    tokenizer = read_model_file(path).config.tokenizer
    tokens = tokenizer.encode(text)
    pieces = split_tokens(tokens[COPY_WINDOW:], num_pieces=num_turns, length=TOKENS_PER_TURN)
    with start_timer([build_runtime_timer(folder), path]) as timer:
        timer.take_turn(tokens[:COPY_WINDOW])
        turns = [timer.take_turn(piece) for piece in pieces]
    note = "all that sm_open allocates, without the stack"
    report.record("memory", turns[-1].num_memory_bytes, "bytes", note=note)
    report_speed(report, "", turns, tokenizer, note="one core, with the copy head's window full")
    num_bytes = sum(tokenizer.count_bytes(turn.tokens) for turn in turns)
    operations = sum(turn.num_operations for turn in turns) / num_bytes
    report.record("operations", operations, "per byte", note="one for each weight that an event reaches")

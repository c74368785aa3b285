"""Score documents with the C runtime, which carries the model's state through each of them and needs no torch."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from spikemesh.lm.scoring import Score, add_up_losses
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.lm.tokenizer.protocol import LazyBytes, Tokens
from spikemesh.models.spiking.inference.runtime import Runtime
from spikemesh.utils.progress import SILENT, Progress

MIN_BLOCK_BYTES = 16
MAX_BLOCK_BYTES = 512
MAX_BLOCK_COST = 1 << 32
"""Limits the bytes that are scored at once, times the model's trainable parameters.

Python can handle Ctrl-C, stop a node and report progress only between calls of C.
"""


def score_documents(runtime: Runtime, documents: Iterable[LazyBytes], progress: Progress = SILENT) -> Score:
    """Sum the next-token loss over all `documents`. `progress` advances by one per byte."""
    session = runtime.new_session()
    tokenizer = runtime.config.tokenizer
    block_bytes = MAX_BLOCK_COST // runtime.config.layout.num_parameters
    block_bytes = max(MIN_BLOCK_BYTES, min(MAX_BLOCK_BYTES, block_bytes))

    def score_text(blocks: Iterator[Tokens]) -> float:
        session.reset()
        session.step(END_OF_TEXT)
        return sum(session.score(tokens) for tokens in blocks)

    return add_up_losses(score_text, tokenizer, documents, block_bytes=block_bytes, progress=progress)

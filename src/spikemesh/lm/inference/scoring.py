"""Measure a model's loss on every byte of a stream of documents, in constant memory and without torch.

Each document starts from the model's initial state, and the state is carried to its end. Its first token is predicted
from the end-of-text token, as in sampling. The end of a document is not scored.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from spikemesh.lm.inference.runtime import Runtime
from spikemesh.lm.tokenizer.bpe import END_OF_TEXT, LazyBytes
from spikemesh.utils.progress import SILENT, Progress

MIN_BLOCK_BYTES = 16
MAX_BLOCK_BYTES = 512
MAX_BLOCK_COST = 1 << 32
"""Limits the bytes that are scored at once, times the model's trainable parameters.

Python can handle Ctrl-C, stop a node and report progress only between calls of C.
"""


@dataclass
class Score:
    """Totals over all scored documents. A word is a run of bytes between ASCII whitespace."""

    total_nats: float = 0.0
    num_bytes: int = 0
    num_tokens: int = 0
    num_words: int = 0
    num_documents: int = 0


def score_documents(runtime: Runtime, documents: Iterable[LazyBytes], progress: Progress = SILENT) -> Score:
    """Sum the next-token loss over all `documents`. `progress` advances by one per byte."""
    score = Score()
    session = runtime.new_session()
    tokenizer = runtime.config.tokenizer
    block_bytes = MAX_BLOCK_COST // runtime.config.layout.num_parameters
    block_bytes = max(MIN_BLOCK_BYTES, min(MAX_BLOCK_BYTES, block_bytes))
    for document in documents:
        last_byte = b"\n"
        session.reset()
        session.step(END_OF_TEXT)
        for tokens in tokenizer.iter_encode(document, block_bytes):
            block = tokenizer.decode(tokens.tolist())
            score.total_nats += session.score(tokens)
            score.num_bytes += len(block)
            score.num_tokens += len(tokens)
            # A word that continues from the previous block has already been counted.
            score.num_words += len((last_byte + block).split()) - len(last_byte.split())
            last_byte = block[-1:] or last_byte
            progress.advance(len(block))
        score.num_documents += 1
    return score

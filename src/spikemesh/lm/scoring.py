"""Add up a model's loss on every byte of a stream of documents, in constant memory. This module needs no torch.

Each document is a new text, whose first token is predicted from the end-of-text token. Its end is not scored, and
neither are its masked tokens and their bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

from spikemesh.lm.tokenizer.protocol import BLOCK_BYTES, LazyBytes, TextTokenizer, Tokens, unmask
from spikemesh.utils.progress import Progress


@dataclass
class Score:
    """Totals over all scored documents. A word is a run of bytes between ASCII whitespace."""

    total_nats: float = 0.0
    num_bytes: int = 0
    num_tokens: int = 0
    num_words: int = 0
    num_documents: int = 0

    @property
    def nats_per_byte(self) -> float:
        return self.total_nats / max(1, self.num_bytes)


def add_up_losses(
    score_text: Callable[[Iterator[Tokens]], float],
    tokenizer: TextTokenizer,
    documents: Iterable[LazyBytes],
    *,
    block_bytes: int,
    progress: Progress,
) -> Score:
    """Score all `documents`. `progress` advances by one per byte.

    Args:
        score_text: Returns the total loss in nats of one text, whose tokens it receives in blocks.
        block_bytes: The approximate size of those blocks.
    """
    score = Score()

    def iter_blocks(document: LazyBytes) -> Iterator[Tokens]:
        for tokens in tokenizer.iter_encode(document, block_bytes):
            yield tokens
            score.num_tokens += int((tokens >= 0).sum())
            progress.advance(tokenizer.count_bytes(unmask(tokens)))

    for document in documents:
        score.total_nats += score_text(iter_blocks(document))
        scored = tokenizer.remove_prompts(document)
        score.num_bytes += len(scored)
        score.num_words += _count_words(scored)
        score.num_documents += 1
    return score


def _count_words(document: LazyBytes) -> int:
    num_words = 0
    last_byte = b"\n"
    for start in range(0, len(document), BLOCK_BYTES):
        block = bytes(document[start : start + BLOCK_BYTES])
        # A word that continues from the previous block has already been counted.
        num_words += len((last_byte + block).split()) - len(last_byte.split())
        last_byte = block[-1:]
    return num_words

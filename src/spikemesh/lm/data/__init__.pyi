from .batches import TokenizedText, sample_batch, take_eval_sequences, take_spaced_sequences
from .corpus import Corpus
from .discovery import DocumentStream
from .documents import Text, take_spaced_pieces

__all__ = [
    "Corpus",
    "DocumentStream",
    "Text",
    "TokenizedText",
    "sample_batch",
    "take_eval_sequences",
    "take_spaced_pieces",
    "take_spaced_sequences",
]

from .corpus import Corpus, sample_batch, take_eval_sequences, take_spaced_sequences
from .discovery import DocumentStream
from .documents import Text

__all__ = [
    "Corpus",
    "DocumentStream",
    "Text",
    "sample_batch",
    "take_eval_sequences",
    "take_spaced_sequences",
]

from .corpus import Corpus, sample_batch, take_eval_sequences, take_spaced_sequences
from .discovery import DocumentStream, check_dataset_exists
from .documents import Text

__all__ = [
    "Corpus",
    "DocumentStream",
    "Text",
    "check_dataset_exists",
    "sample_batch",
    "take_eval_sequences",
    "take_spaced_sequences",
]

from .batches import TokenizedText, sample_batch, take_eval_sequences, take_spaced_sequences
from .corpus import Corpus, DocumentStream
from .documents import Text, take_spaced_pieces
from .stream import BatchStream

__all__ = [
    "BatchStream",
    "Corpus",
    "DocumentStream",
    "Text",
    "TokenizedText",
    "sample_batch",
    "take_eval_sequences",
    "take_spaced_pieces",
    "take_spaced_sequences",
]

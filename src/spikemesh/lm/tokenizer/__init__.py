"""The model's byte-level BPE tokenizer. docs/design/tokenizer.md specifies it.

`bpe.py` validates merges, and encodes with the C runtime. Only `library.py` knows the `tokenizers` library.
"""

from spikemesh.lm.tokenizer.bpe import BYTE_VOCAB_SIZE, END_OF_TEXT, MAX_VOCAB_SIZE, Tokenizer, parse_tokenizer

__all__ = ["BYTE_VOCAB_SIZE", "END_OF_TEXT", "MAX_VOCAB_SIZE", "Tokenizer", "parse_tokenizer"]

"""The protocol of all tokenizers, and our byte-level BPE, which docs/design/model-file.md specifies.

`bpe.py` validates merges, and encodes with the C runtime. `library.py` learns them with the `tokenizers` library.
`foreign.py` runs any `tokenizer.json` with that library, in a sandbox. `chat.py` renders conversations there.
"""

from spikemesh.lm.tokenizer.bpe import BYTE_VOCAB_SIZE, END_OF_TEXT, MAX_VOCAB_SIZE, Tokenizer, parse_tokenizer
from spikemesh.lm.tokenizer.protocol import TextTokenizer, Tokens

__all__ = [
    "BYTE_VOCAB_SIZE",
    "END_OF_TEXT",
    "MAX_VOCAB_SIZE",
    "TextTokenizer",
    "Tokenizer",
    "Tokens",
    "parse_tokenizer",
]

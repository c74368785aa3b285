"""The Triton kernel that finds each token's row in an embedding table.

A positive `order` n hashes the last n bytes, `WORD` hashes the letters of the current word, and `LINE` counts the bytes
since the last newline. The hash is a polynomial modulo 2**31, which Knuth's multiplicative hash then scrambles. Its
constants must equal those in `kernels/spiking/ngrams.py` and the C runtime, or a model would read other rows there.

`context` is [context_length - 1 + steps, batch], with -1 before the start of a text. `rows` is [steps, batch].
"""

import triton
import triton.language as tl

from spikemesh.kernels.spiking import ngrams
from spikemesh.lm.layers.fused.kernels import kernel

WORD = tl.constexpr(ngrams.WORD)
LINE = tl.constexpr(ngrams.LINE)
NEWLINE = tl.constexpr(ord("\n"))


@triton.jit
def _to_word_chars(tokens):
    """Lowercase ASCII letters, keep digits, `_`, `'` and non-ASCII bytes, and map everything else to 0."""
    lowercase = tokens | 32  # the case bit of ASCII
    is_latin = (lowercase >= 97) & (lowercase <= 122)  # a to z
    is_digit = (tokens >= 48) & (tokens <= 57)
    is_kept = is_digit | (tokens == 95) | (tokens == 39) | (tokens >= 128)
    return tl.where(is_latin, lowercase, tl.where(is_kept, tokens, 0))


@kernel
def find_rows(context, rows, order, num_rows, context_length, batch_size, num_tokens, block_size: tl.constexpr):
    """Find the row of each token, by walking back through the `context_length` bytes that end in it."""
    token = tl.program_id(0) * block_size + tl.arange(0, block_size)
    mask = token < num_tokens
    value = tl.zeros((block_size,), tl.int64)
    is_inside = token < num_tokens  # whether the walk has not left the n-gram, the word or the line yet
    for delay in range(context_length):
        byte = tl.load(context + token + (context_length - 1 - delay) * batch_size, mask=mask, other=0)
        if order == LINE:
            is_inside &= byte != NEWLINE
            next_value = value + 1
        elif order == WORD:
            letter = _to_word_chars(byte)
            is_inside &= letter > 0
            next_value = (value * 1_000_003 + letter) & 0x7FFFFFFF
        else:
            next_value = (value * 1_000_003 + byte + 1) & 0x7FFFFFFF
        value = tl.where(is_inside, next_value, value)
    if order != LINE:
        value = (value * tl.full((), 2_654_435_761, tl.int64) >> 7) % num_rows
    tl.store(rows + token, value, mask=mask)

"""Find each token's row in an n-gram embedding table with one Triton kernel, for `model/fused.py`.

The torch version, `kernels.spiking.ngrams.lookup_rows`, launches several GPU kernels for each byte of context.
"""

from __future__ import annotations

from torch import Tensor

from spikemesh.kernels.spiking.ngrams import context_length
from spikemesh.lm.layers.fused.launch import count_blocks, launch

BLOCK_SIZE = 128


def fused_lookup_rows(order: int, num_rows: int, history: Tensor, *, length: int) -> Tensor:
    """Return the rows [length, batch] for the last `length` bytes of the int64 `history` [tokens, batch].

    `order` is the length of the hashed n-grams, or a special value for the table of words or of positions in a line.
    `history` must also hold the `context_length - 1` earlier bytes, with -1 before the start of a text.
    """
    num_read = context_length(order, num_rows)
    context = history[len(history) - length - num_read + 1 :].contiguous()
    rows = history.new_empty(length, history.shape[1])
    launch(
        "ngrams.find_rows",
        (count_blocks(rows.numel(), BLOCK_SIZE),),
        context=context,
        rows=rows,
        order=order,
        num_rows=num_rows,
        context_length=num_read,
        batch_size=history.shape[1],
        num_tokens=rows.numel(),
        block_size=BLOCK_SIZE,
    )
    return rows

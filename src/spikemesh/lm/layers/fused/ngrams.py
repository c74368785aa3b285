"""Find the rows of an embedding table in one launch, instead of several for each byte of context."""

from __future__ import annotations

from torch import Tensor

from spikemesh.kernels.spiking.ngrams import context_length
from spikemesh.lm.layers.fused.launch import count_blocks, launch

BLOCK_SIZE = 128


def fused_lookup_rows(order: int, num_rows: int, history: Tensor, *, length: int) -> Tensor:
    """Compute `kernels.spiking.ngrams.lookup_rows` for an int64 `history` [T, B]."""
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

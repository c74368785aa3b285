"""The Triton kernels of the fast weights, in the cases that the start-up comparison leaves out."""

from __future__ import annotations

from collections import Counter
from functools import partial
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor

from spikemesh.kernels.spiking.fast_weights import HEAD_INPUTS
from spikemesh.models.spiking.layers.fast_weights import fast_weights, initial_state
from spikemesh.models.spiking.layers.fused.check import draw, run_both_passes
from spikemesh.models.spiking.layers.fused.fast_weights import PADDED_INPUTS, fused_fast_weights, pad_heads
from tests.support.ptx import emulate

pytestmark = pytest.mark.long


def run_in_parts(x: Tensor, state: Tensor, lengths: list[int]) -> tuple[Tensor, Tensor]:
    """Compute `fast_weights` with one call of the kernels per part of the sequence."""
    outputs = []
    for part in torch.split(pad_heads(x), lengths):
        y, state = fused_fast_weights(part.flatten(0, 1).unsqueeze(0), state)
        outputs.append(y.permute(1, 2, 0))
    return torch.cat(outputs), state


@pytest.mark.parametrize("lengths", [[1, 0, 2], [40]], ids=str)
@pytest.mark.usefixtures("emulated_t4")
def test_an_empty_memory_with_tied_scores_matches_the_plain_one(lengths: list[int]) -> None:
    """Whole numbers tie in most groups. A state carries the gradients of its rows and flags from part to part."""
    x = draw(torch.Generator().manual_seed(0), sum(lengths), 3, 2 * HEAD_INPUTS).round()
    state = initial_state(x, 3, 2)
    actual = run_both_passes(partial(run_in_parts, lengths=lengths), (x, state))
    expected = run_both_passes(fast_weights, (x.double(), state.double()))
    torch.testing.assert_close(actual, expected, rtol=1e-5, atol=1e-5, check_dtype=False)


@pytest.mark.usefixtures("emulated_t4")
def test_the_padding_gets_no_gradient() -> None:
    x = draw(torch.Generator().manual_seed(0), 1, 2, PADDED_INPUTS)
    _, _, grad_x, _ = run_both_passes(fused_fast_weights, (x, initial_state(x, 1, 1)))
    assert grad_x[:, :, :HEAD_INPUTS].any()
    assert not grad_x[:, :, HEAD_INPUTS:].any()


def count_opcodes(length: int) -> Counter[str]:
    """Count the instructions of both passes for one head. Each launch then has a single warp."""
    observer = Mock()
    x = torch.zeros(1, length, PADDED_INPUTS)
    with emulate(75, observer):
        run_both_passes(fused_fast_weights, (x, initial_state(x, 1, 1)))
    return Counter(call.args[0].opcode for call in observer.on_instruction.call_args_list)


def test_the_recurrent_loops_do_not_sum_across_threads() -> None:
    """Triton chooses which thread owns what. A wrong choice gives the right results, but takes hundreds of shuffles."""
    per_step = count_opcodes(2) - count_opcodes(1)
    assert per_step["shfl"] == 0
    assert 0 < per_step.total() < 1200

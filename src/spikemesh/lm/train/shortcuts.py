"""Run a micro-batch faster than eager torch does, after a trial has shown that the result is the same.

There are two *shortcuts*: replaying a CUDA graph (`gpu/replay.py`), and `torch.compile` (`compiling.py`). A graph
freezes whatever Python has decided, so only a family whose code allows that gets one. The trial takes the first real
micro-batch, so it covers the shapes that training uses, and doubles as the warm-up.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor, nn

from spikemesh.lm.train.checkpointing import keeping_state
from spikemesh.lm.train.compiling import refusing_long_blocks
from spikemesh.lm.train.failures import ShortcutFailed
from spikemesh.lm.train.gpu.replay import Replay
from spikemesh.lm.train.modules import RecurrentState
from spikemesh.utils.hardware import explain_missing_triton

REPLAY_TOLERANCE = 0.01
"""A graph runs the same kernels. Only the order of atomic additions differs."""
COMPILE_TOLERANCE = 0.1
"""Fused operations round less often, after which some neurons or experts decide otherwise."""


class BatchResult(NamedTuple):
    """What a backward pass yields besides the gradient.

    Attributes:
        loss: The cross-entropy in nats per token.
        metrics: Other means over the batch, by name. A further term of the loss ends in `_loss`.
        state: The state to carry, or None.
    """

    loss: Tensor
    metrics: dict[str, Tensor]
    state: RecurrentState | None


Pass = Callable[..., BatchResult]
"""Adds the gradient of a micro-batch to the module. Each positional argument is a tensor or None."""


def try_replay(eager: Pass, inputs: Sequence[Tensor | None], module: nn.Module, headroom_bytes: int) -> Pass:
    """Return a `Replay` of `eager`, or raise. Both trials leave the module without gradients."""
    expected = _summarize(eager, inputs, module)
    replay = Replay(eager, inputs, module, headroom_bytes)
    _require_close(_summarize(replay, inputs, module), expected, REPLAY_TOLERANCE)
    module.zero_grad()
    return replay


def try_compiling(eager: Pass, inputs: Sequence[Tensor | None], module: nn.Module) -> Pass:
    """Return `eager` with the option `is_compiled`, or raise."""
    if not next(module.parameters()).is_cpu and (reason := explain_missing_triton()):
        raise ShortcutFailed(reason)
    with keeping_state(module), refusing_long_blocks(module):
        expected = _summarize(eager, inputs, module)
    compiled = partial(eager, is_compiled=True)
    with keeping_state(module):
        _require_close(_summarize(compiled, inputs, module), expected, COMPILE_TOLERANCE)
    module.zero_grad()
    return compiled


class _Summary(NamedTuple):
    """A loss, and the norm of each parameter's gradient. A copy of the whole gradient might not fit."""

    loss: Tensor
    norms: Tensor


def _summarize(run: Pass, inputs: Sequence[Tensor | None], module: nn.Module) -> _Summary:
    module.zero_grad()
    device = next(module.parameters()).device
    devices = [] if device.type == "cpu" else [device]
    with torch.random.fork_rng(devices, device_type=device.type if devices else "cuda"):  # for the same dropout
        loss = run(*inputs).loss
    gradients = [loss.new_zeros(()) if values.grad is None else values.grad for values in module.parameters()]
    return _Summary(loss.to("cpu", copy=True), torch.stack(torch._foreach_norm(gradients)).cpu())


def _require_close(actual: _Summary, expected: _Summary, tolerance: float) -> None:
    for name, one, other in zip(("loss", "gradient"), actual, expected, strict=True):
        # If the eager pass has overflowed, the step is repeated or skipped anyway.
        if other.isfinite().all() and not (one - other).norm() <= tolerance * other.norm():
            raise ShortcutFailed(f"its {name} differs from that of eager torch")

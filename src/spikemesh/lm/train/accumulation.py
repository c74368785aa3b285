"""Compute the gradient of a batch in micro-batches, and recover from running out of memory or overflowing fp16.

Both failures have the same remedy: discard the gradient, adjust one setting, and compute the same batch again. Weights,
optimizer moments and carried neuron state do not change until a gradient is complete, so no work is lost.
`torch.amp.GradScaler` is not used, because it skips the batch that overflowed.

A *plan* (`DevicePlan`) holds the device, the precision and the micro-batch size. Shrinking it halves the micro-batch
or turns on activation checkpointing, in the order in which `plan_training` would.

Shape letters: B is the batch size and L is the sequence length.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple, TypeVar

import torch
from torch import Tensor, nn

from spikemesh.errors import InsufficientMemory, SpikemeshError
from spikemesh.lm.model import FusedModel, ModelState, SpikingLM
from spikemesh.lm.train.device import DevicePlan
from spikemesh.lm.train.step import next_token_loss, upload

INITIAL_LOSS_SCALE = 2.0**16
LOSS_SCALE_GROWTH_STEPS = 2000
"""The loss scale doubles after this many steps without an overflow. Both values are those of `torch.amp.GradScaler`."""
MAX_NON_FINITE_STEPS = 20
"""Training stops after this many consecutive batches whose gradient is not finite at any loss scale."""
MEMORY_HINT = "Close other programs, or choose another device (--device)."

T = TypeVar("T")


class Batch(NamedTuple):
    """The input of one training step.

    Attributes:
        tokens: The sequences [B, L + 1].
        resets: The rows [B] whose neuron state is reset first, or None if no state is carried between steps.
        state: The neuron state to continue from, or None for the initial state.
    """

    tokens: Tensor
    resets: Tensor | None = None
    state: ModelState | None = None

    def select_rows(self, rows: slice) -> Batch:
        resets = None if self.resets is None else self.resets[rows]
        return Batch(self.tokens[rows], resets, None if self.state is None else self.state.select_rows(rows))

    def compute_loss(self, model: SpikingLM | FusedModel) -> tuple[Tensor, ModelState | None]:
        """Return the mean loss in nats per token, and the state to carry to a later step, if any."""
        if self.resets is None:
            loss, _ = next_token_loss(model, self.tokens)
            return loss, None
        state = self.state and self.state.reset_rows(upload(self.resets, model.device))
        return next_token_loss(model, self.tokens, state)


def accumulate_gradients(
    model: SpikingLM, batch: Batch, plan: DevicePlan, loss_scale: float = 1.0
) -> tuple[Tensor, ModelState | None]:
    """Add `loss_scale` times the gradient of the batch's loss to the `grad` of each parameter.

    Returns:
        The detached, unscaled result of `Batch.compute_loss`.
    """
    prepared = plan.prepare(model)
    losses = []
    states = []
    for start in range(0, len(batch.tokens), plan.micro_batch):
        part = batch.select_rows(slice(start, start + plan.micro_batch))
        with plan.autocast():
            loss, state = part.compute_loss(prepared)
        loss = loss * (len(part.tokens) / len(batch.tokens))
        (loss * loss_scale).backward()  # type: ignore[no-untyped-call]
        losses.append(loss.detach())
        if state is not None:
            states.append(state)
    return torch.stack(losses).sum(), ModelState.concat(states) if states else None


class GradientAccumulator:
    """Calls `accumulate_gradients` until it succeeds, with dynamic loss scaling for fp16 (Micikevicius et al. 2018).

    Args:
        plan: The plan to start with. The attribute `plan` is the current one.
        on_shrink: Called with the new plan after the device ran out of memory.
    """

    def __init__(self, plan: DevicePlan, on_shrink: Callable[[DevicePlan], None] | None = None) -> None:
        self.plan = plan
        self._on_shrink = on_shrink
        self.loss_scale = INITIAL_LOSS_SCALE if plan.precision == "fp16" else 1.0
        self._steps_at_scale = 0
        self._non_finite_steps = 0

    def backward(self, model: SpikingLM, batch: Batch) -> tuple[Tensor, Tensor, ModelState | None]:
        """Store the unscaled gradient of the batch's loss in the `grad` of each parameter.

        Returns:
            The loss and the norm of the gradient, both on the CPU, and the state to carry. If the norm is not finite,
            no loss scale helped. The caller must then skip this step, and there is no state.

        Raises:
            InsufficientMemory: Even the smallest plan ran out of memory.
            SpikemeshError: The gradient was not finite for `MAX_NON_FINITE_STEPS` batches in a row.
        """
        initial_scale = self.loss_scale
        while True:
            loss, state = self.run_within_memory(
                model, partial(accumulate_gradients, model, batch, loss_scale=self.loss_scale)
            )
            gradients = [values.grad for values in model.parameters() if values.grad is not None]
            if self.loss_scale != 1:
                torch._foreach_div_(gradients, self.loss_scale)
            # Only here does the host wait for the device, when the whole gradient has been launched.
            loss, norm = _wait_for(torch.stack([loss, nn.utils.get_total_norm(gradients)]))
            if math.isfinite(norm):
                self._record_success()
                return loss, norm, state
            if self.loss_scale == 1 or not math.isfinite(loss):
                self.loss_scale = initial_scale  # The scale was not the cause.
                self._record_failure()
                return loss, norm, None
            self.loss_scale /= 2
            self._steps_at_scale = 0

    def run_within_memory(self, model: SpikingLM, function: Callable[[DevicePlan], T]) -> T:
        """Clear the model's gradients and return `function(plan)`, shrinking the plan until the call fits in memory.

        Raises:
            InsufficientMemory: Even the smallest plan ran out of memory.
        """
        while True:
            model.zero_grad()
            try:
                return function(self.plan)
            except (RuntimeError, MemoryError) as error:
                if not _is_out_of_memory(error):
                    raise
                if (smaller := self.plan.shrink()) is None:
                    raise InsufficientMemory(
                        f"out of memory with the smallest settings ({self.plan}).", hint=MEMORY_HINT
                    ) from error
            # Free memory outside the `except` block, because the traceback refers to the activations.
            model.zero_grad()
            gc.collect()
            if self.plan.device in ("cuda", "mps"):  # cuBLAS and Triton cannot allocate from torch's cache.
                getattr(torch, self.plan.device).empty_cache()
            self.plan = smaller
            if self._on_shrink is not None:
                self._on_shrink(smaller)

    def _record_success(self) -> None:
        self._non_finite_steps = 0
        self._steps_at_scale += 1
        if self.plan.precision == "fp16" and self._steps_at_scale == LOSS_SCALE_GROWTH_STEPS:
            self.loss_scale *= 2
            self._steps_at_scale = 0

    def _record_failure(self) -> None:
        self._non_finite_steps += 1
        if self._non_finite_steps == MAX_NON_FINITE_STEPS:
            if self.plan.precision == "fp16":
                hint = "Train in full precision (--precision fp32)."
            else:
                hint = "Start a run with a lower learning rate."
            raise SpikemeshError(
                f"training has diverged: the gradient was not finite for {MAX_NON_FINITE_STEPS} batches in a row. "
                "These batches did not change the weights.",
                hint=hint,
            )


def _wait_for(x: Tensor) -> Tensor:
    """Return `x` on the CPU. Unlike `cpu` alone, this sleeps while a GPU works, which frees a core."""
    if x.is_cuda:
        event = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
        event.record(torch.cuda.current_stream(x.device))
        event.synchronize()
    return x.cpu()


@contextmanager
def explain_out_of_memory() -> Iterator[None]:
    """Raise `InsufficientMemory` if an allocation fails. Use this where a smaller micro-batch would not help."""
    try:
        yield
    except (RuntimeError, MemoryError) as error:
        if not _is_out_of_memory(error):
            raise
        raise InsufficientMemory(
            "the model's weights and optimizer state do not fit in memory.", hint=MEMORY_HINT
        ) from error


def _is_out_of_memory(error: Exception) -> bool:
    """Recognize a failed allocation. Only CUDA's allocator has its own exception type."""
    phrases = "out of memory", "can't allocate memory", "CUBLAS_STATUS_ALLOC_FAILED"
    return isinstance(error, torch.OutOfMemoryError | MemoryError) or any(phrase in str(error) for phrase in phrases)

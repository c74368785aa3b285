"""Recognize a failed allocation, and keep track of gradients that are not finite."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from spikemesh.errors import InsufficientMemory, NonFiniteGradient

INITIAL_LOSS_SCALE = 2.0**16
LOSS_SCALE_GROWTH_STEPS = 2000
"""The loss scale doubles after this many steps without an overflow. Both values are those of `torch.amp.GradScaler`."""
MAX_NON_FINITE_STEPS = 20
"""Training stops after this many consecutive batches whose gradient is not finite at any loss scale."""
MEMORY_HINT = "Close other programs, or choose another device (--device)."


class ShortcutFailed(RuntimeError):
    """A faster way to run a micro-batch does not suit this model or this machine. The message completes "because"."""


class LossScale:
    """Dynamic loss scaling for fp16 (Micikevicius et al. 2018). `torch.amp.GradScaler` skips a batch that overflows."""

    def __init__(self, precision: str) -> None:
        self._is_fp16 = precision == "fp16"
        self.value = INITIAL_LOSS_SCALE if self._is_fp16 else 1.0
        self._steps_at_scale = 0
        self.num_failures = 0
        """The latest batches in a row whose gradient was not finite at any scale."""

    def record_success(self, scale: float) -> None:
        """Note that a batch had a finite gradient at this scale."""
        self.num_failures = 0
        self._steps_at_scale = self._steps_at_scale + 1 if scale == self.value else 1
        self.value = scale
        if self._is_fp16 and self._steps_at_scale == LOSS_SCALE_GROWTH_STEPS:
            self.value *= 2
            self._steps_at_scale = 0

    def record_failure(self) -> None:
        """Note that no scale has helped. Raise `NonFiniteGradient` if that happens too often."""
        self.num_failures += 1
        if self.num_failures == MAX_NON_FINITE_STEPS:
            if self._is_fp16:
                hint = "Train in full precision (--set precision=fp32)."
            else:
                hint = "The admin can lower the learning rate with `spikemesh admin steer FOLDER --lr RATE`."
            raise NonFiniteGradient(
                f"training has diverged: the gradient was not finite for {MAX_NON_FINITE_STEPS} batches in a row. "
                "These batches did not change the weights.",
                hint=hint,
            )


@contextmanager
def explain_out_of_memory(what: str = "the model's weights and optimizer state") -> Iterator[None]:
    """Raise `InsufficientMemory` if an allocation fails. Use this where a smaller micro-batch would not help."""
    try:
        yield
    except (RuntimeError, MemoryError) as error:
        if not is_out_of_memory(error):
            raise
        raise InsufficientMemory(f"{what} do not fit in memory.", hint=MEMORY_HINT) from error


def is_out_of_memory(error: Exception) -> bool:
    """Recognize a failed allocation. Only CUDA's allocator has its own exception type."""
    phrases = "out of memory", "can't allocate memory", "CUBLAS_STATUS_ALLOC_FAILED"
    return isinstance(error, torch.OutOfMemoryError | MemoryError) or any(phrase in str(error) for phrase in phrases)


def describe_error(error: Exception) -> str:
    """Return one line that completes "because"."""
    if isinstance(error, ShortcutFailed):
        return str(error)
    first_line = str(error).strip().partition("\n")[0]
    return f"it raised {type(error).__name__}: {first_line:.200}"

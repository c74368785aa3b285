"""Record the kernels of a forward and backward pass as a CUDA graph, and replay them with a single launch.

The host needs tens of milliseconds to launch a micro-batch's kernels one by one, so a fast card would mostly wait.
A graph repeats them on the same addresses, and runs no Python. It keeps the memory of its activations while it exists.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Generic, TypeVar

import torch
from torch import Tensor, nn

from spikemesh.lm.train.gpu import room

T = TypeVar("T")


class Replay(Generic[T]):
    """Repeats `function(*inputs)`, which adds to the gradients of `module`. Each call overwrites the previous result.

    Args:
        function: Must have just run, so that its kernels are loaded and the parameters have gradients.
        inputs: Later inputs must have the same shapes, and None in the same places.
        headroom_bytes: The memory that must remain for other work. Without it, the constructor runs out of memory.

    Attributes:
        gradients: The tensor to which the graph adds, by its parameter.
    """

    def __init__(
        self, function: Callable[..., T], inputs: Sequence[Tensor | None], module: nn.Module, headroom_bytes: int
    ) -> None:
        self.gradients: dict[Tensor, Tensor] = {
            values: values.grad for values in module.parameters() if values.grad is not None
        }
        copies = [None if values is None else values.clone() for values in inputs]
        self._inputs = [values for values in copies if values is not None]
        room.empty_cache()  # A graph has a pool of its own, so it cannot reuse what the eager pass has freed.
        headroom = self._inputs[0].new_empty(headroom_bytes, dtype=torch.uint8)
        self._replay, self._result = capture(lambda: function(*copies))
        del headroom

    def __call__(self, *inputs: Tensor | None) -> T:
        cleared = []
        for values, gradient in self.gradients.items():
            if values.grad is None:
                values.grad = gradient
                cleared.append(gradient)
        if cleared:
            torch._foreach_zero_(cleared)
        torch._foreach_copy_(self._inputs, [values for values in inputs if values is not None])
        self._replay()
        return self._result


def capture(function: Callable[[], T]) -> tuple[Callable[[], None], T]:
    """Return a function that runs the kernels of `function`, and the tensors in which they leave its result."""
    graph = torch.cuda.CUDAGraph()
    with room.PRODUCTS_LOCK:  # Another thread's use of the card could spoil the capture.
        torch.cuda.synchronize()
        # The graph must own the workspaces of its matrix products, because `room.release_memory` frees all others.
        room.free_workspaces()
        # Unlike `torch.cuda.graph`, this restores the stream after an error.
        with torch.cuda.stream(torch.cuda.Stream()), _refusing_waits():  # type: ignore[no-untyped-call]
            graph.capture_begin(capture_error_mode="thread_local")
            try:
                result = function()
            finally:
                graph.capture_end()
                room.free_workspaces()
    return graph.replay, result


@contextmanager
def _refusing_waits() -> Iterator[None]:
    """Make torch refuse to wait for the card. The driver would refuse too, but leave torch's allocator in disorder."""
    with warnings.catch_warnings(action="ignore"):  # torch calls this mode a prototype.
        torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode("default")

"""Speed up any module with `torch.compile`, one block at a time.

Equal blocks share their compiled code, so a deep model compiles as quickly as a shallow one. The module itself stays as
it is, and evaluation, whose shapes vary, never waits for the compiler.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from spikemesh.lm.train.checkpointing import find_blocks, wrap_blocks
from spikemesh.lm.train.failures import ShortcutFailed

MAX_BLOCK_OPERATIONS = 1000
"""The compiler unrolls a Python loop over tokens, and needs minutes for each thousand operations."""
MAX_VERSIONS = 32
"""Each kind of block is compiled again for each plan, and whenever Python state that it reads has changed."""


@cache
def compile_function(function: Callable[..., Any]) -> Callable[..., Any]:
    # With `fallback_random`, dropout draws the same numbers as in eager mode, so that the two can be compared.
    return torch.compile(function, dynamic=False, options={"fallback_random": True})


@contextmanager
def compiled_blocks(module: nn.Module) -> Iterator[None]:
    """Within this context, the module's repeated blocks run compiled. A module without any is compiled as a whole."""
    # By default, torch would silently stop compiling after eight versions, and ignore hooks that are added later.
    options = {"recompile_limit": MAX_VERSIONS, "fail_on_recompile_limit_hit": True, "skip_nnmodule_hook_guards": False}
    with (
        torch._dynamo.config.patch(options),
        wrap_blocks(find_blocks(module) or [module], compile_function(_run_block)),
    ):
        yield


def is_compiler_error(error: Exception) -> bool:
    return type(error).__module__.startswith(("torch._dynamo", "torch._inductor"))


def _run_block(_block: nn.Module, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    return forward(*args, **kwargs)


@contextmanager
def refusing_long_blocks(module: nn.Module) -> Iterator[None]:
    """Raise `ShortcutFailed` after this context if a block has run too many operations in it to be worth compiling."""
    counts = [0]

    def count(_block: nn.Module, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with _OperationCounter() as counter:
            result = forward(*args, **kwargs)
        counts.append(counter.count)
        return result

    with wrap_blocks(find_blocks(module) or [module], count):
        yield
    if max(counts) > MAX_BLOCK_OPERATIONS:
        raise ShortcutFailed(f"a block of the model runs {max(counts):,} operations, which would take too long")


class _OperationCounter(TorchFunctionMode):
    count = 0

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        self.count += isinstance(result, Tensor)
        return result

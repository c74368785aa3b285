"""Triton kernels. The module of the same name in the parent package launches them, and documents their tensors.

Tensors may be float16 or bfloat16, but all arithmetic is float32. Triton reads annotations as its own types, so
run-time arguments have none. An argument that is None removes the code that uses it at compile time.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection
from typing import Any

import triton


def kernel(*, aligned: Collection[str] = ()) -> Callable[[Callable[..., None]], Any]:
    """Return a decorator for a kernel that is the same for all sizes and addresses.

    By default, Triton compiles separate versions for sizes of 1 and for multiples of 16. The start-up comparison with
    torch would not cover those.

    Args:
        aligned: The tensors that start where their allocation does. A thread can access 16 of their bytes at once.
    """

    def decorate(function: Callable[..., None]) -> Any:
        parameters = inspect.signature(function).parameters.values()
        names = [parameter.name for parameter in parameters if parameter.annotation is parameter.empty]
        return triton.jit(function, do_not_specialize=[name for name in names if name not in aligned])

    return decorate

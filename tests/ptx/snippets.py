"""Run a few lines of PTX in the emulator, without Triton."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from tests.support.ptx import Kernel, execute

SHARED_BYTES = 512

TEMPLATE = """
.visible .entry snippet(.param .u64 .ptr .global .align 1 snippet_param_0)
{{
    .reg .pred %p;
    .reg .b16 %low, %high;
    .reg .b32 %thread, %program, %slot, %a, %b, %c, %d;
    .reg .b64 %x, %own;
    ld.param.b64 %x, [snippet_param_0];
    mov.u32 %thread, %tid.x;
    mov.u32 %program, %ctaid.x;
    shl.b32 %slot, %thread, 2;
    mad.wide.u32 %own, %thread, 4, %x;
    .loc 1 7 0
    {body}
    ret;
}}
.file 1 "/source/snippet.py"
"""


def run_snippet(body: str, x: Tensor, *, num_programs: int = 1, **options: Any) -> Tensor:
    """Run `body` in two warps per program, and return `x`, whose elements have four bytes.

    `%x` points to `x`, `%own` to `x[%thread]`, and `%slot` to four bytes of shared memory for each thread.
    """
    kernel = Kernel("snippet", TEMPLATE.format(body=body), ("x",), num_warps=2, shared_bytes=SHARED_BYTES)
    execute(kernel, (num_programs,), {"x": x}, **options)
    return x

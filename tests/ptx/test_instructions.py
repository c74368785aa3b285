"""The corners of instructions, with expected values that were worked out from NVIDIA's manual."""

from __future__ import annotations

import pytest
import torch

from tests.ptx.snippets import run_snippet

NAN = "0f7FFFFFFF"
ONE = "0f3F800000"


def evaluate(body: str) -> list[int]:
    """Return the bits of `%a` in each thread."""
    return run_snippet(f"{body} st.global.b32 [%own], %a;", torch.zeros(64, dtype=torch.uint32)).tolist()


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("div.s32 %a, -7, 2;", -3),
        ("rem.s32 %a, -7, 2;", -1),
        ("shr.s32 %a, -8, 40;", -1),
        ("shr.u32 %a, -8, 28;", 15),
        ("shl.b32 %a, 1, 32;", 0),
        ("bfe.u32 %a, 0xABCD, 4, 8;", 0xBC),
        ("bfe.s32 %a, 0xABCD, 4, 8;", 0xBC - 256),
        ("bfe.s32 %a, 0x80000000, 28, 8;", -8),
        ("mov.b32 {%low, %high}, 0x11112222; mov.b32 %a, {%high, %low};", 0x22221111),
        ("mov.b16 %low, 0x180; cvt.s32.s8 %a, %low;", -128),
        ("cvt.rmi.ftz.f32.f32 %a, 0f80000001;", 0x80000000),  # Without `ftz`, this would be -1.
        ("fma.rn.f32 %a, 0f3F800001, 0f3F7FFFFE, 0fBF800000;", 0xA8800000),  # (1 + e) * (1 - e) - 1 = -e * e
        (f"max.f32 %a, {NAN}, {ONE};", 0x3F800000),
        (f"setp.ne.f32 %p, {NAN}, {ONE}; selp.b32 %a, 1, 0, %p;", 0),
        ("setp.lt.u32 %p, -1, 0; selp.b32 %a, 1, 0, %p;", 0),
        ("ex2.approx.f32 %a, 0f00000000;", 0x3F800000),
        ("div.full.f32 %a, 0f42240000, 0f42240000;", 0x3F7FFFFF),  # 41 / 41 is not quite 1.
        ("{ .reg .b32 t<2>; mov.b32 t1, 4; mov.b32 %a, t1; }", 4),
    ],
)
def test_result_within_a_thread(body: str, expected: int) -> None:
    assert evaluate(body) == [expected % 2**32] * 64


def test_shuffle_exchanges_values_within_a_warp() -> None:
    assert evaluate("shfl.sync.bfly.b32 %a, %thread, 5, 31, -1;") == [thread ^ 5 for thread in range(64)]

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
        ("mul.hi.s32 %a, -2, 0x40000000;", -1),
        ("mul.hi.u64 %x, -1, 6; cvt.u32.u64 %a, %x;", 5),
        ("shr.s32 %a, -8, 40;", -1),
        ("shr.u32 %a, -8, 28;", 15),
        ("shl.b32 %a, 1, 32;", 0),
        ("shf.l.wrap.b32 %a, 0xA0000000, 0xB, 36;", 0xBA),
        ("shf.r.clamp.b32 %a, 0xA, 0xB, 36;", 0xB),
        ("bfe.u32 %a, 0xABCD, 4, 8;", 0xBC),
        ("bfe.s32 %a, 0xABCD, 4, 8;", 0xBC - 256),
        ("bfe.s32 %a, 0x80000000, 28, 8;", -8),
        ("bfi.b32 %a, 0xFEE, 0xABCD, 4, 8;", 0xAEED),
        ("prmt.b32 %a, 0x33221180, 0x77665544, 0x8741U;", 0xFF774411),
        ("lop3.b32 %a, 0xF0, 0xCC, 0xAA, 0x6A;", 0x6A),
        ("popc.b32 %a, 0xF1;", 5),
        ("mov.b32 {%low, %high}, 0x11112222; mov.b32 %a, {%high, %low};", 0x22221111),
        ("mov.b16 %low, 0x180; cvt.s32.s8 %a, %low;", -128),
        ("cvt.rzi.s32.f32 %a, 0f7F800000;", 2**31 - 1),
        (f"cvt.rzi.s32.f32 %a, {NAN};", 0),
        ("cvt.rni.s32.f32 %a, 0f40200000;", 2),  # 2.5 is rounded to the even neighbor.
        ("cvt.rmi.ftz.f32.f32 %a, 0f80000001;", 0x80000000),  # Without `ftz`, this would be -1.
        ("cvt.rn.bf16x2.f32 %a, 0f3F818000, 0f3F808000;", 0x3F823F80),  # Both are ties.
        ("fma.rn.f16x2 %a, 0x40003C00, 0x40004000, 0x3C003C00;", 0x45004200),  # (2, 1) * 2 + 1
        ("fma.rn.f32 %a, 0f3F800001, 0f3F7FFFFE, 0fBF800000;", 0xA8800000),  # (1 + e) * (1 - e) - 1 = -e * e
        (f"max.f32 %a, {NAN}, {ONE};", 0x3F800000),
        (f"setp.ne.f32 %p, {NAN}, {ONE}; selp.b32 %a, 1, 0, %p;", 0),
        (f"setp.ltu.f32 %p, {NAN}, {ONE}; selp.b32 %a, 1, 0, %p;", 1),
        ("setp.lt.u32 %p, -1, 0; selp.b32 %a, 1, 0, %p;", 0),
        ("setp.gt.f16x2 _|%p, 0x40000000, 0x3C003C00; selp.b32 %a, 1, 0, %p;", 1),
        ("ex2.approx.f32 %a, 0f00000000;", 0x3F800000),
        ("div.full.f32 %a, 0f42240000, 0f42240000;", 0x3F7FFFFF),  # 41 / 41 is not quite 1.
        ("{ .reg .b32 t<2>; mov.b32 t1, 4; mov.b32 %a, t1; }", 4),
    ],
)
def test_result_within_a_thread(body: str, expected: int) -> None:
    assert evaluate(body) == [expected % 2**32] * 64


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("shfl.sync.bfly.b32 %a, %thread, 5, 31, -1;", [t ^ 5 for t in range(64)]),
        ("shfl.sync.idx.b32 %a, %thread, 35, 31, -1;", [3] * 32 + [35] * 32),
        ("shfl.sync.idx.b32 %a, %thread, 1, 0x181F, -1;", [t // 8 * 8 + 1 for t in range(64)]),
        ("shfl.sync.up.b32 %a, %thread, 2, 0, -1;", [t - 2 if t % 32 >= 2 else t for t in range(64)]),
        ("shfl.sync.down.b32 %a, %thread, 2, 31, -1;", [t + 2 if t % 32 < 30 else t for t in range(64)]),
        ("redux.sync.max.s32 %a, %thread, -1;", [31] * 32 + [63] * 32),
        ("setp.lt.u32 %p, %thread, 35; vote.sync.ballot.b32 %a, %p, -1;", [2**32 - 1] * 32 + [7] * 32),
        ("setp.lt.u32 %p, %thread, 35; vote.sync.all.pred %p, %p, -1; selp.b32 %a, 1, 0, %p;", [1] * 32 + [0] * 32),
    ],
)
def test_result_across_a_warp(body: str, expected: list[int]) -> None:
    assert evaluate(body) == expected


@pytest.mark.parametrize("store", ["", ".trans"])
@pytest.mark.parametrize("load", ["", ".trans"])
def test_matrices_are_stored_and_loaded_by_rows_or_by_columns(store: str, load: str) -> None:
    """Each warp holds one 8 x 8 matrix, whose rows have 16 bytes."""
    matrices = torch.arange(128, dtype=torch.int16).view(2, 8, 8)
    body = f"""
        and.b32 %b, %slot, 128;
        and.b32 %c, %thread, 7;
        mad.lo.u32 %b, %c, 16, %b;
        ld.global.b32 %a, [%own];
        stmatrix.sync.aligned.m8n8.x1{store}.shared.b16 [%b], {{%a}};
        bar.sync 0;
        ldmatrix.sync.aligned.m8n8.x1{load}.shared.b16 {{%a}}, [%b];
        st.global.b32 [%own], %a;
    """
    result = run_snippet(body, matrices.clone().view(torch.int32)).view(torch.int16)
    assert torch.equal(result, matrices if store == load else matrices.mT)

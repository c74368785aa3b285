"""The emulator rejects what is undefined on a GPU, and accepts the nearest thing that is defined."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest
import torch

from tests.ptx.snippets import SHARED_BYTES, run_snippet
from tests.support.ptx import Access, KernelError, UnknownInstructionError, materialize


def run(body: str, size: int = 64, **options: Any) -> list[int]:
    return run_snippet(body, torch.zeros(size, dtype=torch.int32), **options).tolist()


@pytest.mark.parametrize(
    ("body", "fault"),
    [
        ("ld.global.b32 %a, [%own + 4];", "out of bounds"),
        ("st.global.b32 [%own + -4], %thread;", "out of bounds"),
        ("ld.global.v2.b32 {%a, %b}, [%own];", "out of bounds"),
        ("atom.global.gpu.relaxed.add.u32 %a, [%own + 4], 1;", "out of bounds"),
        ("ld.global.b32 %a, [%slot];", "out of bounds"),
        (f"st.shared.b32 [global_smem + {SHARED_BYTES}], 0;", "out of bounds"),
        ("ld.global.b32 %a, [%x + 2];", "misaligned"),
        ("ld.global.v4.b32 {%a, %b, %c, %d}, [%x + 8];", "misaligned"),
        ("st.shared.v2.b32 [%slot], {0, 0};", "misaligned"),
        ("ld.shared.b32 %a, [%slot];", "uninitialized"),
        ("st.shared.b16 [%slot], 1; ld.shared.b32 %a, [%slot];", "uninitialized"),
        ("st.global.b32 [%x], %thread;", "data race"),
        ("st.shared.b32 [global_smem], %thread;", "data race"),
        ("st.global.b32 [%own], 1; atom.global.gpu.relaxed.add.u32 %a, [%x], 1;", "data race"),
        ("setp.lt.u32 %p, %thread, 40; @%p shfl.sync.bfly.b32 %a, %thread, 1, 31, -1;", "divergence"),
        ("setp.lt.u32 %p, %thread, 32; @%p bra SKIP; bar.sync 0; SKIP:", "divergence"),
        ("setp.eq.u32 %p, %thread, 3; @%p bra SKIP; shfl.sync.bfly.b32 %a, %thread, 1, 31, -1; SKIP:", "divergence"),
    ],
)
def test_a_fault_is_reported_with_its_place(body: str, fault: str) -> None:
    with pytest.raises(KernelError, match=rf"^{fault}.*snippet\.py:7"):
        run(body)


def test_a_masked_thread_accesses_nothing() -> None:
    assert run("setp.lt.u32 %p, %thread, 3; @%p st.global.b32 [%own], %thread;", size=3) == [0, 1, 2]


def test_the_bounds_are_those_of_a_view_and_not_of_its_storage() -> None:
    view = torch.zeros(66, dtype=torch.int32)[1:65]
    assert run_snippet("st.global.b32 [%own], %thread;", view).tolist() == [*range(64)]
    for body in ("ld.global.b32 %a, [%own + 4];", "ld.global.b32 %a, [%own + -4];", "ld.global.b64 %own, [%x];"):
        with pytest.raises(KernelError):
            run_snippet(body, view)


OTHER_LANE = 1
OTHER_WARP = 32
BARRIER = "bar.sync 0;"


@pytest.mark.parametrize(
    ("partner", "barrier", "is_race"),
    [
        (0, "", False),
        (OTHER_LANE, "", True),
        (OTHER_LANE, BARRIER, False),
        (OTHER_WARP, "", True),
        (OTHER_WARP, BARRIER, False),
    ],
)
@pytest.mark.parametrize("order", ["write, read", "read, write", "write, write"])
@pytest.mark.parametrize("space", ["shared", "global"])
def test_two_threads_race_unless_a_barrier_covers_both(
    space: str, order: str, partner: int, barrier: str, is_race: bool
) -> None:
    own, other = ("%slot", "%b") if space == "shared" else ("%own", "%x")
    first, second = order.split(", ")
    accesses = {"read": "ld.{}.b32 %a, [{}];", "write": "st.{}.b32 [{}], {};"}
    body = f"""
        xor.b32 %b, %slot, {4 * partner};
        mad.wide.u32 %x, %b, 1, %x;
        st.{space}.b32 [{own}], 0;
        {BARRIER}
        {accesses[first].format(space, own, 1)}
        {barrier}
        {accesses[second].format(space, other, 2)}
    """
    if is_race:
        with pytest.raises(KernelError, match="data race"):
            run(body)
    else:
        run(body)


@pytest.mark.parametrize("writer", [0, 20, 63])
def test_a_write_races_with_any_of_many_readers(writer: int) -> None:
    with pytest.raises(KernelError, match="data race"):
        run(f"ld.global.b32 %a, [%x]; setp.eq.u32 %p, %thread, {writer}; @%p st.global.b32 [%x], 1;")


def test_a_barrier_does_not_order_different_programs() -> None:
    body = f"setp.eq.u32 %p, %program, 0; @%p st.global.b32 [%own], 1; {BARRIER} @!%p ld.global.b32 %a, [%own];"
    with pytest.raises(KernelError, match="data race"):
        run(body, num_programs=2)


def test_equal_stores_and_atomic_additions_do_not_race() -> None:
    body = "st.global.b32 [%x], 5; st.global.b32 [%x], 5; atom.global.gpu.relaxed.add.u32 %a, [%x + 4], 1;"
    assert run(body, size=2, num_programs=3) == [5, 3 * 64]


def test_each_program_has_its_own_shared_memory() -> None:
    body = f"setp.eq.u32 %p, %program, 0; @%p st.shared.b32 [%slot], 1; {BARRIER} ld.shared.b32 %a, [%slot];"
    run(body)
    with pytest.raises(KernelError, match="uninitialized"):
        run(body, num_programs=2)


def test_an_unwritten_register_is_not_a_number() -> None:
    assert run_snippet("st.global.b32 [%own], %a;", torch.zeros(64)).isnan().all()


@pytest.mark.parametrize(
    "statement", ["sin.approx.f32 %a, %a;", "add.sat.s32 %a, %a, 1;", "add.rz.f32 %a, %a, %a;", "mov.u32 %a, %clock;"]
)
def test_an_unknown_opcode_modifier_or_operand_is_an_error_even_if_it_never_runs(statement: str) -> None:
    with pytest.raises(UnknownInstructionError):
        run(f"ret; {statement}")


LOOP = """
    mov.u32 %a, 0;
    mov.u32 %b, 0;
    LOOP:
    add.s32 %a, %a, %b;
    add.s32 %b, %b, 1;
    setp.le.s32 %p, %b, %thread;
    @%p bra LOOP;
    bar.sync 0;
    st.global.b32 [%own], %a;
"""


def test_threads_that_leave_a_loop_at_different_times_meet_again() -> None:
    observer = Mock()
    assert run(LOOP, observer=observer) == [sum(range(thread + 1)) for thread in range(64)]
    calls = [call.args for call in observer.on_instruction.call_args_list]
    assert [active.sum() for instruction, active in calls if instruction.opcode == "bra"] == [*range(64, 0, -1)]


def test_chosen_programs_can_address_a_tensor_that_is_larger_than_the_memory() -> None:
    x = materialize(torch.empty(1 << 36, dtype=torch.int32, device="meta"))
    observer = Mock()
    body = "mad.wide.u32 %own, %program, 0x80000000, %own; st.global.b32 [%own], %program;"
    run_snippet(body, x, num_programs=128, programs=[127], observer=observer)
    assert x[127 << 29] == 127 and x[126 << 29] == 0
    argument, kind, _, offsets, num_bytes = observer.on_global_access.call_args.args
    assert (argument, kind, offsets[1], num_bytes) == ("x", Access.STORE, (127 << 31) + 4, 4)

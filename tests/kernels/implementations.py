"""Select a kernel implementation by name: "numpy" for the reference, or an instruction set of this CPU."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from spikemesh.kernels import DType, instruction_set, native
from spikemesh.kernels.merge.combine import Bytes
from testbed.reference_kernels import use_reference_kernels
from tests.kernels.merge.oracle import MergeCase, Stats

COMPILED: tuple[str, ...] = native.instruction_sets
if os.environ.get("SPIKEMESH_REQUIRE_ALL_KERNELS"):  # CI sets this.
    assert "generic" in COMPILED, "only this CPU's instruction set was compiled: run `make develop`"
ALL = ("numpy", *COMPILED)
GUARD = np.full(67, 0xA5, np.uint8)
"""Placed on both sides of an output to detect stray writes. Its odd length makes the output unaligned."""


@contextmanager
def using(name: str) -> Iterator[None]:
    """Run the kernels that are called or constructed in this block on the named implementation."""
    if name == "numpy":
        with use_reference_kernels():
            yield
        return
    native.use_instruction_set(name)
    try:
        yield
    finally:
        native.use_instruction_set(instruction_set)


def unaligned(data: bytes) -> Bytes:
    """Copy `data` to an odd address at the very end of a new buffer."""
    return np.frombuffer(bytearray(b"\0" + data), np.uint8)[1:]


def combine(name: str, case: MergeCase, num_out_bytes: int | None = None) -> tuple[bytes, Stats]:
    """Run `combine` on one instruction set, and assert that it writes nothing outside its output."""
    size = case.num_coordinates * case.out_dtype.size_bytes if num_out_bytes is None else num_out_bytes
    memory = np.concatenate([GUARD, np.zeros(size, np.uint8), GUARD])
    out = memory[len(GUARD) : len(GUARD) + size]
    arguments: tuple[Any, ...] = (
        int(case.method),
        [unaligned(data) for data in case.inputs],
        list(case.weights),
        case.divisor,
        None if case.base is None else unaligned(case.base),
        None if case.mask is None else unaligned(case.mask),
        case.dtype.code,
        case.out_dtype.code,
        out,
    )
    with using(name):
        *stats, first_nonfinite, first_nonfinite_base = native.combine(*arguments)
    assert np.array_equal(memory[: len(GUARD)], GUARD)
    assert np.array_equal(memory[len(GUARD) + size :], GUARD)
    return out.tobytes(), Stats(*stats, tuple(first_nonfinite), first_nonfinite_base)


def scan(name: str, data: bytes, dtype: DType) -> tuple[int, int, float, float]:
    with using(name):
        nonzero, non_finite, smallest, largest = native.scan(unaligned(data), dtype.code)
    return nonzero, non_finite, smallest, largest

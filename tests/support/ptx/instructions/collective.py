"""Instructions that all threads of a warp or of a program execute together.

A *lane* is a thread's position in its warp.
"""

from __future__ import annotations

import numpy as np

from tests.support.ptx.errors import KernelError, UnknownInstructionError
from tests.support.ptx.instructions.decoding import Effect, Operands, decodes, elementwise, make_reader
from tests.support.ptx.instructions.transfers import as_list, make_address_reader
from tests.support.ptx.memory import WARP_SIZE, Array
from tests.support.ptx.parser import Register
from tests.support.ptx.threads import Threads

ALL_LANES = 0xFFFF_FFFF


def _check_convergence(threads: Threads, group_size: int) -> None:
    if threads.active is not threads.everyone:
        groups = threads.active.reshape(-1, group_size)
        if (groups.any(axis=1) != groups.all(axis=1)).any():
            raise KernelError(f"divergence: only some of {group_size} threads reach an instruction that needs them all")


def _in_whole_warps(effect: Effect, members: Register | int = ALL_LANES) -> Effect:
    """Check that no lane is missing. The operand `members` is the mask of the lanes that take part."""
    read_members = make_reader(members, "b32")

    def checked_effect(threads: Threads) -> None:
        if (threads.select(read_members(threads)) != ALL_LANES).any():
            raise UnknownInstructionError("the emulator does not implement operations on a part of a warp")
        _check_convergence(threads, WARP_SIZE)
        effect(threads)

    return checked_effect


@decodes(r"(?:bar|barrier)\.sync")
def synchronize_program(operands: Operands) -> Effect:
    assert len(operands) == 1, "the emulator does not implement barriers for a part of a program"

    def effect(threads: Threads) -> None:
        _check_convergence(threads, threads.clock.threads_per_program)
        threads.clock.synchronize(threads.active)

    return effect


@decodes(r"shfl\.sync\.(?P<mode>bfly|idx|up|down)\.b32")
def shuffle(operands: Operands, mode: str) -> Effect:
    """Each thread takes the value of another lane, or keeps its own if that lane is beyond a limit."""
    *registers, control, members = operands
    segment_mask = control >> 8 & 31  # These bits of the lane stay the same, which splits the warp into segments.

    def function(values: Array, argument: Array) -> Array:
        numbers = np.arange(len(values))
        lane = numbers & 31
        segment = lane & segment_mask
        limit = segment | control & 31 & ~segment_mask
        argument = argument & 31
        if mode == "bfly":
            source = lane ^ argument
        elif mode == "idx":
            source = segment | argument & ~segment_mask
        else:
            source = lane - argument if mode == "up" else lane + argument
        is_valid = source >= limit if mode == "up" else source <= limit
        return values[np.where(is_valid, numbers - lane + source, numbers)]

    return _in_whole_warps(elementwise(function, registers, "b32", ["b32", "s32"]), members)


REDUCTIONS: dict[str, np.ufunc] = {
    "add": np.add,
    "min": np.minimum,
    "max": np.maximum,
    "and": np.bitwise_and,
    "or": np.bitwise_or,
    "xor": np.bitwise_xor,
    "all": np.logical_and,
    "any": np.logical_or,
}


@decodes(r"redux\.sync\.(?P<name>add|min|max|and|or|xor)\.(?P<kind>[bsu]32)")
@decodes(r"vote\.sync\.(?P<name>all|any)\.(?P<kind>pred)")
def reduce_warp(operands: Operands, name: str, kind: str) -> Effect:
    *registers, members = operands

    def function(values: Array) -> Array:
        return REDUCTIONS[name].reduce(values.reshape(-1, WARP_SIZE), axis=1).repeat(WARP_SIZE)

    return _in_whole_warps(elementwise(function, registers, kind, [kind]), members)


@decodes(r"vote\.sync\.ballot\.b32")
def ballot(operands: Operands) -> Effect:
    """Each thread gets the predicates of all lanes, as the bits of one number."""
    *registers, members = operands

    def function(votes: Array) -> Array:
        return np.packbits(votes, bitorder="little").view(np.uint32).repeat(WARP_SIZE)

    return _in_whole_warps(elementwise(function, registers, "b32", ["pred"]), members)


MATRICES = r"\.sync\.aligned\.m8n8\.x[124](?P<transposed>\.trans)?\.shared(?:::cta)?\.b16"


def _locate_pair(row_addresses: Array, matrix: int, transposed: bool) -> list[Array]:
    """Return the addresses of the two elements that each thread holds of an 8 x 8 matrix of 16-bit numbers.

    The lanes 0 to 7 supply the addresses of the first matrix's rows, the lanes 8 to 15 those of the second, and so on.
    Four consecutive lanes hold one row, or one column if the matrix is transposed.
    """
    rows = row_addresses.reshape(-1, WARP_SIZE)[:, 8 * matrix : 8 * matrix + 8]
    if (rows % 16).any():
        raise KernelError("misaligned row of a matrix")
    line, pair = np.divmod(np.arange(WARP_SIZE), 4)
    if transposed:
        return [(rows[:, 2 * pair + half] + 2 * line).ravel() for half in (0, 1)]
    return [(rows[:, line] + 2 * (2 * pair + half)).ravel() for half in (0, 1)]


@decodes(f"ldmatrix{MATRICES}")
def load_matrices(operands: Operands, transposed: str | None) -> Effect:
    """Triton uses this to move values between threads, even in kernels without a matrix product."""
    destinations = as_list(operands[0])
    read_addresses = make_address_reader(operands[1])

    def effect(threads: Threads) -> None:
        numbers = threads.select(threads.numbers)
        row_addresses = read_addresses(threads)
        for matrix, destination in enumerate(destinations):
            pair = _locate_pair(row_addresses, matrix, bool(transposed))
            halves = [threads.shared_memory.load(numbers, addresses, 2) for addresses in pair]
            threads.write_selected(destination, np.hstack(halves).view(np.uint32).ravel())

    return _in_whole_warps(effect)


@decodes(f"stmatrix{MATRICES}")
def store_matrices(operands: Operands, transposed: str | None) -> Effect:
    read_addresses = make_address_reader(operands[0])
    readers = [make_reader(source, "b32") for source in as_list(operands[1])]

    def effect(threads: Threads) -> None:
        numbers = threads.select(threads.numbers)
        row_addresses = read_addresses(threads)
        for matrix, read in enumerate(readers):
            pair = _locate_pair(row_addresses, matrix, bool(transposed))
            halves = np.hsplit(threads.select(read(threads)).view(np.uint8).reshape(-1, 4), 2)
            for addresses, half in zip(pair, halves, strict=True):
                threads.shared_memory.store(numbers, addresses, half)

    return _in_whole_warps(effect)

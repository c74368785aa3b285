"""Instructions that all threads of a warp or of a program execute together.

A *lane* is a thread's position in its warp.
"""

from __future__ import annotations

import numpy as np

from tests.support.ptx.errors import KernelError, UnknownInstructionError
from tests.support.ptx.instructions.decoding import Effect, Operands, decodes, elementwise
from tests.support.ptx.instructions.transfers import as_list, make_address_reader
from tests.support.ptx.memory import WARP_SIZE, Array
from tests.support.ptx.threads import Threads


def _check_convergence(threads: Threads, group_size: int) -> None:
    if threads.active is not threads.everyone:
        groups = threads.active.reshape(-1, group_size)
        if (groups.any(axis=1) != groups.all(axis=1)).any():
            raise KernelError(f"divergence: only some of {group_size} threads reach an instruction that needs them all")


@decodes(r"(?:bar|barrier)\.sync")
def synchronize_program(operands: Operands) -> Effect:
    assert len(operands) == 1, "the emulator does not implement barriers for a part of a program"

    def effect(threads: Threads) -> None:
        _check_convergence(threads, threads.clock.threads_per_program)
        threads.clock.synchronize(threads.active)

    return effect


@decodes(r"shfl\.sync\.bfly\.b32")
def shuffle(operands: Operands) -> Effect:
    """Each thread takes the value of the lane whose number differs from its own in the given bits."""
    destination, source, lane_bits, last_lane, members = operands
    if last_lane != WARP_SIZE - 1 or members != -1:
        raise UnknownInstructionError("the emulator does not implement operations on a part of a warp")

    def take_from_partner(values: Array) -> Array:
        return values[np.arange(len(values)) ^ (lane_bits % WARP_SIZE)]

    exchange = elementwise(take_from_partner, [destination, source], "b32", ["b32"])

    def effect(threads: Threads) -> None:
        _check_convergence(threads, WARP_SIZE)
        exchange(threads)

    return effect


@decodes(r"ldmatrix\.sync\.aligned\.m8n8\.x[124]\.shared\.b16")
def load_matrices(operands: Operands) -> Effect:
    """Eight lanes give the addresses of a matrix's rows of 16 bytes, and four lanes share each row."""
    destinations, address = operands
    read_addresses = make_address_reader(address)

    def effect(threads: Threads) -> None:
        _check_convergence(threads, WARP_SIZE)
        rows = read_addresses(threads).reshape(-1, WARP_SIZE)
        lanes = np.arange(WARP_SIZE)
        for index, destination in enumerate(as_list(destinations)):
            addresses = rows[:, 8 * index + lanes // 4] + 4 * (lanes % 4)
            data = threads.shared_memory.load(threads.select(threads.numbers), addresses.ravel(), 4)
            threads.write_selected(destination, data.view(np.uint32)[:, 0])

    return effect

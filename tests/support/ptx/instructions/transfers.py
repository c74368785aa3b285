"""Loads, stores and atomic additions."""

from __future__ import annotations

import numpy as np

from tests.support.ptx.instructions.decoding import (
    INTEGER,
    Effect,
    Operands,
    Reader,
    count_bits,
    decodes,
    find_dtype,
    make_reader,
    uniform,
)
from tests.support.ptx.parser import POISON, Address
from tests.support.ptx.threads import Threads

SPACE = r"(?P<space>global|shared)(?:::cta)?"
CACHE_HINTS = r"(?:\.(?:ca|cg|cs|nc|wb|wt|L1::evict_\w+))*"  # They change only the speed.
ELEMENTS = rf"(?:\.v[24])?\.(?P<kind>f32|f64|{INTEGER})"


def make_address_reader(address: Address) -> Reader:
    """Return a function that gives the addresses of the active threads."""
    is_wide = isinstance(address.base, int) or address.base.num_bits == 64
    read_base = make_reader(address.base, "s64" if is_wide else "s32")
    return lambda threads: threads.select(read_base(threads)).astype(np.int64) + address.offset


def as_list(operand: object) -> Operands:
    """A vector of one element may be written without braces."""
    return operand if isinstance(operand, list) else [operand]


@decodes(rf"ld\.param\.(?P<kind>f32|{INTEGER})")
def load_parameter(operands: Operands, kind: str) -> Effect:
    destination, address = operands
    assert address.offset == 0, "a parameter is a single number"
    return uniform(lambda x: x, [destination, address.base], kind)


@decodes(rf"ld\.{SPACE}{CACHE_HINTS}{ELEMENTS}")
def load(operands: Operands, space: str, kind: str) -> Effect:
    destinations = as_list(operands[0])
    read_addresses = make_address_reader(operands[1])
    dtype = find_dtype(kind.replace("f", "b"))
    num_bytes = len(destinations) * dtype.itemsize

    def effect(threads: Threads) -> None:
        memory = threads.global_memory if space == "global" else threads.shared_memory
        data = memory.load(threads.select(threads.numbers), read_addresses(threads), num_bytes)
        for destination, values in zip(destinations, data.view(dtype).T, strict=True):
            threads.write_selected(destination, values)

    return effect


@decodes(rf"st\.{SPACE}{CACHE_HINTS}{ELEMENTS}")
def store(operands: Operands, space: str, kind: str) -> Effect:
    read_addresses = make_address_reader(operands[0])
    readers = [make_reader(source, kind) for source in as_list(operands[1])]

    def effect(threads: Threads) -> None:
        memory = threads.global_memory if space == "global" else threads.shared_memory
        data = np.stack([threads.select(read(threads)) for read in readers], axis=1).view(np.uint8)
        memory.store(threads.select(threads.numbers), read_addresses(threads), data)

    return effect


@decodes(r"atom\.global\.gpu\.(?:relaxed|acq_rel)\.add\.(?P<kind>f32|[su]32|u64)")
def add_atomically(operands: Operands, kind: str) -> Effect:
    """The previous value that this returns depends on the order of the threads, so it is poisoned."""
    destination, address, source = operands
    read_addresses = make_address_reader(address)
    read_values = make_reader(source, kind)
    poison = np.array(POISON % (1 << count_bits(kind)))

    def effect(threads: Threads) -> None:
        values = threads.select(read_values(threads))
        threads.global_memory.add(threads.select(threads.numbers), read_addresses(threads), values)
        threads.write_selected(destination, poison)

    return effect

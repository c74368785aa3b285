"""Show that a few hashes are enough to verify one section of a delta against the delta's hash.

This works because BLAKE3 is a Merkle tree over 1 KiB leaves. The file holds a slow reference implementation of that
tree (O'Connor, Aumasson, Neves and Wilcox-O'Hearn 2020, section 2), which is checked against the `blake3` library.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator

import numpy as np
import pytest
from blake3 import blake3

from spikemesh.codec import encode_delta
from tests.codec.examples import CHUNK, random_delta

LEAF_BYTES = 1024
BLOCK_BYTES = 64
CHUNK_START, CHUNK_END, PARENT, ROOT = 1, 2, 4, 8
IV = (0x6A09E667, 0xBB67AE85, 0x3C6EF372, 0xA54FF53A, 0x510E527F, 0x9B05688C, 0x1F83D9AB, 0x5BE0CD19)
MESSAGE_PERMUTATION = (2, 6, 3, 10, 7, 0, 4, 13, 1, 11, 12, 5, 9, 14, 15, 8)
QUARTER_ROUNDS = (
    (0, 4, 8, 12),
    (1, 5, 9, 13),
    (2, 6, 10, 14),
    (3, 7, 11, 15),
    (0, 5, 10, 15),
    (1, 6, 11, 12),
    (2, 7, 8, 13),
    (3, 4, 9, 14),
)

Words = tuple[int, ...]


def compress(chaining: Words, block: bytes, counter: int, flags: int) -> Words:
    words = struct.unpack("<16I", block.ljust(BLOCK_BYTES, b"\0"))
    state = [*chaining, *IV[:4], counter & 0xFFFFFFFF, counter >> 32, len(block), flags]
    for _ in range(7):
        for index, (a, b, c, d) in enumerate(QUARTER_ROUNDS):
            for word, rotations in ((words[2 * index], (16, 12)), (words[2 * index + 1], (8, 7))):
                state[a] = (state[a] + state[b] + word) & 0xFFFFFFFF
                state[d] = rotate_right(state[d] ^ state[a], rotations[0])
                state[c] = (state[c] + state[d]) & 0xFFFFFFFF
                state[b] = rotate_right(state[b] ^ state[c], rotations[1])
        words = tuple(words[source] for source in MESSAGE_PERMUTATION)
    return tuple(low ^ high for low, high in zip(state[:8], state[8:], strict=True))


def rotate_right(word: int, bits: int) -> int:
    return (word >> bits | word << (32 - bits)) & 0xFFFFFFFF


def hash_leaf(data: bytes, index: int, root: int) -> Words:
    """Return the chaining value of one leaf of up to 1 KiB."""
    chaining, starts = IV, range(0, max(1, len(data)), BLOCK_BYTES)
    for start in starts:
        first, last = CHUNK_START * (start == 0), start == starts[-1]
        chaining = compress(chaining, data[start : start + BLOCK_BYTES], index, first | (CHUNK_END | root) * last)
    return chaining


def hash_parent(left: Words, right: Words, root: int) -> Words:
    return compress(IV, struct.pack("<16I", *left, *right), 0, PARENT | root)


def count_left_leaves(num_leaves: int) -> int:
    """Return the size of the left subtree, which is the largest power of two below `num_leaves`."""
    return 1 << (num_leaves - 1).bit_length() - 1


def build_proof(data: bytes, first: int, last: int, start: int = 0, root: int = ROOT) -> tuple[Words, list[Words]]:
    """Hash the subtree `data`, which begins at leaf `start`, and collect the proof for leaves `[first, last)`."""
    num_leaves = -(-len(data) // LEAF_BYTES)
    if num_leaves <= 1:
        node = hash_leaf(data, start, root)
        return node, [] if first <= start < last else [node]
    half = count_left_leaves(num_leaves)
    left, left_proof = build_proof(data[: half * LEAF_BYTES], first, last, start, 0)
    right, right_proof = build_proof(data[half * LEAF_BYTES :], first, last, start + half, 0)
    node = hash_parent(left, right, root)
    return node, [node] if last <= start or first >= start + num_leaves else left_proof + right_proof


def compute_root(
    part: bytes, proof: Iterator[Words], first: int, last: int, start: int, stop: int, root: int = ROOT
) -> Words:
    """Hash the subtree of leaves `[start, stop)` from `part`, which holds leaves `[first, last)`, and `proof`."""
    if last <= start or first >= stop:
        return next(proof)
    if stop - start == 1:
        return hash_leaf(part[(start - first) * LEAF_BYTES :][:LEAF_BYTES], start, root)
    middle = start + count_left_leaves(stop - start)
    left = compute_root(part, proof, first, last, start, middle, 0)
    return hash_parent(left, compute_root(part, proof, first, last, middle, stop, 0), root)


def to_bytes(words: Words) -> bytes:
    return struct.pack("<8I", *words)


@pytest.mark.parametrize("size", [0, 1, 64, 65, 1023, 1024, 1025, 2048, 3000, 5 * 1024 + 1])
def test_reference_tree_matches_blake3(size: int) -> None:
    data = bytes(number % 251 for number in range(size))
    assert to_bytes(build_proof(data, 0, 0)[0]) == blake3(data).digest()


def test_part_of_delta_is_verified_by_short_proof() -> None:
    data = encode_delta(random_delta(np.random.default_rng(1), 2 * CHUNK, 1 / 32))
    num_leaves = -(-len(data) // LEAF_BYTES)
    for first, last in ((0, 1), (num_leaves // 2, num_leaves // 2 + 2), (num_leaves - 1, num_leaves)):
        part = data[first * LEAF_BYTES : last * LEAF_BYTES]
        _, siblings = build_proof(data, first, last)
        assert len(siblings) <= 2 * num_leaves.bit_length()
        assert to_bytes(compute_root(part, iter(siblings), first, last, 0, num_leaves)) == blake3(data).digest()
        other = bytes([part[0] ^ 1]) + part[1:]
        assert to_bytes(compute_root(other, iter(siblings), first, last, 0, num_leaves)) != blake3(data).digest()

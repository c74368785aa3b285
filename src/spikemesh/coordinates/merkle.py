"""One hash for many, such that a few more prove that one of them is under it (Merkle 1987)."""

from __future__ import annotations

from collections.abc import Sequence

from blake3 import blake3


def root(hashes: Sequence[bytes]) -> bytes:
    """32 bytes over 32-byte `hashes`, at least one: equal for equal hashes in the same order.

    Neighbours are hashed together, row by row; what has no neighbour moves up as it is. The number of hashes goes into
    the last step, so that no other number of them can have this root.
    """
    if not hashes:
        raise ValueError("a root stands over at least one hash")
    row = list(hashes)
    while len(row) > 1:
        row = _parents(row)
    return _sealed(row[0], len(hashes))


def proof(hashes: Sequence[bytes], number: int) -> tuple[bytes, ...]:
    """What `proven_root` needs beside hash `number`, from 0: of 2**d hashes d."""
    row, beside = list(hashes), []
    while len(row) > 1:
        beside += row[number ^ 1 : (number ^ 1) + 1]
        row, number = _parents(row), number // 2
    return tuple(beside)


def proven_root(digest: bytes, number: int, num_hashes: int, beside: Sequence[bytes]) -> bytes | None:
    """The root under which `digest` is hash `number` of `num_hashes`; None if `beside` is not as long as a proof is."""
    left, size = list(beside), num_hashes
    while size > 1:
        if (number ^ 1) < size:
            if not left:
                return None
            other = left.pop(0)
            digest = blake3(other + digest if number % 2 else digest + other).digest()
        size, number = -(-size // 2), number // 2
    return None if left else _sealed(digest, num_hashes)


def _parents(row: list[bytes]) -> list[bytes]:
    pairs = [blake3(left + right).digest() for left, right in zip(row[::2], row[1::2], strict=False)]
    return pairs + row[len(row) - len(row) % 2 :]


def _sealed(top: bytes, num_hashes: int) -> bytes:
    return blake3(num_hashes.to_bytes(8, "little") + top).digest()

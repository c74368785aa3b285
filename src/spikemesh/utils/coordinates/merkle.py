"""The root of a Merkle tree over BLAKE3 hashes (Merkle 1987), which identifies a whole list of hashes.

A node hashes its sum of updates block by block. The root of these hashes tells whether two nodes have the same sum.
"""

from __future__ import annotations

from collections.abc import Sequence

from blake3 import blake3


def compute_merkle_root(hashes: Sequence[bytes]) -> bytes:
    """Return the 32-byte Merkle root of a list of 32-byte hashes.

    Adjacent pairs are hashed level by level, and an unpaired last hash moves up unchanged. Finally, the top hash is
    hashed together with the length of the list. Without the length, `[a, b]` and `[hash(a + b)]` would share a root.

    Raises:
        ValueError: If `hashes` is empty.
    """
    if not hashes:
        raise ValueError("a Merkle root needs at least one hash")
    level = list(hashes)
    while len(level) > 1:
        pairs = [blake3(left + right).digest() for left, right in zip(level[::2], level[1::2], strict=False)]
        unpaired = level[-1:] if len(level) % 2 else []
        level = pairs + unpaired
    return blake3(len(hashes).to_bytes(8, "little") + level[0]).digest()

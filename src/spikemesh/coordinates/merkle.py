"""Merkle trees over BLAKE3 hashes (Merkle 1987): roots and inclusion proofs.

The root identifies a whole list of hashes. A proof of logarithmic size shows that one hash belongs to that list.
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
        level = _hash_level(level)
    return _finalize_root(level[0], len(hashes))


def build_merkle_proof(hashes: Sequence[bytes], index: int) -> tuple[bytes, ...]:
    """Return the inclusion proof for `hashes[index]`: its sibling at each level, from the leaves upward.

    In a tree with `2**d` leaves, each proof consists of `d` hashes.
    """
    level, siblings = list(hashes), []
    while len(level) > 1:
        siblings += level[index ^ 1 : (index ^ 1) + 1]
        level, index = _hash_level(level), index // 2
    return tuple(siblings)


def compute_root_from_proof(digest: bytes, index: int, num_hashes: int, proof: Sequence[bytes]) -> bytes | None:
    """Compute the Merkle root that an inclusion proof leads to.

    The proof is valid if the result equals the root that the caller trusts.

    Args:
        digest: The leaf hash to verify.
        index: Position of that leaf, counted from 0.
        num_hashes: Number of leaves in the tree.
        proof: Sibling hashes from `build_merkle_proof`.

    Returns:
        The root, or None if the proof has the wrong length.
    """
    siblings, level_size = list(proof), num_hashes
    while level_size > 1:
        if (index ^ 1) < level_size:
            if not siblings:
                return None
            sibling = siblings.pop(0)
            digest = blake3(sibling + digest if index % 2 else digest + sibling).digest()
        level_size, index = -(-level_size // 2), index // 2
    return None if siblings else _finalize_root(digest, num_hashes)


def _hash_level(level: list[bytes]) -> list[bytes]:
    """Return the next level of the tree."""
    pairs = [blake3(left + right).digest() for left, right in zip(level[::2], level[1::2], strict=False)]
    return pairs + level[len(level) - len(level) % 2 :]


def _finalize_root(top: bytes, num_hashes: int) -> bytes:
    """Return the root, which is one hash over two inputs: the number of leaves, and the topmost hash of the tree."""
    return blake3(num_hashes.to_bytes(8, "little") + top).digest()

"""The flat parameter vector of a run: its tensor table, its chunks, and Merkle trees over chunk hashes.

All trainable parameters of a model are laid out in one vector. A *coordinate* is an index into that vector. This
package imports nothing else from spikemesh.
"""

from spikemesh.coordinates.chunks import CHUNK_COORDINATES, compute_chunk_sizes, count_chunks, find_chunk_bounds
from spikemesh.coordinates.merkle import build_merkle_proof, compute_merkle_root, compute_root_from_proof
from spikemesh.coordinates.table import (
    INITIAL_WEIGHTS_KEY,
    MASK_PREFIX,
    TensorSpec,
    get_initial_shapes,
    iter_dense_tiles,
)

__all__ = [
    "CHUNK_COORDINATES",
    "INITIAL_WEIGHTS_KEY",
    "MASK_PREFIX",
    "TensorSpec",
    "build_merkle_proof",
    "compute_chunk_sizes",
    "compute_merkle_root",
    "compute_root_from_proof",
    "count_chunks",
    "find_chunk_bounds",
    "get_initial_shapes",
    "iter_dense_tiles",
]

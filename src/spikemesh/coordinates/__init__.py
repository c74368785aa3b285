"""Which number is which weight: the flat coordinates of a run, in chunks that can be told apart. The ground floor."""

from spikemesh.coordinates.chunks import CHUNK_COORDINATES, chunk_bounds, chunk_sizes, num_chunks
from spikemesh.coordinates.merkle import proof, proven_root, root
from spikemesh.coordinates.table import MASK_PREFIX, THETA0, TensorSpec, in_full, start_shapes

__all__ = [
    "CHUNK_COORDINATES",
    "MASK_PREFIX",
    "THETA0",
    "TensorSpec",
    "chunk_bounds",
    "chunk_sizes",
    "in_full",
    "num_chunks",
    "proof",
    "proven_root",
    "root",
    "start_shapes",
]

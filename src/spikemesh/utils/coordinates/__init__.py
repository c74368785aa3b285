"""The layout of a model's trainable parameters in one flat vector.

`table` maps the model's tensors to coordinates, the indices of the vector. `chunks` splits the vector into fixed-size
blocks, and `merkle` combines the hashes of those blocks into one hash. `vector` reads the vector in slices, and
`changes` finds the slices that have changed. `arrays` computes slices on a GPU.

This package imports nothing else from spikemesh.
"""

# Other packages import the following names from here.
# ruff: noqa: F401
# mypy: implicit-reexport

from spikemesh.utils.coordinates.changes import ChangeFinder
from spikemesh.utils.coordinates.chunks import CHUNK_COORDINATES, compute_chunk_sizes, count_chunks, find_chunk_bounds
from spikemesh.utils.coordinates.merkle import compute_merkle_root
from spikemesh.utils.coordinates.table import (
    BUFFER_PREFIX,
    INITIAL_WEIGHTS_KEY,
    MASK_PREFIX,
    BufferSpec,
    TensorSpec,
    get_initial_shapes,
    iter_spans,
)
from spikemesh.utils.coordinates.vector import (
    LrMultiplier,
    Vector,
    divide_by_lr,
    is_finite,
    iter_tiles,
    iter_tiles_of,
    multiply_by_lr,
)

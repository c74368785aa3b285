"""Sample random weights, and stream them into the flat parameter vector.

Matrices are processed in *tiles* of a few rows, so that initializing a large model needs little memory. Each random
number depends only on the seed, the tensor name and the number's position in the tensor, so the tile size does not
affect the result.

Shapes: R rows (neurons) in a tile, K synapses per row.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.spiking.rng import sample_normals
from spikemesh.lm.model.graph import BlockIndices, Graph, Projection
from spikemesh.lm.model.weights import Floats, ModelWeights
from spikemesh.utils.progress import SILENT, Progress

WeightSink = Callable[[int, Floats], None]
"""Stores a 1-D array in the flat parameter vector, starting at the given index.

Pieces arrive in any order, and each element is written once. The caller may overwrite the array after the call, so a
sink must not keep a reference to it.
"""

MAX_TILE_ROWS = 256
MAX_TILE_SYNAPSES = 1 << 19
"""If the fan-in is large, tiles get fewer rows to stay within this number of synapses."""


class _PendingBlocks(NamedTuple):
    """A projection that is being filled. It is stored by input, so it can be written only once it is full."""

    weight: Floats
    indices: BlockIndices


class WeightWriter:
    """Samples a graph's weights from `seed`, and writes each tensor to its offset in the flat parameter vector."""

    def __init__(
        self, graph: Graph, sink: WeightSink, *, seed: int = 0, num_threads: int = 1, progress: Progress = SILENT
    ) -> None:
        self.graph = graph
        self.num_threads = num_threads
        self._sink = sink
        self._seed = seed
        self._progress = progress
        self._pending: dict[str, _PendingBlocks] = {}
        self._offsets: dict[str, int] = {}
        end = 0
        for tensor in graph.tensor_specs():
            self._offsets[tensor.name] = end
            end += tensor.num_coordinates

    def put(self, name: str, start: int, values: Floats) -> None:
        """Write `values` to the model tensor `name`, starting at its `start`-th trainable value."""
        self._sink(self._offsets[name] + start, values.reshape(-1))

    def put_rows(self, projection: Projection, rows: range, weights: Floats) -> None:
        """Write the synapses [R, K] of `rows` of a projection. Rows must be written in ascending order."""
        blocks = self._get_blocks(projection)
        groups, positions = blocks.indices.locate_rows(rows)
        blocks.weight[groups, :, positions] = weights
        self._progress.advance(weights.size)
        if rows.stop == blocks.indices.rows.size:
            self.put(projection.weight_name, 0, blocks.weight)
            del self._pending[projection.name]

    def get_columns(self, projection: Projection, rows: range) -> npt.NDArray[np.int32]:
        """Return the input [R, K] that each synapse of `rows` reads."""
        indices = self._get_blocks(projection).indices
        groups, _ = indices.locate_rows(rows)
        return indices.columns[groups].astype(np.int32)

    def _get_blocks(self, projection: Projection) -> _PendingBlocks:
        if projection.name not in self._pending:
            weight = np.empty(self.graph.compact_shapes[projection.weight_name], np.float32)
            self._pending[projection.name] = _PendingBlocks(weight, self.graph.get_block_indices(projection))
        return self._pending[projection.name]

    def sample_normals(self, name: str, rows: range, count: int, std: float) -> Floats:
        """Sample `count` values from N(0, std**2) for each of `rows`, without writing them."""
        return sample_normals(self._seed, name, rows, count=count, std=std, num_threads=self.num_threads)


def write_pretrained_weights(weights: ModelWeights, *, sink: WeightSink, progress: Progress = SILENT) -> None:
    """Write `weights` to `sink` in float32, as the initial weights of a new run."""
    graph = weights.config.graph
    progress.begin("writing initial weights", graph.num_parameters, "weights")
    writer = WeightWriter(graph, sink)
    for tensor in graph.tensor_specs():
        writer.put(tensor.name, 0, weights.get_floats(tensor.name))
        progress.advance(tensor.num_coordinates)


def iter_tiles(size: int, fan_in: int) -> Iterator[range]:
    """Split `size` rows with `fan_in` synapses each into tiles."""
    step = max(1, min(MAX_TILE_ROWS, MAX_TILE_SYNAPSES // max(1, fan_in)))
    return (range(start, min(size, start + step)) for start in range(0, size, step))

"""Sample sparsity masks and random weights, and stream them to a `WeightSink`, such as a file or memory.

A *mask* selects which weights of a matrix are trainable. These weights are the *synapses*, and their number in one row
is the row's *fan-in*. The sink receives each mask packed into bits. It also receives the *flat parameter vector*, which
concatenates the trainable values of all tensors.

Matrices are processed in *tiles* of a few rows, so that initializing a large model needs little memory. Each random
number depends only on the seed, the tensor name and the number's position in the tensor, so the tile size does not
affect the result.

Shapes: R rows (neurons) in a tile, K synapses per row.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from spikemesh.coordinates import INITIAL_WEIGHTS_KEY, MASK_PREFIX, get_initial_shapes
from spikemesh.errors import InvalidData
from spikemesh.kernels import sample_columns
from spikemesh.kernels.spiking.rng import sample_normals
from spikemesh.models.graph import Graph
from spikemesh.models.weights import ModelWeights
from spikemesh.progress import SILENT, Progress
from spikemesh.snn.connectivity import group_by_fan_in

Floats = npt.NDArray[np.float32]
Bits = npt.NDArray[np.uint8]
Columns = npt.NDArray[np.int32]

MAX_TILE_ROWS = 256
"""Maximum rows per tile. Tiles have a multiple of 8 rows, so that their packed masks start at whole bytes."""
MAX_TILE_SYNAPSES = 1 << 19
"""If the fan-in is large, tiles get fewer rows (but at least 8) to stay within this number of synapses."""


class WeightSink(Protocol):
    """Receives a run's initial weights in pieces. Pieces arrive in any order, and each element is written once."""

    def put(self, name: str, start: int, values: npt.NDArray[Any]) -> None:
        """Store the 1-D array `values` in the tensor `name`, starting at index `start`.

        `name` identifies the flat parameter vector or a packed mask. The caller may overwrite `values` after this
        call, so the sink must not keep a reference to that array.
        """


class InMemorySink:
    """A `WeightSink` that collects the initial weights in `tensors`."""

    def __init__(self, graph: Graph) -> None:
        self.tensors = {
            name: np.zeros(shape, dtype) for name, (dtype, shape) in get_initial_shapes(graph.tensor_specs()).items()
        }

    def put(self, name: str, start: int, values: npt.NDArray[Any]) -> None:
        self.tensors[name][start : start + len(values)] = values


class _PendingBlocks(NamedTuple):
    """A block-sparse matrix that is being filled. It is stored by input, so it can be written only once it is full."""

    weight: Floats
    columns: Columns
    """The inputs of each group [groups, K]."""
    groups: npt.NDArray[np.int64]
    """The group of each row of the dense matrix."""
    positions: npt.NDArray[np.int64]
    """The position of each row within its group."""


class WeightWriter:
    """Samples a graph's masks and weights, and writes them to a sink.

    Each tensor's weights go to that tensor's offset in the flat parameter vector. Each mask is a separate array. `seed`
    determines the weights, and `graph.mask_seed` determines the masks.
    """

    def __init__(
        self, graph: Graph, sink: WeightSink, *, seed: int = 0, num_threads: int = 1, progress: Progress = SILENT
    ) -> None:
        self.graph, self.sink, self.seed = graph, sink, seed
        self.num_threads, self.progress = num_threads, progress
        self.tensors = {tensor.name: tensor for tensor in graph.tensor_specs()}
        self._blocks: dict[str, _PendingBlocks] = {}
        self._offsets: dict[str, int] = {}
        end = 0
        for name, tensor in self.tensors.items():
            self._offsets[name] = end
            end += tensor.num_coordinates

    def put(self, name: str, start: int, values: Floats) -> None:
        """Write `values` to the model tensor `name`, starting at its `start`-th trainable value."""
        self.sink.put(INITIAL_WEIGHTS_KEY, self._offsets[name] + start, values.reshape(-1))

    def put_rows(self, name: str, rows: range, weights: Floats) -> None:
        """Write the synapses [R, K] of `rows` of the matrix `name`. Rows must be written in ascending order."""
        if self.tensors[name].masked:
            self.put(name, int(self.graph.fan_ins[name][: rows.start].sum()), weights)
            return
        blocks = self._get_blocks(name)
        blocks.weight[blocks.groups[rows], :, blocks.positions[rows]] = weights
        if rows.stop == len(blocks.groups):
            self.put(name, 0, self._blocks.pop(name).weight)

    def _get_blocks(self, name: str) -> _PendingBlocks:
        if name not in self._blocks:
            rows, columns = self.graph.get_block_indices(self.graph.projections[name])
            groups, positions = np.divmod(rows.reshape(-1).argsort(), rows.shape[1])
            weight = np.empty(self.tensors[name].shape, np.float32)
            self._blocks[name] = _PendingBlocks(weight, columns.astype(np.int32), groups, positions)
        return self._blocks[name]

    def sample_normals(self, name: str, rows: range, count: int, std: float) -> Floats:
        """Sample `count` values from N(0, std**2) for each of `rows`, without writing them."""
        return sample_normals(self.seed, name, rows, count=count, std=std, num_threads=self.num_threads)

    def write_mask(self, name: str, rows: range) -> list[tuple[range, Columns]]:
        """Sample and write the mask of `rows`, which must be a tile from `iter_tiles`. Blocks have no mask to write.

        Returns:
            For each group of rows with equal fan-in, the rows and the column indices [R, K] of their synapses.
        """
        if not self.tensors[name].masked:
            blocks = self._get_blocks(name)
            self.progress.advance(len(rows) * blocks.columns.shape[1])
            return [(rows, blocks.columns[blocks.groups[rows]])]
        num_columns, seed = self.tensors[name].shape[1], self.graph.mask_seed
        sample = partial(sample_columns, seed, name, num_columns=num_columns, num_threads=self.num_threads)
        groups = [(group, sample(group, fan_in=k)) for group, k in group_by_fan_in(self.graph.fan_ins[name], rows)]
        bits = pack_mask([columns for _, columns in groups], num_columns)
        self.sink.put(MASK_PREFIX + name, rows.start * num_columns // 8, bits)
        self.progress.advance(sum(columns.size for _, columns in groups))
        return groups

    def write_matrix(self, name: str, std: Callable[[int], float]) -> Iterator[tuple[range, Columns, Floats]]:
        """Sample and write a whole sparse matrix, yielding (rows, column indices, weights) for each group of rows.

        `std` maps the fan-in of a row to the standard deviation of its weights.
        """
        for tile in self.iter_tiles(name):
            for rows, columns in self.write_mask(name, tile):
                weights = self.sample_normals(name, rows, columns.shape[1], std(columns.shape[1]))
                self.put_rows(name, rows, weights)
                yield rows, columns, weights

    def iter_tiles(self, name: str) -> Iterator[range]:
        """Yield the row ranges in which the matrix `name` is processed."""
        projection = self.graph.projections.get(name)
        fan_in = self.graph.fan_ins[name].max() if projection is None else projection.fan_in
        return iter_tiles(self.graph.tensor_shapes[name][0], fan_in)


def write_pretrained_weights(
    weights: ModelWeights, *, sink: WeightSink, num_threads: int = 1, progress: Progress = SILENT
) -> None:
    """Write `weights` to `sink` in float32, as the initial weights of a new run.

    Raises:
        InvalidData: The model is unstructured.
    """
    if not weights.is_compact:
        raise InvalidData(
            "the model has non-zero weights outside the mask of its config. It was merged from models with different "
            "masks, so it cannot be used to initialize a run. Use one of the original models"
        )
    graph = weights.config.graph
    progress.begin("writing initial weights", graph.num_parameters, "weights")
    writer = WeightWriter(graph, sink, num_threads=num_threads, progress=progress)
    for name, tensor in writer.tensors.items():
        writer.put(name, 0, weights.get_floats(name))
        if tensor.masked:
            for rows in writer.iter_tiles(name):
                writer.write_mask(name, rows)
        else:
            progress.advance(tensor.num_coordinates)


def iter_tiles(size: int, fan_in: int) -> Iterator[range]:
    """Split `size` rows with `fan_in` synapses each into tiles."""
    step = max(8, min(MAX_TILE_ROWS, MAX_TILE_SYNAPSES // max(1, fan_in) // 8 * 8))
    return (range(start, min(size, start + step)) for start in range(0, size, step))


def pack_mask(row_groups: Sequence[Columns], num_columns: int) -> Bits:
    """Pack a mask into bits (row-major, most significant bit first) without building the dense mask.

    Args:
        row_groups: One array [R, K] per group of consecutive rows. Each row lists the columns of its synapses in
            ascending order.
    """
    num_rows, ones = 0, []
    for columns in row_groups:
        ones.append((np.arange(num_rows, num_rows + len(columns))[:, None] * num_columns + columns).reshape(-1))
        num_rows += len(columns)
    positions = np.concatenate(ones)
    bits, byte_indices = np.zeros(-(-num_rows * num_columns // 8), np.uint8), positions >> 3
    byte_starts = np.flatnonzero(np.diff(byte_indices, prepend=-1))
    if len(byte_starts):
        bits[byte_indices[byte_starts]] = np.bitwise_or.reduceat(
            np.right_shift(128, positions & 7).astype(np.uint8), byte_starts
        )
    return bits

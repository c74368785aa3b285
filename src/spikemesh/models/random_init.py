"""What a start is drawn from: where the synapses of a run are, and random weights on them, by their place.

Rows (neurons) of a matrix are drawn some at a time and handed to a sink, so that a start needs little memory.

Shapes: R some rows of a matrix, K synapse of one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from spikemesh.coordinates import MASK_PREFIX, THETA0, start_shapes
from spikemesh.errors import InvalidData
from spikemesh.kernels import draw_columns, draw_normals
from spikemesh.models.config import ModelConfig
from spikemesh.models.graph import Graph
from spikemesh.progress import SILENT, Progress
from spikemesh.snn.connectivity import alike

Floats = npt.NDArray[np.float32]
Bits = npt.NDArray[np.uint8]
Columns = npt.NDArray[np.int32]

ROWS = 256
"""Neurons that are drawn at once, a multiple of 8 so that their masks are whole bytes; fewer if they have many"""
SYNAPSES = 1 << 19
"""synapses, so that these stay below so many."""


class StartSink(Protocol):
    """Where a start goes, piece by piece and in no order; every place is written once."""

    def put(self, name: str, first: int, values: npt.NDArray[Any]) -> None:
        """Elements first.. of "theta0" or of a mask's bytes; `values` is one-dimensional and used at once."""


class KeptStart:
    """A start in memory."""

    def __init__(self, graph: Graph) -> None:
        self.tensors = {name: np.zeros(shape, dtype) for name, (dtype, shape) in start_shapes(graph.table()).items()}

    def put(self, name: str, first: int, values: npt.NDArray[Any]) -> None:
        self.tensors[name][first : first + len(values)] = values


class Drawn:
    """The tensors of a start: draws their masks and weights, and puts them at their places in the sink.

    Masks are those of the graph; `seed` is that of the weights.
    """

    def __init__(
        self, graph: Graph, sink: StartSink, *, seed: int = 0, num_threads: int = 1, progress: Progress = SILENT
    ) -> None:
        self.graph, self.sink, self.seed = graph, sink, seed
        self.num_threads, self.progress = num_threads, progress
        self.tensors = {tensor.name: tensor for tensor in graph.table()}
        self._first: dict[str, int] = {}
        end = 0
        for name, tensor in self.tensors.items():
            self._first[name] = end
            end += tensor.num_coordinates

    def put(self, name: str, first: int, values: Floats) -> None:
        """Elements of a tensor, as coordinates of "theta0"."""
        self.sink.put(THETA0, self._first[name] + first, values.reshape(-1))

    def normals(self, name: str, rows: range, count: int, std: float) -> Floats:
        """N(0, std) for `count` numbers of each row."""
        return draw_normals(self.seed, name, rows, count=count, std=std, num_threads=self.num_threads)

    def synapses(self, name: str, rows: range) -> list[tuple[range, Columns]]:
        """Where those of some rows are: their columns [R, K], for runs of rows that have as many each.

        Their mask is written, so `rows` must begin at a whole byte of it (`stretches`).
        """
        num_columns = self.tensors[name].shape[1]
        draw = partial(draw_columns, self.graph.mask_seed, name, num_columns=num_columns, num_threads=self.num_threads)
        found = [(run, draw(run, fan_in=fan_in)) for run, fan_in in alike(self.graph.fan_ins[name], rows)]
        bits = mask_bits([columns for _, columns in found], num_columns)
        self.sink.put(MASK_PREFIX + name, rows.start * num_columns // 8, bits)
        self.progress.advance(sum(columns.size for _, columns in found))
        return found

    def matrix(self, name: str, std: Callable[[int], float]) -> Iterator[tuple[range, Columns, Floats]]:
        """Draw all of one, with weights of `std` by a row's number of synapses: rows, their columns, their weights."""
        first = 0
        for stretch in self.stretches(name):
            for rows, columns in self.synapses(name, stretch):
                weights = self.normals(name, rows, columns.shape[1], std(columns.shape[1]))
                self.put(name, first, weights)
                first += weights.size
                yield rows, columns, weights

    def stretches(self, name: str) -> Iterator[range]:
        """The rows of a matrix, as many as are drawn together."""
        return stretches(self.tensors[name].shape[0], self.graph.fan_ins[name].max())


def write_start_from(
    config: ModelConfig,
    tensors: Mapping[str, npt.NDArray[Any]],
    *,
    sink: StartSink,
    num_threads: int = 1,
    progress: Progress = SILENT,
) -> None:
    """The start of a run that goes on with the weights of another: `tensors` are those of a model file of `config`.

    `InvalidData` if there are weights at places where a run with `config` has no synapse.
    """
    config.graph.check(tensors)
    progress.begin("writing the start", sum(t.num_coordinates for t in config.graph.table()), "weights")
    drawn = Drawn(config.graph, sink, num_threads=num_threads, progress=progress)
    for name, tensor in drawn.tensors.items():
        values = tensors[name]
        if not tensor.masked:
            drawn.put(name, 0, np.ascontiguousarray(values))
            progress.advance(tensor.num_coordinates)
            continue
        first = 0
        for rows in drawn.stretches(name):
            num_found = 0
            for run, columns in drawn.synapses(name, rows):
                weights = np.take_along_axis(values[run.start : run.stop], columns, axis=1)
                drawn.put(name, first, weights)
                first += weights.size
                num_found += int(np.count_nonzero(weights))
            if num_found != np.count_nonzero(values[rows.start : rows.stop]):
                raise InvalidData(
                    f"{name} has weights where a run with these settings has no synapse: it was merged from "
                    "models with different masks, and no run can go on from it"
                )


def stretches(size: int, fan_in: int) -> Iterator[range]:
    """Rows of `fan_in` synapses that are drawn together."""
    step = max(8, min(ROWS, SYNAPSES // max(1, fan_in) // 8 * 8))
    return (range(first, min(size, first + step)) for first in range(0, size, step))


def mask_bits(runs: Sequence[Columns], num_columns: int) -> Bits:
    """The mask [R, num_columns] with ones at these columns, as packed bits: row-major, high bit first.

    `runs` are [., K] for some of the rows each, in order. Goes through the ones only, which must rise in each row.
    """
    num_rows, ones = 0, []
    for columns in runs:
        ones.append((np.arange(num_rows, num_rows + len(columns))[:, None] * num_columns + columns).reshape(-1))
        num_rows += len(columns)
    places = np.concatenate(ones)
    bits, of_byte = np.zeros(-(-num_rows * num_columns // 8), np.uint8), places >> 3
    firsts = np.flatnonzero(np.diff(of_byte, prepend=-1))
    if len(firsts):
        bits[of_byte[firsts]] = np.bitwise_or.reduceat(np.right_shift(128, places & 7).astype(np.uint8), firsts)
    return bits

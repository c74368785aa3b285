"""The names and shapes of a model's tensors. This module does not need torch.

Model files, the optimizer, the runtime and the resource estimates read a `ModelLayout`. `module.py` has the
computation, and names its parameters in the same way.

`weights` explains the compact and the dense form of a block-sparse matrix. A *synapse* is an entry of a block, and the
*fan-in* is the number of synapses per output.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.models.spiking.layers.connectivity import sample_permutation
from spikemesh.utils.coordinates import TensorSpec

EMBEDDING = "embedding.weight"
"""The name of the token embedding [vocab_size, d_embedding]."""


class Role(Enum):
    """What a matrix computes."""

    IN = auto()
    """The currents and gates of a block's hidden neurons."""
    MEMORY = auto()
    """The values and gates of a block's recurrence."""
    OUT = auto()
    """What a block adds to the residual stream."""
    HEAD = auto()
    """The logits."""


@dataclass(frozen=True, kw_only=True)
class Matrix:
    """A block-sparse matrix that multiplies the events of the population `source`. See `snn.BlockSparseLinear`."""

    role: Role
    source: str
    num_inputs: int
    num_outputs: int
    num_groups: int

    @property
    def fan_in(self) -> int:
        return self.num_inputs // self.num_groups

    @property
    def fan_out(self) -> int:
        """The number of synapses that one event reaches."""
        return self.num_outputs // self.num_groups


class BlockIndices(NamedTuple):
    """Where the blocks lie in the dense matrix: `weight[g, i, o] = dense[rows[g, o], columns[g, i]]`."""

    rows: npt.NDArray[np.int64]
    """The outputs of each group [groups, fan-out]. They are consecutive."""
    columns: npt.NDArray[np.int64]
    """The inputs of each group [groups, fan-in]."""


@dataclass(frozen=True, kw_only=True)
class ModelLayout:
    """The tensors of a model, without their values. `ModelConfig.layout` creates it."""

    shuffle_seed: int
    populations: Mapping[str, int]
    """The number of neurons in each population, in execution order."""
    matrices: Mapping[str, Matrix]
    """The weight matrices by tensor name, in execution order."""
    tensor_shapes: Mapping[str, tuple[int, ...]]
    """The dense shape of every tensor, by name. A matrix is [outputs, inputs]."""

    @cached_property
    def compact_shapes(self) -> Mapping[str, tuple[int, ...]]:
        """The shape of every tensor's trainable parameters. A matrix is [groups, fan-in, fan-out]."""
        blocks = {name: (matrix.num_groups, matrix.fan_in, matrix.fan_out) for name, matrix in self.matrices.items()}
        return {**self.tensor_shapes, **blocks}

    def get_permutation(self, matrix: Matrix) -> npt.NDArray[np.int64]:
        """Return the order in which a matrix reads its inputs. All matrices with the same source share it."""
        if matrix.role is Role.HEAD:
            return np.arange(matrix.num_inputs)
        return sample_permutation(matrix.num_inputs, seed=self.shuffle_seed, name=matrix.source)

    def get_block_indices(self, matrix: Matrix) -> BlockIndices:
        """Return where the blocks of a matrix lie in its dense form."""
        rows = np.arange(matrix.num_outputs).reshape(matrix.num_groups, -1)
        columns = self.get_permutation(matrix).reshape(matrix.num_groups, -1)
        return BlockIndices(rows, columns)

    @property
    def num_weights(self) -> int:
        """The dense weight count: all tensor elements, including those outside the blocks."""
        return sum(math.prod(shape) for shape in self.tensor_shapes.values())

    @property
    def num_parameters(self) -> int:
        """The number of trainable parameters."""
        return sum(math.prod(shape) for shape in self.compact_shapes.values())

    @property
    def num_synapses(self) -> int:
        """The number of trainable parameters in matrices."""
        return sum(math.prod(self.compact_shapes[name]) for name in self.matrices)

    def tensor_specs(self) -> tuple[TensorSpec, ...]:
        """Return the layout of the flat parameter vector: the compact tensors in name order."""
        shapes = sorted(self.compact_shapes.items())
        return tuple(TensorSpec(name, shape, math.prod(shape), masked=False) for name, shape in shapes)

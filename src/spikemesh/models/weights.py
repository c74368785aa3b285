"""A model's weights as NumPy arrays, with conversions between their forms. This module does not need torch.

A sparse matrix has two forms. The *compact* form holds only the trainable parameters, in the shape that
`Graph.compact_shapes` gives. Their positions follow from the config's `mask_seed`. The *dense* form is the full matrix
[outputs, inputs], with zeros where there is no synapse.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.models.graph import Graph
from spikemesh.snn.connectivity import make_balanced_mask

Floats = npt.NDArray[np.float32]


def expand_tensor(graph: Graph, name: str, values: Floats) -> Floats:
    """Convert the tensor `name` from its compact form to its dense form."""
    if values.shape == graph.tensor_shapes[name]:
        return values
    matrix = np.zeros(graph.tensor_shapes[name], np.float32)
    matrix[_get_synapse_index(graph, name)] = values
    return matrix


def compact_tensor(graph: Graph, name: str, dense: Floats) -> Floats | None:
    """Invert `expand_tensor`. Return None if `dense` has a nonzero weight where the graph has no synapse."""
    if dense.shape == graph.compact_shapes[name]:
        return dense
    values: Floats = np.ascontiguousarray(dense[_get_synapse_index(graph, name)])
    return values if np.count_nonzero(values) == np.count_nonzero(dense) else None


def _get_synapse_index(graph: Graph, name: str) -> tuple[npt.NDArray[np.int64 | np.bool_], ...]:
    """Return the NumPy index that selects the compact form from the dense matrix `name`."""
    if name in graph.fan_ins:
        return (make_balanced_mask(*graph.tensor_shapes[name], graph.fan_ins[name], seed=graph.mask_seed, name=name),)
    rows, columns = graph.get_block_indices(graph.projections[name])
    return rows[:, None, :], columns[:, :, None]

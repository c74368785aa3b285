"""Convert a model to and from dictionaries of NumPy arrays.

Each weight matrix has a fixed *mask* that selects its trainable weights, the *synapses*. The number of synapses in one
row is that neuron's *fan-in*. The dictionaries come in two forms:

- The *flat* form stores the initial weights of a training run. It holds all trainable parameters in one vector named
  "theta0" (see `spikemesh.outer.layout`), and each mask as packed bits.
- The *dense* form holds each parameter in its full shape, with zeros where there is no synapse.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.coordinates import INITIAL_WEIGHTS_KEY, MASK_PREFIX, Vector, is_finite
from spikemesh.errors import InvalidData
from spikemesh.models.config import ModelConfig
from spikemesh.models.module import SpikingLM
from spikemesh.models.weights import ModelWeights
from spikemesh.outer.layout import Floats, Layout, iter_parameters


def to_flat_tensors(model: SpikingLM) -> dict[str, npt.NDArray[Any]]:
    """Return the float32 parameter vector as "theta0", and each mask as packed bits in "mask.<name>"."""
    tensors: dict[str, npt.NDArray[Any]] = {INITIAL_WEIGHTS_KEY: Layout.from_model(model).flatten(model)}
    for name, _, layer in iter_parameters(model):
        if layer is not None:
            tensors[MASK_PREFIX + name] = np.packbits(layer.mask.cpu().numpy().reshape(-1))
    return tensors


def model_from_flat_tensors(config: ModelConfig, tensors: Mapping[str, Vector], *, sparse: bool = False) -> SpikingLM:
    """Build a model from the result of `to_flat_tensors`, which may be untrusted.

    Args:
        config: The model's architecture.
        tensors: The parameter vector and the masks.
        sparse: Whether to build `SparseLinear` instead of `MaskedLinear` layers.

    Raises:
        InvalidData: If a name, shape, dtype or fan-in does not match `config`, or a weight is not finite.
    """
    fan_ins = config.graph.fan_ins
    expected_names = {INITIAL_WEIGHTS_KEY, *(MASK_PREFIX + name for name in fan_ins)}
    if set(tensors) != expected_names:
        raise InvalidData(f"expected the tensors {sorted(expected_names)}, got {sorted(tensors)[:32]}")

    def get_mask(name: str, rows: int, columns: int) -> npt.NDArray[np.bool_]:
        return _unpack_mask(MASK_PREFIX + name, tensors[MASK_PREFIX + name], (rows, columns), fan_ins[name])

    model = SpikingLM(config, sparse=sparse, masks=get_mask)
    layout = Layout.from_model(model)
    weights = tensors[INITIAL_WEIGHTS_KEY]
    if weights.dtype != np.float32 or weights.shape != (layout.num_coordinates,):
        raise InvalidData(
            f"theta0 must be float32 [{layout.num_coordinates}], got {weights.dtype} of shape {weights.shape[:4]}"
        )
    if not is_finite(weights):
        raise InvalidData("expected finite weights in theta0, got an infinity or NaN")
    layout.unflatten_(model, weights)
    return model


def to_dense_tensors(model: SpikingLM) -> dict[str, Floats]:
    """Return each parameter as a dense float32 array, with zeros where there is no synapse."""
    return model.to_weights().to_dense()


def model_from_dense_tensors(
    config: ModelConfig, tensors: Mapping[str, npt.NDArray[Any]], *, sparse: bool = False
) -> SpikingLM:
    """Build a model from the result of `to_dense_tensors`. See `ModelWeights.from_dense`."""
    return SpikingLM.from_weights(ModelWeights.from_dense(config, tensors), sparse=sparse)


def _unpack_mask(
    name: str, packed: Vector, shape: tuple[int, int], fan_ins: npt.NDArray[np.int64]
) -> npt.NDArray[np.bool_]:
    """Unpack a mask, and check that its padding bits are zero and that its row sums equal `fan_ins`."""
    num_bits = shape[0] * shape[1]
    if packed.dtype != np.uint8 or packed.shape != (-(-num_bits // 8),):
        raise InvalidData(
            f"expected {name} as {-(-num_bits // 8)} uint8 values, got {packed.dtype} of shape {packed.shape[:4]}"
        )
    bits = np.unpackbits(packed[:])
    if bits[num_bits:].any():
        raise InvalidData(f"expected zeros after bit {num_bits} of {name}, got ones")
    mask = bits[:num_bits].view(np.bool_).reshape(shape)
    row_counts = mask.sum(1)
    if (row_counts != fan_ins).any():
        row = int((row_counts != fan_ins).argmax())
        raise InvalidData(f"expected {fan_ins[row]} synapses for neuron {row} in {name}, got {row_counts[row]}")
    return mask

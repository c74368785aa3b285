"""Grow a trained model to more blocks or to a multiple of its widths, without changing its predictions.

**Width.** Every channel and every neuron is repeated, which no RMS norm notices. The copies of a neuron send the same
events, so they can share its outgoing weights in any way that keeps the sum (Net2Net, Chen et al. 2016). With equal
shares, they would get equal gradients and stay copies forever. Random shares give each its own gradient from the first
step on, whatever the optimizer (LEMON, Wang et al. 2024).

**Depth.** A new block is a copy of the trained block that follows it, except that its output matrix adds nothing to the
residual stream (as in LLaMA Pro, Wu et al. 2024). Both read the same stream, so the new neurons fire at the trained
rates, and no text is needed to calibrate them.

A grown model has the density 1, because a sparse matrix's connections depend on its size and on its block's position.
The old model may be sparse. This module does not need torch.

Shapes: O outputs, I inputs, C copies.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np

from spikemesh.models.spiking.model.config import ModelConfig
from spikemesh.models.spiking.model.layout import Role
from spikemesh.models.spiking.model.weights import DenseView, Floats, ModelWeights, compact_tensor

WIDTH_FIELDS = "d_model", "d_ff", "d_memory"
SHAPE_FIELDS = *WIDTH_FIELDS, "num_layers", "embedding_divisor", "density"
"""The fields of `ModelConfig` that give a model its size."""

INPUT_AXIS = 1
"""A dense matrix is [O, I]."""
SHARE_NOISE = 1.0
"""The standard deviation of a share's random part, relative to the root mean square of an equal share."""
MIN_ROW_NORM = 0.01
"""A matrix with smaller rows, such as the zeros of a new block, gets the noise that rows of this norm would."""


def get_shape(config: ModelConfig) -> dict[str, object]:
    return {name: getattr(config, name) for name in SHAPE_FIELDS}


def can_grow(old: ModelConfig, new: ModelConfig) -> bool:
    """Return whether a model can take the shape of `new`. The fields that are not in `SHAPE_FIELDS` are ignored."""
    return (
        new.density == 1
        and new.num_layers >= old.num_layers
        and new.embedding_divisor == old.embedding_divisor
        and all(_is_multiple(getattr(new, name), getattr(old, name)) for name in WIDTH_FIELDS)
    )


def find_closest_shape(old: ModelConfig, wanted: ModelConfig) -> dict[str, object]:
    """Return the values of `SHAPE_FIELDS` that are closest to those of `wanted`, among all that `can_grow` accepts."""
    shape: dict[str, object] = {}
    for name in WIDTH_FIELDS:
        width = getattr(old, name)
        shape[name] = width and width * max(1, round(getattr(wanted, name) / width))
    num_layers = max(old.num_layers, wanted.num_layers)
    return shape | {"num_layers": num_layers, "embedding_divisor": old.embedding_divisor, "density": 1.0}


def _is_multiple(new: int, old: int) -> bool:
    return new == old or (new > old > 0 and new % old == 0)


def iter_grown_tensors(weights: ModelWeights, config: ModelConfig) -> Iterator[tuple[str, Floats]]:
    """Yield the name and the compact values of each tensor of a grown model, without holding that model in memory.

    Args:
        weights: The trained model.
        config: The grown model. `can_grow` must accept it.
    """
    old = weights.config
    rng = np.random.default_rng(0)
    for name in config.layout.tensor_shapes:
        source, is_new_block = _find_source(name, old.num_layers, config.num_layers)
        view = DenseView(old.layout, source, weights.get_floats(source))
        values = view.get_rows(0, view.shape[0])
        matrix = config.layout.matrices.get(name)
        old_sizes = _list_parts(old, source)
        new_sizes = _list_parts(config, name)
        # The inputs come first, so that the copies of an output get the same shares. With shares of their own, they
        # would round differently, and each block would amplify that difference.
        for axis in reversed(range(values.ndim)):
            parts = []
            old_parts = np.split(values, np.cumsum(old_sizes[axis])[:-1], axis)
            for part, size in zip(old_parts, new_sizes[axis], strict=True):
                num_copies = size // part.shape[axis]
                if matrix is not None and axis == INPUT_AXIS:
                    parts.append(_share(part, num_copies, rng, is_muted=is_new_block and matrix.role is Role.OUT))
                else:
                    parts += [part] * num_copies
            values = np.concatenate(parts, axis)
        compact = compact_tensor(config.layout, name, values)
        assert compact is not None  # At the density 1, no weight lies outside the blocks.
        yield name, compact


def _find_source(name: str, num_old: int, num_new: int) -> tuple[str, bool]:
    """Return the name of the old tensor from which a tensor grows, and whether its block is a new one."""
    if not name.startswith("blocks."):
        return name, False
    _, index, rest = name.split(".", 2)
    source = int(index) * num_old // num_new
    is_last_copy = (int(index) + 1) * num_old // num_new > source
    return f"blocks.{source}.{rest}", not is_last_copy


def _list_parts(config: ModelConfig, name: str) -> list[list[int]]:
    """Return the sizes of the parts of each axis of a dense tensor. Each part is repeated by itself."""
    stream = [config.d_embedding] * config.embedding_divisor
    hidden = [config.d_ff, config.d_memory] if config.d_memory else [config.d_ff]
    match name.split("."):
        case ["blocks", _, "conv", _]:
            return [stream, [config.conv_size]]
        case ["blocks", _, "input", _]:
            return [stream]
        case ["blocks", _, "hidden", _]:
            return [hidden]
        case ["blocks", _, "w_in", _]:
            return [[config.d_ff] * (2 if config.gate else 1), stream]
        case ["blocks", _, "w_memory", _]:
            return [[config.d_memory] * 2, stream]
        case ["blocks", _, "w_out", _]:
            return [stream, hidden]
    return [[size] for size in config.layout.tensor_shapes[name]]


def _share(weights: Floats, num_copies: int, rng: np.random.Generator, *, is_muted: bool) -> Floats:
    """Split `weights` [O, I] into random shares [O, C * I], whose sums are the weights, or zeros if `is_muted`."""
    num_outputs, num_originals = weights.shape
    if num_copies == 1:
        return np.zeros_like(weights) if is_muted else weights
    rms = max(float(np.linalg.norm(weights)) / math.sqrt(weights.size), MIN_ROW_NORM / math.sqrt(num_originals))
    shares = rng.standard_normal((num_outputs, num_copies, num_originals), np.float32)
    shares -= shares.mean(1, keepdims=True)
    shares *= (
        SHARE_NOISE * rms / math.sqrt(num_copies * (num_copies - 1))
    )  # Centering has removed 1 / C of the variance.
    if not is_muted:
        shares += weights[:, None] / num_copies
    return shares.reshape(num_outputs, -1)

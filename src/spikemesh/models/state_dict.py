"""Move weights into and out of a `SpikingLM`, whichever kind of linear layer it uses.

A state dict holds the parameters and the scalar `mask_seed`, but no masks. Compact weights (see `weights`) have the
same shapes for every seed, so only that scalar shows which synapses they belong to. Dense weights need no seed, because
their zeros show it.

The functions take the model as a plain `nn.Module`, because `module` imports this file.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from spikemesh.files.safetensors_header import MASK_SEED_NAME
from spikemesh.models.config import ModelConfig
from spikemesh.models.graph import Graph
from spikemesh.models.quantization import SCALE_SUFFIX
from spikemesh.models.weights import Floats, ModelWeights, compact_tensor, expand_tensor, make_seed_mask
from spikemesh.outer.layout import Layout, iter_parameters
from spikemesh.snn import AnyLinear


def extract_weights(model: nn.Module, config: ModelConfig) -> ModelWeights:
    """Copy the parameters of `model` to float32 arrays."""
    with torch.no_grad():
        if _has_seed_masks(model, config.graph):
            theta = Layout.from_model(model).flatten_values(model, {n: p.float() for n, p in model.named_parameters()})
            return ModelWeights.from_flat(config, theta)
        dense = {
            name: expand_tensor(config.graph, name, _to_numpy(values if layer is None else layer.to_matrix(values)))
            for name, values, layer in iter_parameters(model)
        }
    return ModelWeights.from_dense(config, dense)


def estimate_model_bytes(graph: Graph, *, sparse: bool) -> int:
    """Return the least memory that building a model takes. A small file can describe huge masked matrices."""
    sizes = [math.prod(graph.tensor_shapes[name]) for name in graph.fan_ins]
    # A `MaskedLinear` keeps a float and a boolean per weight. A `SparseLinear` needs its mask only while it is built.
    return 4 * graph.num_parameters + (max(sizes, default=0) if sparse else 5 * sum(sizes))


def load_weights_(model: nn.Module, weights: ModelWeights) -> None:
    """Copy `weights` into a model that has their config and masks."""
    with torch.no_grad():
        for name, parameter, layer in iter_parameters(model):
            values = torch.tensor(weights.get_floats(name))
            if layer is not None:
                values = layer.from_synapses(values if values.ndim == 1 else values[layer.mask])
            parameter.copy_(values)


def add_mask_seed(model: Any, state_dict: dict[str, Any], prefix: str, _metadata: object) -> None:
    """The `state_dict` hook. If the model's masks are not those of its seed, make the masked weights dense instead."""
    if next(model.parameters()).is_meta or _has_seed_masks(model, model.graph):
        state_dict[prefix + MASK_SEED_NAME] = torch.tensor(model.graph.mask_seed)
        return
    for name, layer in _iter_masked_layers(model):
        if state_dict[prefix + name].ndim == 1:
            state_dict[prefix + name] = layer.to_matrix(state_dict[prefix + name])


def convert_state_dict(
    model: Any,
    state_dict: dict[str, Any],
    prefix: str,
    _metadata: object,
    _strict: bool,
    missing_keys: list[str],
    *_: object,
) -> None:
    """The `load_state_dict` hook. Convert each sparse matrix to the form that its layer stores.

    A tensor that has neither form is left for PyTorch to report.

    Raises:
        RuntimeError: If the weights are quantized or belong to other synapses. The model is then unchanged.
    """
    graph: Graph = model.graph
    if any(prefix + name + SCALE_SUFFIX in state_dict for name in graph.tensor_shapes):
        raise RuntimeError("cannot load quantized tensors into a state dict. Use SpikingLM.from_pretrained(path).")
    seed, needs_seed = state_dict.pop(prefix + MASK_SEED_NAME, None), False
    for name, parameter, layer in iter_parameters(model):
        values, shapes = state_dict.get(prefix + name), (graph.compact_shapes[name], graph.tensor_shapes[name])
        if shapes[0] == shapes[1] or not isinstance(values, Tensor) or values.shape not in shapes or values.is_meta:
            continue
        if is_compact := values.shape == shapes[0]:
            needs_seed = True
            if seed is not None and int(seed) != graph.mask_seed:
                raise RuntimeError(
                    f"the state dict is for mask_seed={int(seed)}, but this model has mask_seed={graph.mask_seed}, so "
                    "the weights belong to other synapses. Build the model from the config of the state dict."
                )
        if layer is None and is_compact:
            continue
        converted = _convert_matrix(graph, name, values, layer)
        if converted is None:
            raise RuntimeError(
                f"{prefix + name} has nonzero weights where this model has no synapse. It comes from a model with "
                "another mask_seed or density, or from a merge of such models. Use SpikingLM.from_pretrained(path)."
            )
        if values.shape != parameter.shape or is_compact:
            state_dict[prefix + name] = converted.to(values)
    if needs_seed and seed is None:
        missing_keys.append(prefix + MASK_SEED_NAME)


def _convert_matrix(graph: Graph, name: str, values: Tensor, layer: AnyLinear | None) -> Tensor | None:
    """Convert a matrix to the form of `layer`, or to blocks if that is None. Return None if weights would be lost."""
    dense = expand_tensor(graph, name, _to_numpy(values))
    if layer is None:
        blocks = compact_tensor(graph, name, dense)
        return None if blocks is None else torch.from_numpy(blocks)
    mask = layer.mask
    synapses = dense[mask.cpu().numpy()]
    fits = np.count_nonzero(synapses) == np.count_nonzero(dense)
    return layer.from_synapses(torch.from_numpy(synapses).to(mask.device)) if fits else None


def _has_seed_masks(model: nn.Module, graph: Graph) -> bool:
    return all(np.array_equal(layer.mask.cpu(), make_seed_mask(graph, n)) for n, layer in _iter_masked_layers(model))


def _iter_masked_layers(model: nn.Module) -> Iterator[tuple[str, AnyLinear]]:
    return ((name, layer) for name, _, layer in iter_parameters(model) if layer is not None)


def _to_numpy(values: Tensor) -> Floats:
    return values.detach().to("cpu", torch.float32, copy=True).numpy()

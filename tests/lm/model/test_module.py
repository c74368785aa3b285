"""Tests of `SpikingLM`: causality, recurrent state, spiking inputs, and the matrices that its blocks stand for."""

from __future__ import annotations

from functools import partial

import numpy as np
import numpy.typing as npt
import pytest
import torch
from torch import Tensor

from spikemesh.lm.layers import LIF, BlockSparseLinear
from spikemesh.lm.layers.memory_format import is_feature_major
from spikemesh.lm.model import SpikingLM
from spikemesh.lm.train.step import next_byte_loss
from tests.support.dense_model import to_dense_model


def test_model_is_causal(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    original = torch.from_numpy(tokens[:2, :40])
    with torch.no_grad():
        expected, _ = model(original)
        for t in (0, 1, 17, 39):
            changed = original.clone()
            changed[:, t] = (changed[:, t] + 101) % 256
            logits, _ = model(changed)
            assert torch.equal(logits[:, :t], expected[:, :t])
            assert not torch.equal(logits[:, t:], expected[:, t:])


@pytest.mark.parametrize("chunk_size", [1, 3, 16])
def test_chunked_forward_matches_full_pass(model: SpikingLM, tokens: npt.NDArray[np.int64], chunk_size: int) -> None:
    # Use float64, because products of different sizes round differently and that could flip a spike.
    model.double()
    whole = torch.from_numpy(tokens[:3, :48])
    with torch.no_grad():
        expected, expected_state = model(whole)
        state, parts = None, []
        for start in range(0, 48, chunk_size):
            logits, state = model(whole[:, start : start + chunk_size], state)
            parts.append(logits)
    torch.testing.assert_close(torch.cat(parts, 1), expected, rtol=0, atol=1e-9)
    assert state is not None
    torch.testing.assert_close(state.potentials["readout"], expected_state.potentials["readout"], rtol=0, atol=1e-9)


def test_state_size_is_constant(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    sizes = set()
    for length in (1, 2, 50):
        _, state = model(torch.from_numpy(tokens[:1, :length]))
        sizes.add(tuple(t.shape for t in (state.last_tokens, *state.potentials.values(), *state.fast_weights.values())))
    assert len(sizes) == 1


def test_every_projection_input_is_spikes(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    matrices = {name for name, values in model.named_parameters() if values.ndim > 1}
    embeddings = {"embedding", "delay_mix", *(table.name for table in model.config.layout.ngrams)}
    seen: dict[str, set[float]] = {}

    def record_inputs(name: str, _layer: object, inputs: tuple[Tensor, ...]) -> None:
        seen.setdefault(name, set()).update(torch.cat(inputs, 2).unique().tolist())

    for name, projection in model.config.layout.matrices.items():
        model.get_submodule(projection.name).register_forward_pre_hook(partial(record_inputs, name))
    _, state = model(torch.from_numpy(tokens[:, :20]))
    model(torch.from_numpy(tokens[:, 20:]), state)
    assert set(seen) == matrices - embeddings, "a weight matrix is not covered by this test"
    possible = {0, 1, 2, 3} if model.config.bursts else {0, 1}
    assert all(values == possible for values in seen.values())


def test_loss_and_gradients_equal_those_of_the_dense_matrices(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    dense = to_dense_model(model.config, model.to_weights().to_dense())
    losses = [next_byte_loss(variant.double(), torch.from_numpy(tokens[:4, :32])) for variant in (model, dense)]
    torch.testing.assert_close(*losses)
    sum(losses).backward()
    for name, projection in model.config.layout.matrices.items():
        rows, columns = model.config.layout.get_block_indices(projection)
        expected = dense.get_parameter(name).grad[rows[:, None, :], columns[:, :, None]]
        torch.testing.assert_close(model.get_parameter(name).grad, expected)


def test_activations_stay_feature_major(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    seen = []

    def record(_module: object, arguments: tuple[Tensor, ...], results: Tensor | tuple[Tensor, ...]) -> None:
        outputs = results if isinstance(results, tuple) else (results,)
        seen.extend(is_feature_major(values) for values in (*arguments, *outputs) if values.ndim == 3)

    for module in model.modules():
        if isinstance(module, LIF | BlockSparseLinear):
            module.register_forward_hook(record)
    model(torch.from_numpy(tokens[:4, :20]))
    assert len(seen) >= 10 and all(seen)

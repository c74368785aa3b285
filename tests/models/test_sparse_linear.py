"""Tests that `SparseLinear` is equivalent to `MaskedLinear`, alone and inside a model."""

from __future__ import annotations

import copy
import io
from collections.abc import Callable

import numpy as np
import numpy.typing as npt
import pytest
import torch
from torch import Tensor

from spikemesh.models import (
    ModelConfig,
    SpikingLM,
    compute_weight_densities,
    model_from_dense_tensors,
    model_from_flat_tensors,
    to_dense_tensors,
    to_flat_tensors,
)
from spikemesh.outer import Layout
from spikemesh.snn import LIF, MaskedLinear, SparseLinear
from spikemesh.snn.memory_format import is_feature_major, to_feature_major
from spikemesh.snn.packed import PackedSpikes
from spikemesh.train import AdamW, TrainConfig, sample_batch, train_step
from spikemesh.train.step import next_byte_loss


def make_layers(seed: int = 0, rows: int = 40, columns: int = 300) -> tuple[MaskedLinear, SparseLinear]:
    """Return equivalent dense and sparse layers whose rows differ in fan-in. One row has no synapses."""
    rng = np.random.default_rng(seed)
    mask = rng.random((rows, columns)) < rng.random((rows, 1)) * 0.3
    mask[3] = False
    dense = MaskedLinear(mask)
    with torch.no_grad():
        dense.weight.copy_(dense.from_synapses(torch.from_numpy(rng.standard_normal(int(mask.sum()), np.float32))))
    return dense, dense.to_sparse()


def test_sparse_linear_survives_torch_save() -> None:
    _, sparse = make_layers()
    (x,) = make_inputs(spiking=True)
    torch.save(sparse, file := io.BytesIO())
    file.seek(0)
    restored = torch.load(file, weights_only=False)
    assert torch.equal(restored(x), sparse(x))


def test_sparse_linear_accepts_tensor_mask_and_rejects_wrong_input_size() -> None:
    dense, sparse = make_layers()
    assert torch.equal(SparseLinear(dense.mask).columns, sparse.columns)
    with pytest.raises(ValueError, match=r"of 300 neurons, got \[9, 5, 299\]"):
        sparse(torch.zeros(9, 5, 299))


def make_inputs(spiking: bool, sizes: tuple[int, ...] = (300,)) -> list[Tensor]:
    random = torch.Generator().manual_seed(1)
    sample = (
        (lambda n: (torch.rand(9, 5, n, generator=random) < 0.3).float())
        if spiking
        else (lambda n: torch.randn(9, 5, n, generator=random))
    )
    return [sample(size).requires_grad_() for size in sizes]


@pytest.mark.parametrize("spiking", [True, False])
@pytest.mark.parametrize("sizes", [(300,), (100, 150, 50)])
@pytest.mark.parametrize("convert", [lambda x: x, to_feature_major])
def test_output_and_gradients_match_masked_linear(
    spiking: bool, sizes: tuple[int, ...], convert: Callable[[Tensor], Tensor]
) -> None:
    dense, sparse = make_layers()
    parts, dense_parts = make_inputs(spiking, sizes), make_inputs(spiking, sizes)
    y, expected = sparse(*(convert(part) for part in parts)), dense(*dense_parts)
    torch.testing.assert_close(y, expected, rtol=1e-5, atol=1e-5)
    grad = torch.randn(y.shape, generator=torch.Generator().manual_seed(2))
    y.backward(grad)
    expected.backward(grad)
    for part, dense_part in zip(parts, dense_parts, strict=True):
        torch.testing.assert_close(part.grad, dense_part.grad, rtol=1e-4, atol=1e-4)
    assert dense.weight.grad is not None
    torch.testing.assert_close(sparse.weight.grad, dense.weight.grad[dense.mask], rtol=1e-4, atol=1e-4)


def test_float64_matches_masked_linear() -> None:
    dense, sparse = make_layers()
    x = make_inputs(True)[0].detach().double()
    torch.testing.assert_close(sparse.double()(x), dense.double()(x))
    assert torch.autograd.gradcheck(sparse, (x[:2, :1].requires_grad_(),))


def test_empty_mask_and_empty_input() -> None:
    layer = SparseLinear(np.zeros((4, 6), np.bool_))
    y = layer(torch.ones(2, 3, 6, requires_grad=True))
    y.sum().backward()
    assert y.shape == (2, 3, 4) and not y.any() and layer.weight.grad is not None
    assert layer(torch.ones(0, 3, 6)).shape == (0, 3, 4)


def test_weight_holds_synapses_in_row_major_order() -> None:
    dense, sparse = make_layers()
    assert sparse.weight.shape == (sparse.num_synapses,) == (dense.num_synapses,)
    assert torch.equal(sparse.weight, dense.weight[dense.mask])
    assert torch.equal(sparse.mask, dense.mask) and sparse.shape == dense.shape
    assert torch.equal(sparse.to_matrix(sparse.weight), dense.weight)
    assert torch.equal(sparse.to_dense().weight, dense.weight)
    assert sparse.pattern.num_bytes < 9 * sparse.num_synapses + 16 * sum(sparse.shape)


def test_pattern_follows_load_state_dict() -> None:
    """`load_state_dict` modifies the buffers in place, and must not affect a deep copy."""
    _, one = make_layers(0)
    mask = one.mask.roll(1, 0)
    other = SparseLinear(mask.numpy())
    with torch.no_grad():
        other.weight.normal_()
    x = make_inputs(True)[0].detach()
    clone = copy.deepcopy(one)
    before = one(x)
    one.load_state_dict(other.state_dict())
    assert torch.equal(one.mask, mask)
    assert torch.equal(one(x), other(x))
    assert torch.equal(clone(x), before)


def sparse_copy(model: SpikingLM) -> SpikingLM:
    return copy.deepcopy(model).to_sparse()


def test_sparse_and_dense_models_serialize_identically(model: SpikingLM, config: ModelConfig) -> None:
    sparse, layout = sparse_copy(model), Layout.from_model(model)
    assert Layout.from_model(sparse) == layout
    assert np.array_equal(layout.flatten(sparse), layout.flatten(model))
    assert sum(values.numel() for values in sparse.parameters()) == layout.num_coordinates
    weights = np.random.default_rng(0).standard_normal(layout.num_coordinates).astype(np.float32)
    for variant in (sparse, model):
        layout.unflatten_(variant, weights)
        assert np.array_equal(layout.flatten(variant), weights)
    from_sparse, from_dense = to_flat_tensors(sparse), to_flat_tensors(model)
    assert {name: array.tobytes() for name, array in from_sparse.items()} == {
        n: a.tobytes() for n, a in from_dense.items()
    }
    full = to_dense_tensors(model)
    assert all(np.array_equal(array, full[name]) for name, array in to_dense_tensors(sparse).items())
    for restored in (
        model_from_flat_tensors(config, from_sparse, sparse=True),
        model_from_dense_tensors(config, full, sparse=True),
    ):
        assert isinstance(restored.head, SparseLinear) and Layout.from_model(restored) == layout
        assert np.array_equal(layout.flatten(restored), weights)
    assert compute_weight_densities(sparse) == compute_weight_densities(model)
    assert np.array_equal(layout.flatten(sparse.to_dense()), weights)
    assert isinstance(sparse.head, MaskedLinear) and sparse.to_dense() is sparse


def test_sparse_and_dense_models_give_same_logits_and_gradients(
    model: SpikingLM, tokens: npt.NDArray[np.int64]
) -> None:
    sparse, sequences, layout = sparse_copy(model), torch.from_numpy(tokens[:8]), Layout.from_model(model)
    logits, state = sparse(sequences[:, :50])
    expected, expected_state = model(sequences[:, :50])
    torch.testing.assert_close(logits, expected, rtol=0, atol=1e-4)
    torch.testing.assert_close(state.potentials["readout"], expected_state.potentials["readout"], rtol=0, atol=1e-4)
    assert torch.equal(state.delay_buffers["blocks.1.stream"], expected_state.delay_buffers["blocks.1.stream"])
    logits, _ = sparse(sequences[:, 50:], state)
    torch.testing.assert_close(logits, model(sequences[:, 50:], expected_state)[0], rtol=0, atol=1e-4)
    gradients = []
    for variant in (sparse, model):
        variant.zero_grad()
        next_byte_loss(variant, sequences).backward()
        gradients.append(layout.flatten_values(variant, {name: p.grad for name, p in variant.named_parameters()}))  # type: ignore[misc]
    scale = np.abs(gradients[1]).max()
    np.testing.assert_allclose(gradients[0] / scale, gradients[1] / scale, atol=1e-4)


def test_activations_stay_feature_major(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    sparse, seen, packed = sparse_copy(model), [], []

    def record(_module: object, arguments: tuple[Tensor, ...], results: object) -> None:
        outputs = results if isinstance(results, tuple) else (results,)
        tensors = [values for values in (*arguments, *outputs) if isinstance(values, Tensor)]
        packed.extend(values for values in (*arguments, *outputs) if isinstance(values, PackedSpikes))
        seen.extend(is_feature_major(values) for values in tensors if values.ndim == 3)

    for module in sparse.modules():
        if isinstance(module, LIF | SparseLinear):
            module.register_forward_hook(record)
    sparse(torch.from_numpy(tokens[:4, :20]))
    assert len(seen) >= 10 and all(seen)
    assert len(packed) >= 8, "spikes must be packed between layers"


def test_sparse_and_dense_models_train_identically(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    """Both variants give the same losses, and the sparse one has optimizer state only for synapses."""
    text = tokens.astype(np.uint8).reshape(-1)
    train_config = TrainConfig(batch_size=8, seq_len=48, learning_rate=0.01)
    losses = []
    for variant in (sparse_copy(model), model):
        optimizer = AdamW(variant, train_config)
        sequences = [sample_batch(text, seed=1, step=step, batch_size=8, seq_len=48) for step in range(20)]
        losses.append([train_step(variant, optimizer, torch.from_numpy(w), 0.01, train_config).loss for w in sequences])
        moments = sum(moments.numel() for moments in optimizer.exp_avg.values())
        assert moments == sum(values.numel() for values in variant.parameters())
    # With fast weights, a different rounding can change which key wins.
    np.testing.assert_allclose(
        losses[0], losses[1], atol=1e-4 if not model.config.to_dict().get("fast_weight_heads") else 1e-2
    )
    assert losses[0][-1] < losses[0][0] - 1

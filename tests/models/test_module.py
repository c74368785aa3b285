"""Tests of `SpikingLM`: causality, recurrent state, spiking inputs, fixed masks and config validation."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
import pytest
import torch
from torch import Tensor

from spikemesh.errors import InvalidData
from spikemesh.models import ClassicConfig, SpikingLM, to_dense_tensors
from spikemesh.models.burst import BurstConfig
from spikemesh.snn import AnyLinear, FusedProjections, MaskedLinear, Spikes
from spikemesh.snn.packed import PackedSpikes


def masked_weights(model: SpikingLM) -> list[tuple[Tensor, Tensor]]:
    layers = [m for m in model.modules() if isinstance(m, MaskedLinear)]
    assert layers
    return [(layer.weight.detach(), layer.mask) for layer in layers]


@pytest.mark.parametrize("sparse", [False, True])
def test_model_is_causal(model: SpikingLM, tokens: npt.NDArray[np.int64], sparse: bool) -> None:
    if sparse:
        model.to_sparse()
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
        sizes.add(
            tuple(t.shape for t in (state.last_tokens, *state.potentials.values(), *state.delay_buffers.values()))
        )
    assert len(sizes) == 1


@pytest.mark.parametrize("sparse", [False, True])
def test_every_projection_input_is_spikes(
    model: SpikingLM, tokens: npt.NDArray[np.int64], sparse: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    two_dimensional = {n.removesuffix(".weight") for n, p in model.named_parameters() if p.ndim == 2}
    embeddings = {"embedding", "delay_mix", *(table.name for table in model.graph.ngrams)}
    if sparse:
        model.to_sparse()
    seen: dict[str, set[float]] = {}
    names, currents = {module: name for name, module in model.named_modules()}, FusedProjections.project

    def record_inputs(
        fused: FusedProjections, layers: Sequence[AnyLinear], populations: Sequence[Spikes]
    ) -> Sequence[Tensor]:
        for spikes in populations:
            values = spikes.unpack() if isinstance(spikes, PackedSpikes) else spikes
            for layer in layers:
                seen.setdefault(names[layer], set()).update(values.unique().tolist())
        return currents(fused, layers, populations)

    monkeypatch.setattr(FusedProjections, "project", record_inputs)
    _, state = model(torch.from_numpy(tokens[:, :20]))
    model(torch.from_numpy(tokens[:, 20:]), state)
    assert set(seen) == two_dimensional - embeddings, "a weight matrix is not covered by this test"
    max_spikes = 3 if any(population.bursts for population in model.graph.populations.values()) else 1
    assert all({0, 1} <= values <= {*range(max_spikes + 1)} for values in seen.values())


def test_masked_weights_stay_exactly_zero_through_training_and_export(
    model: SpikingLM, tokens: npt.NDArray[np.int64]
) -> None:
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05, weight_decay=0.1)
    before = [weight.clone() for weight, _ in masked_weights(model)]
    for _ in range(5):
        logits, _ = model(torch.from_numpy(tokens[:, :-1]))
        loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), torch.from_numpy(tokens[:, 1:]).flatten())
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    exported = to_dense_tensors(model)
    for (weight, mask), old in zip(masked_weights(model), before, strict=True):
        assert bool((weight[~mask] == 0).all())
        assert float((weight[mask] != old[mask]).double().mean()) > 0.5, "the unmasked weights must have changed"
    for name, module in model.named_modules():
        if isinstance(module, MaskedLinear):
            assert not exported[f"{name}.weight"][~module.mask.numpy()].any()


def test_masked_weight_has_no_effect(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    with torch.no_grad():
        expected, _ = model(torch.from_numpy(tokens))
        for weight, mask in masked_weights(model):
            weight[~mask] = 7.0
        logits, _ = model(torch.from_numpy(tokens))
    assert torch.equal(logits, expected)


def test_masks_are_balanced_and_sparse() -> None:
    model = SpikingLM(ClassicConfig(d_model=128, d_ff=256))
    for _, mask in masked_weights(model):
        per_row = mask.sum(1)
        assert int(per_row.min()) == int(per_row.max()) == round(0.07 * mask.shape[1])
    same_seed = SpikingLM(ClassicConfig(d_model=128, d_ff=256))
    other = SpikingLM(ClassicConfig(d_model=128, d_ff=256, mask_seed=1))
    assert all(
        torch.equal(a, b) for (_, a), (_, b) in zip(masked_weights(model), masked_weights(same_seed), strict=True)
    )
    assert not torch.equal(masked_weights(model)[0][1], masked_weights(other)[0][1])


def test_config_round_trip_and_validation() -> None:
    config = ClassicConfig(d_model=96, density=1)
    assert ClassicConfig.from_dict(config.to_dict()) == config
    invalid_classic: list[dict[str, object]] = [
        {"d_model": 1 << 40},
        {"d_model": 0},
        {"d_model": 12.0},
        {"d_model": True},
        {"d_ff": 1 << 16, "d_model": 1 << 14, "num_layers": 64},
        {"density": float("nan")},
        {"density": "0.07"},
        {"colour": 1},
    ]
    for values in invalid_classic:
        with pytest.raises(InvalidData):
            ClassicConfig.from_dict(values)
    invalid_burst: list[dict[str, object]] = [
        {"d_model": 1 << 14, "ngram_dim": 1 << 14, "ngram_rows": 1 << 24},
        {"ngram_dim": 513},
        {"ngram_order": 5},
        {"bursts": 1},
    ]
    for values in invalid_burst:
        with pytest.raises(InvalidData):
            BurstConfig.from_dict(values)

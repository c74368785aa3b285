"""Tests of GPU code paths that can run without a GPU: mixed precision and device placement."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import pytest
import torch

from spikemesh.lm.layers import LIF, BlockSparseLinear, lif
from spikemesh.lm.layers.functional import leaky_integral
from spikemesh.lm.model import ModelConfig, SpikingLM
from spikemesh.lm.train.step import next_byte_loss


def test_bfloat16_currents_accumulate_in_float32() -> None:
    """A potential sums hundreds of small currents. In bfloat16 it would stop growing near the threshold."""
    x = torch.full((300, 1, 2), 2**-9)
    v0, beta, threshold = torch.zeros(1, 2), torch.ones(2), torch.full((2,), 0.5)
    spikes, v = lif(x.bfloat16(), v0, beta, threshold)
    expected, expected_v = lif(x, v0, beta, threshold)
    assert spikes.dtype == torch.bfloat16 and v.dtype == torch.float32
    assert torch.equal(spikes.float(), expected) and torch.equal(v, expected_v) and expected.sum() == 2
    y = leaky_integral(x.bfloat16(), v0, beta)
    assert y.dtype == torch.float32 and float(y[-1, 0, 0]) == 300 * 2**-9


def test_autocast_uses_bfloat16_only_for_projections(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    """Potentials and logits stay in float32, and the loss and its gradient barely change."""
    sequences, dtypes = torch.from_numpy(tokens[:8, :48]), {}

    def record_dtype(module: torch.nn.Module, inputs: tuple[torch.Tensor, ...], outputs: object) -> None:
        output = outputs if isinstance(outputs, torch.Tensor) else outputs[1]  # type: ignore[index]
        dtypes.setdefault(type(module), set()).add(output.dtype)

    handles = [m.register_forward_hook(record_dtype) for m in model.modules() if isinstance(m, LIF | BlockSparseLinear)]
    with torch.autocast("cpu", torch.bfloat16):
        loss = next_byte_loss(model, sequences)
        logits, state = model(sequences)
    for handle in handles:
        handle.remove()
    loss.backward()  # type: ignore[no-untyped-call]
    assert dtypes == {LIF: {torch.float32}, BlockSparseLinear: {torch.bfloat16}}
    assert logits.dtype == state.potentials["output"].dtype == torch.float32
    gradient = torch.cat([values.grad.flatten() for values in model.parameters() if values.grad is not None])
    model.zero_grad()
    expected = next_byte_loss(model, sequences)
    expected.backward()  # type: ignore[no-untyped-call]
    expected_gradient = torch.cat([values.grad.flatten() for values in model.parameters() if values.grad is not None])
    assert float(loss.detach()) == pytest.approx(float(expected.detach()), abs=0.05)
    assert float(torch.cosine_similarity(gradient, expected_gradient, 0)) > 0.9


def test_initial_state_is_on_model_device(config: ModelConfig) -> None:
    """The meta device substitutes for a GPU."""
    state = SpikingLM(config).to("meta").initial_state(3)
    tensors = [state.last_tokens, *state.potentials.values(), *state.fast_weights.values()]
    assert {values.device.type for values in tensors} == {"meta"}

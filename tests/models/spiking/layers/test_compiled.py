"""The torch code defines each layer, also where a C++ kernel could run."""

from __future__ import annotations

import inspect
from types import ModuleType

import pytest
import torch
from torch import Tensor

from spikemesh.models.spiking.layers import compiled, conv, copy_head, functional, recurrence
from spikemesh.models.spiking.layers.fused.check import draw, run_both_passes

EDITS = {
    "lif_step": (functional, "threshold, 0, u)", "threshold, u - threshold, u)"),
    "_compute_events": (functional, "floor_", "ceil_"),
    "arctan_surrogate": (functional, "square_", "abs_"),
    "_convolve": (conv, "0] * x", "0] * x.relu()"),
    "_scan": (recurrence, "1 - keep", "2 - keep"),
    "raise_logits": (copy_head, "log1p", "tanh"),
}


@pytest.fixture(autouse=True)
def forget_comparisons(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compiled, "_comparisons", {})


def run_layers(x: Tensor) -> dict[ModuleType, Tensor]:
    half = x.new_full(x.shape[2:], 0.5)
    return {
        functional: functional.lif(x, None, half, half, max_event=7)[0],
        conv: conv.causal_conv(x, x[0].T, x[:1].transpose(0, 1))[0],
        recurrence: recurrence.gated_recurrence(x, half[::2], x[0, :, ::2])[0],
        copy_head: copy_head.CopyHead(2).to(x)(x, torch.ones(x.shape[:2], dtype=torch.int64)),
    }


def make_input() -> Tensor:
    return draw(torch.Generator().manual_seed(2), 6, 2, 290)  # The copy head needs at least 257 logits.


def test_unedited_kernels_match_in_any_mode(caplog: pytest.LogCaptureFixture) -> None:
    with torch.inference_mode(), torch.autocast("cpu"):
        layers = run_layers(make_input())
    assert [*compiled._comparisons.values()] == [True] * len(layers) and not caplog.records


@pytest.mark.parametrize("name", EDITS)
def test_layer_follows_an_edit(name: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    module, old, new = EDITS[name]

    def run(dtype: torch.dtype) -> Tensor:
        return torch.cat(run_both_passes(lambda x: [run_layers(x)[module]], [make_input().to(dtype)]), 2).float()

    before = run(torch.float32)
    edited: dict[str, object] = {}
    exec(inspect.getsource(getattr(module, name)).replace(old, new), vars(module), edited)
    monkeypatch.setattr(module, name, edited[name])
    compiled._comparisons.clear()
    assert not torch.allclose(run(torch.float32), before, atol=0.01)
    torch.testing.assert_close(run(torch.float32), run(torch.float64))  # There are no kernels for float64.
    (warning,) = caplog.messages
    assert module.__name__ in warning

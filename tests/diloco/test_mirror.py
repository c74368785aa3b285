"""The mirror loses neither the model's steps nor the outer optimizer's changes, in any order and precision."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import example, given
from hypothesis import strategies as st
from torch import nn

from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.diloco.attached.weights import AttachedWeights
from spikemesh.diloco.mirror import Mirror, MirroredWeights
from spikemesh.lm.train.trainer import DeviceWeights

SIZE = 6
CHANGE = 2.0**-10
"""bf16 cannot add this to a weight of 1, but float32 adds it exactly."""
ACTIONS = "step", "change", "update", "read", "lend"


def make_weights(kind: str, model: nn.Module) -> MirroredWeights:
    if kind == "built-in":
        return DeviceWeights(model)
    return AttachedWeights(AttachedModel(model, [torch.optim.SGD(model.parameters())], None), {})


@pytest.mark.parametrize(
    ("kind", "dtype"), [("built-in", torch.float32), ("attached", torch.float32), ("attached", torch.bfloat16)]
)
@example(actions=["change", "update", "step"])
@given(actions=st.lists(st.sampled_from(ACTIONS), max_size=12))
def test_model_and_copy_end_with_the_sum_of_all_changes(kind: str, dtype: torch.dtype, actions: list[str]) -> None:
    model = nn.Linear(SIZE, 1, bias=False, dtype=dtype)
    weight = model.weight.detach()[0]
    expected = np.full(SIZE, 1 + CHANGE, np.float32)
    mirror = Mirror(make_weights(kind, model), expected)
    for action in actions:
        if action == "step":
            weight += 2.0**-5
            expected += 2.0**-5
        elif action == "change":
            mirror[1:SIZE] = mirror[1:SIZE] + np.float32(3 * CHANGE)
            expected[1:] += 3 * CHANGE
        elif action == "update":
            mirror.update_model()
            assert torch.equal(weight, torch.from_numpy(expected).to(dtype)) or dtype != torch.float32
        elif action == "read":
            mirror.read_model()
            assert np.array_equal(mirror[:], expected)
        else:
            with mirror.lend(np.zeros(SIZE, np.float32)):
                assert not weight.any()
    mirror.update_model()
    mirror.read_model()
    assert np.array_equal(mirror[:], expected)
    assert np.abs(weight.float().numpy() - expected).max() <= torch.finfo(dtype).eps / 2


def test_change_in_place_is_refused_instead_of_being_lost() -> None:
    mirror = Mirror(DeviceWeights(nn.Linear(SIZE, 1, bias=False)), np.zeros(SIZE, np.float32))
    with pytest.raises(ValueError, match="read-only"):
        mirror[:] += 1
    assert not mirror[:].any()

"""A reference for block-sparse models, which multiplies by full matrices and shuffles nothing."""

from __future__ import annotations

from collections.abc import Mapping

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from spikemesh.lm.model import ModelConfig, SpikingLM
from spikemesh.lm.model.weights import Floats


class _DenseLinear(nn.Module):
    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(shape))

    def forward(self, *inputs: Tensor) -> Tensor:
        return F.linear(torch.cat(inputs, 2), self.weight)


def to_dense_model(config: ModelConfig, tensors: Mapping[str, Floats]) -> SpikingLM:
    """Build a model whose parameters are the dense `tensors`. It can run and compute gradients, but not be saved."""
    model = SpikingLM(config)
    for name in config.layout.populations:
        model.set_submodule(f"{name}.shuffle", nn.Identity())
    for name, projection in config.layout.matrices.items():
        model.set_submodule(projection.name, _DenseLinear(tensors[name].shape))
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            parameter.copy_(torch.tensor(tensors[name]))
    return model

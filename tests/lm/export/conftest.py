"""Small models with every feature, and their exports."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import spikemesh
from spikemesh.lm.model import ModelConfig, SpikingLM, initialize
from tests.ui.cli.conftest import run, text

__all__ = ["run", "text"]

SOURCE = Path(argparse.__file__).read_bytes()
TOKENS = torch.tensor([[*SOURCE[start : start + 64]] for start in range(5000, 85000, 10000)])
"""Eight texts [8, 64]."""
CONFIG = ModelConfig(
    d_model=48,
    d_ff=64,
    num_layers=2,
    density=0.25,
    ngram_rows=64,
    ngram_dim=16,
    column_embedding=True,
    fast_weight_heads=2,
)


@pytest.fixture(scope="session", autouse=True)
def private_module_cache(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """Keep the copies that transformers makes of a folder's code out of the user's cache."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path_factory.mktemp("modules")))
        yield


def make_model(config: ModelConfig) -> SpikingLM:
    """Return a model in which every parameter affects the logits, including those that start at zero."""
    model, generator = initialize(config, TOKENS.numpy().astype(np.int64), seed=3), torch.Generator().manual_seed(0)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter += 0.1 * torch.randn(parameter.shape, generator=generator)
    return SpikingLM.from_weights(model.to_weights()).requires_grad_(False)


def export_model(model: SpikingLM, folder: Path) -> Path:
    spikemesh.export_hf(model.save_pretrained(folder / "source.safetensors"), folder / "my-model")
    return folder / "my-model"


def load_model(folder: Path, **options: Any) -> Any:
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(folder, trust_remote_code=True, **options)


def assert_rows_match(actual: Any, expected: Any) -> None:
    """Require equal rows, except for one, in which rounding may have changed a spike."""
    errors = [float((one - other).abs().max()) for one, other in zip(actual, expected, strict=True)]
    assert len(errors) >= 8 and sum(not error <= 1e-4 for error in errors) <= 1, errors

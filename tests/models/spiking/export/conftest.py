"""Small models with every feature, and their exports."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

import pytest
import torch

import spikemesh
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.models.spiking.model import ModelConfig, SpikingLM, initialize
from testbed.runtime.tokenizer import TOKENIZER
from tests.models.spiking.model.conftest import perturb

SOURCE = Path(argparse.__file__).read_bytes()
TOKENS = torch.tensor(
    [[END_OF_TEXT, *TOKENIZER.encode(SOURCE[start:][:500])[:63]] for start in range(5000, 85000, 10000)]
)
"""Eight texts [8, 64]. Each starts with the end-of-text token."""


@pytest.fixture(scope="session", autouse=True)
def private_module_cache(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """Keep the copies that transformers makes of a folder's code out of the user's cache."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path_factory.mktemp("modules")))
        yield


def make_model(config: ModelConfig) -> SpikingLM:
    model = initialize(config, TOKENS.numpy() % config.vocab_size, seed=3)
    return perturb(model).requires_grad_(False)


def export_model(model: SpikingLM, folder: Path) -> Path:
    spikemesh.export_hf(model.save_pretrained(folder / "source.safetensors"), folder / "my-model")
    return folder / "my-model"


def load_model(folder: Path, **options: Any) -> Any:
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(folder, trust_remote_code=True, **options)

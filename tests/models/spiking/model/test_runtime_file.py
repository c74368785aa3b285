"""Tests that a model file runs in place exactly if C would read the same model from it as Python does."""

from __future__ import annotations

import json
import tracemalloc
from pathlib import Path
from typing import Any, get_args

import numpy as np
import pytest
from safetensors.numpy import save_file

from spikemesh.models.spiking.inference import Runtime
from spikemesh.models.spiking.model import (
    ModelConfig,
    ModelWeights,
    build_model_metadata,
    read_model_file,
    write_model_file,
)
from spikemesh.models.spiking.model.quantization import WeightFormat
from spikemesh.models.spiking.model.runtime_file import find_runtime_file
from spikemesh.models.spiking.model.runtime_index import INDEX_NAME
from spikemesh.swarm.codec import read_metadata, view_weights, write_tensors
from tests.models.spiking.model.conftest import FULL_CONFIG
from tests.models.spiking.model.test_file_format import make_weights, pack_file

WEIGHTS = make_weights(FULL_CONFIG).quantize("int4")
TOKENS = FULL_CONFIG.tokenizer.encode("return the name of the name")


@pytest.fixture
def path(tmp_path: Path) -> Path:
    write_model_file(tmp_path / "model", WEIGHTS)
    return tmp_path / "model"


def assert_runs(path: Path, expected: ModelWeights, *, in_place: bool) -> None:
    weights = read_model_file(path)
    assert (find_runtime_file(weights) is not None) == in_place
    logits = Runtime(weights).new_session().feed(TOKENS)
    assert np.array_equal(logits, Runtime(expected).new_session().feed(TOKENS))


def test_changed_or_missing_index_is_not_used(path: Path) -> None:
    data = path.read_bytes()
    num_words = 2 * len(view_weights(data)[INDEX_NAME])
    for position in (*range(30), *range(30, num_words, 29), num_words - 1):
        tensors = view_weights(bytearray(data))
        tensors[INDEX_NAME].view(np.uint32)[position] ^= 4
        path.write_bytes(write_tensors(tensors, read_metadata(data)))
        assert_runs(path, WEIGHTS, in_place=False)
    del tensors[INDEX_NAME]
    path.write_bytes(write_tensors(tensors, read_metadata(data)))
    assert_runs(path, WEIGHTS, in_place=False)


def test_json_config_overrides_the_index(path: Path) -> None:
    data = path.read_bytes()
    config = FULL_CONFIG.replace(max_event=3)
    path.write_bytes(write_tensors(view_weights(data), read_metadata(data) | build_model_metadata(config)))
    assert_runs(path, ModelWeights(config, WEIGHTS.tensors), in_place=False)


def test_json_offsets_override_the_index(path: Path) -> None:
    first = "head.input.threshold"
    second = "head.input.leak_logit"
    header, body = split_file(path)
    header[first], header[second] = header[second], header[first]
    path.write_bytes(pack_file(header, body))
    swapped = {**WEIGHTS.tensors, first: WEIGHTS.tensors[second], second: WEIGHTS.tensors[first]}
    assert_runs(path, ModelWeights(FULL_CONFIG, swapped), in_place=False)


@pytest.mark.parametrize("padding", [1, 4, 8])
def test_only_an_aligned_file_runs_in_place(path: Path, padding: int) -> None:
    path.write_bytes(pack_file(*split_file(path), padding))
    assert_runs(path, WEIGHTS, in_place=padding == 8)


def split_file(path: Path) -> tuple[Any, bytes]:
    data = path.read_bytes()
    end = 8 + int.from_bytes(data[:8], "little")
    return json.loads(data[8:end]), data[end:]


def test_file_saved_by_another_library_runs(path: Path) -> None:
    data = path.read_bytes()
    save_file(view_weights(data), path, read_metadata(data))
    logits = Runtime(read_model_file(path)).new_session().feed(TOKENS)
    assert np.array_equal(logits, Runtime(WEIGHTS).new_session().feed(TOKENS))


@pytest.mark.parametrize("weight_format", get_args(WeightFormat))
def test_weights_are_copied_at_most_once(weight_format: WeightFormat, tmp_path: Path) -> None:
    config = ModelConfig(d_model=256, d_ff=512, num_layers=16, density=0.5)
    weights = ModelWeights.from_flat(config, np.ones(config.layout.num_parameters, np.float32))
    path = tmp_path / "model"
    write_model_file(path, weights.quantize(weight_format))
    for source, max_copies in ((weights, 1.7), (read_model_file(path), 0.3)):
        tracemalloc.start()
        Runtime(source, weight_format=weight_format).new_session()
        _, peak_bytes = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert peak_bytes < max_copies * path.stat().st_size

"""Tests of model files, `save_pretrained`, `from_pretrained` and `load_state_dict`."""

from __future__ import annotations

import copy
import json
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from spikemesh.errors import CheckpointError, InvalidData, SpikemeshError, StoreFull
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.models.spiking.model import (
    ModelConfig,
    ModelWeights,
    SpikingLM,
    build_model_metadata,
    read_model_file,
    write_model_file,
)
from spikemesh.models.spiking.model import weights as weights_module
from spikemesh.models.spiking.model.runtime_index import INDEX_NAME
from spikemesh.swarm.codec import read_metadata, view_weights, write_tensors
from spikemesh.utils.files import capacity
from spikemesh.utils.files.safetensors_header import HEADER_LENGTH, TOKENIZER_HASH_NAME, WEIGHT_FORMAT_KEY
from testbed.machine import count_open_files
from testbed.runtime.tokenizer import OTHER_TOKENIZER
from tests.models.spiking.model.conftest import FULL_CONFIG

TOKENS = torch.tensor([[END_OF_TEXT, *b"def area(width, height):"]])


def make_weights(config: ModelConfig, seed: int = 0) -> ModelWeights:
    theta = np.random.default_rng(seed).normal(0, 0.5, config.layout.num_parameters).astype(np.float32)
    return ModelWeights.from_flat(config, theta)


def make_model(config: ModelConfig) -> SpikingLM:
    return SpikingLM.from_weights(make_weights(config))


def assert_same_weights(first: SpikingLM, second: SpikingLM) -> None:
    np.testing.assert_equal(first.to_weights().to_dense(), second.to_weights().to_dense())


def test_saved_model_loads_trains_and_saves_onto_its_own_file(config: ModelConfig, tmp_path: Path) -> None:
    model = make_model(config)
    path = model.save_pretrained(tmp_path / "new" / "folder")
    assert path.name == "model.safetensors"
    sizes = [tensor.numel() for name, tensor in load_file(path).items() if name != INDEX_NAME]
    assert sum(sizes) == config.layout.num_parameters + 1
    loaded = SpikingLM.from_pretrained(path.parent)
    mapped = read_model_file(path)
    assert torch.equal(loaded(TOKENS)[0], model(TOKENS)[0])
    loaded(TOKENS)[0].square().mean().backward()
    torch.optim.SGD(loaded.parameters(), 0.1).step()
    loaded.save_pretrained(path)
    assert_same_weights(SpikingLM.from_pretrained(path), loaded)
    assert_same_weights(SpikingLM.from_weights(mapped), model)
    assert not torch.equal(loaded(TOKENS)[0], model(TOKENS)[0])
    with torch.no_grad():
        loaded.head.conv.weight[0, 0] = torch.nan
    with pytest.raises(InvalidData, match=r"finite weights in head\.conv\.weight"):
        loaded.save_pretrained(path)
    with pytest.raises(CheckpointError, match=r"spikemesh export"):
        SpikingLM.from_pretrained(tmp_path)


@pytest.mark.parametrize(("quantize", "tolerance"), [("int8", 0.01), ("int4", 0.2)])
def test_quantized_file(config: ModelConfig, quantize: Any, tolerance: float, tmp_path: Path) -> None:
    path = make_model(config).save_pretrained(tmp_path, quantize=quantize)
    assert read_model_file(path).weight_format == quantize
    loaded = SpikingLM.from_pretrained(path)
    errors = [
        np.linalg.norm(loaded.to_weights().get_floats(name) - values) / np.linalg.norm(values)
        for name, values in make_weights(config).tensors.items()
    ]
    assert 0 < max(errors) < tolerance
    with pytest.raises(RuntimeError, match=r"quantized.*from_pretrained"):
        loaded.load_state_dict(load_file(path))


def test_load_state_dict_accepts_every_form(
    config: ModelConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(weights_module, "TILE_ELEMENTS", 500)
    model = make_model(config)
    write_model_file(tmp_path / "dense", model.to_weights(), dense=True)
    assert read_model_file(tmp_path / "dense").config == config
    files = [load_file(path) for path in (tmp_path / "dense", model.save_pretrained(tmp_path))]
    for state_dict in (model.state_dict(), *files):
        parent = copy.deepcopy(torch.nn.ModuleDict({"lm": SpikingLM(config)}))
        parent.load_state_dict({f"lm.{name}": values for name, values in state_dict.items()})
        assert_same_weights(parent["lm"], model)


def test_load_state_dict_rejects_other_synapses_and_reports_wrong_keys(config: ModelConfig) -> None:
    model = make_model(config)
    foreign = make_model(config.replace(shuffle_seed=1))
    dense = {name: torch.from_numpy(values) for name, values in foreign.to_weights().to_dense().items()}
    for state_dict in (foreign.state_dict(), dense):
        with pytest.raises(RuntimeError, match="shuffle_seed"):
            model.load_state_dict(state_dict, strict=False)
    assert_same_weights(model, make_model(config))
    state_dict = make_model(config).state_dict() | {"extra": torch.zeros(1)}
    del state_dict["shuffle_seed"], state_dict["head.w_out.weight"]
    assert model.load_state_dict(state_dict, strict=False) == (["shuffle_seed", "head.w_out.weight"], ["extra"])
    with pytest.raises(RuntimeError, match=r"size mismatch for head\.w_out\.weight"):
        model.load_state_dict(model.state_dict() | {"head.w_out.weight": torch.zeros(3)})


@pytest.mark.parametrize("merges", [OTHER_TOKENIZER.to_base64(), ""], ids=["other merges", "no merges"])
def test_load_state_dict_rejects_another_tokenizer(merges: str, tmp_path: Path) -> None:
    model = make_model(FULL_CONFIG)
    foreign = SpikingLM.from_weights(make_weights(FULL_CONFIG.replace(merges=merges), seed=1))
    for state_dict in (foreign.state_dict(), load_file(foreign.save_pretrained(tmp_path))):
        with pytest.raises(RuntimeError, match="tokenizer"):
            model.load_state_dict(state_dict, strict=False)
    assert_same_weights(model, make_model(FULL_CONFIG))


def test_state_dict_in_half_precision_keeps_its_tokenizer() -> None:
    model = make_model(FULL_CONFIG)
    state_dict = {name: values.bfloat16() for name, values in model.state_dict().items()}
    assert state_dict[TOKENIZER_HASH_NAME].tolist() == list(FULL_CONFIG.tokenizer.hash)
    model.load_state_dict(state_dict)
    with pytest.raises(RuntimeError, match="tokenizer"):
        make_model(FULL_CONFIG.replace(merges=OTHER_TOKENIZER.to_base64())).load_state_dict(state_dict)


def test_weights_outside_the_blocks_load_with_density_1(config: ModelConfig, tmp_path: Path) -> None:
    foreign = make_model(config.replace(shuffle_seed=1)).double()
    dense = foreign.to_weights().to_dense()
    model = SpikingLM.from_weights(ModelWeights.from_dense(config, dense))
    loaded = SpikingLM.from_pretrained(model.save_pretrained(tmp_path))
    assert loaded.config == config.replace(density=1.0)
    assert_same_weights(loaded, foreign)
    torch.testing.assert_close(loaded.double()(TOKENS)[0], foreign(TOKENS)[0])
    with pytest.raises(RuntimeError, match="size mismatch"):
        SpikingLM(config).load_state_dict(model.state_dict())


NAME = "blocks.0.w_in.weight"
DAMAGE: list[Callable[[dict[str, Any], dict[str, str]], object]] = [
    lambda tensors, _: tensors.pop(NAME + ".scale"),
    lambda tensors, _: tensors.pop("shuffle_seed"),
    lambda tensors, _: tensors.update(extra=np.zeros(1, np.float32)),
    lambda tensors, _: tensors.update({NAME: tensors[NAME].reshape(-1)}),
    lambda tensors, _: tensors.update({NAME: tensors[NAME].view(np.uint8)}),
    lambda tensors, _: tensors["shuffle_seed"].fill(1),
    lambda tensors, _: tensors[NAME + ".scale"].put(3, np.nan),
    lambda tensors, _: tensors[NAME + ".scale"].put(3, 1e38),
    lambda tensors, _: tensors["head.conv.weight"].put(3, -np.inf),
    lambda _, metadata: metadata.update({WEIGHT_FORMAT_KEY: "int4"}),
    lambda _, metadata: metadata.update({WEIGHT_FORMAT_KEY: "int2"}),
    lambda _, metadata: metadata.pop(WEIGHT_FORMAT_KEY),
    lambda _, metadata: metadata.update(build_model_metadata(ModelConfig(d_model=1 << 14, d_ff=1 << 15))),
]


def test_error_does_not_keep_the_file_mapped(tmp_path: Path) -> None:
    """On Windows, a caller that handles the error could otherwise neither delete nor replace the file."""
    path = tmp_path / "model.safetensors"
    path.write_bytes(write_tensors({"w": np.zeros(3, np.float32)}))
    num_open = count_open_files()
    with pytest.raises(InvalidData) as caught:
        read_model_file(path)
    assert count_open_files() == num_open, caught.value  # On POSIX, a map has its own descriptor.
    path.unlink()
    assert not list(tmp_path.iterdir())


def test_damaged_files_are_rejected_before_any_shuffle_is_sampled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = make_model(FULL_CONFIG).save_pretrained(tmp_path, quantize="int8")
    data = path.read_bytes()
    monkeypatch.setattr("spikemesh.models.spiking.layers.connectivity.hashlib", None)
    for damage in DAMAGE:
        tensors = view_weights(bytearray(data))
        metadata = read_metadata(data)
        damage(tensors, metadata)
        path.write_bytes(write_tensors(tensors, metadata))
        with pytest.raises(InvalidData, match="does not contain a usable model"):
            SpikingLM.from_pretrained(path)


def pack_file(header: object, body: bytes, padding: int = 0) -> bytes:
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8 + padding)
    return HEADER_LENGTH.pack(len(text)) + text + body


def test_headers_are_validated_and_misaligned_tensors_copied() -> None:
    entry = {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]}
    body = np.float32([1, 2]).tobytes()
    array = view_weights(pack_file({"a": entry}, body, padding=1))["a"]
    assert array.flags.aligned and array.tolist() == [1, 2]
    changes = [{"shape": [-1]}, {"shape": [3]}, {"shape": [1 << 70]}, {"dtype": "X"}, {"data_offsets": [-8, 8]}]
    for header in ([], {}, {"a": 1}, {"a": entry, "b": entry}, *({"a": entry | change} for change in changes)):
        with pytest.raises(InvalidData):
            view_weights(pack_file(header, body))


def test_small_file_with_huge_matrices_is_mapped_but_not_expanded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "model.safetensors"
    write_model_file(path, make_weights(ModelConfig(d_model=1 << 12, d_ff=1 << 14, density=1 / 32)))
    tracemalloc.start()
    weights = read_model_file(path)
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak_bytes < path.stat().st_size / 3
    monkeypatch.setattr(capacity, "available_memory_bytes", lambda: 1 << 26)
    SpikingLM.from_pretrained(path)
    with pytest.raises(SpikemeshError, match="of memory"):
        weights.to_dense()
    monkeypatch.setattr(capacity, "available_memory_bytes", lambda: 1 << 20)
    with pytest.raises(SpikemeshError, match="of memory"):
        SpikingLM.from_pretrained(path)
    usage = capacity.shutil.disk_usage(tmp_path)._replace(free=1 << 26)
    monkeypatch.setattr(capacity.shutil, "disk_usage", lambda _: usage)
    with pytest.raises(StoreFull):
        write_model_file(tmp_path / "dense", weights, dense=True)
    assert [*tmp_path.iterdir()] == [path]

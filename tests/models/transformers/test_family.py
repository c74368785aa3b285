"""Reading pretrained weights, the defaults, and the memory."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

import spikemesh
from spikemesh.errors import InsufficientMemory, MissingPackage, ModelMismatch, SpikemeshError
from spikemesh.lm.create import check_new_model
from spikemesh.lm.train import DevicePlan, plan_training
from spikemesh.lm.train.modules import count_saved_bytes, seeded
from spikemesh.lm.train.step import Batch, DeviceModel
from spikemesh.models.new_run import choose_model
from spikemesh.models.transformers.architecture import load_pretrained, try_config
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.codec.compression import MIN_SENT_VALUE
from spikemesh.swarm.codec.records import MAX_PACKED_FILES_BYTES
from testbed.simulator.fixtures import GENESIS
from tests.models.transformers.tiny import CONTEXT_LENGTH, OPTIONS, edit_json, save_model

pytestmark = pytest.mark.long


def read_weights(family: Any) -> dict[str, Any]:
    return dict(family.iter_initial_tensors(None, seq_len=16, seed=1))


def test_hub_model_with_old_names_is_downloaded_late(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    module = save_model(tmp_path, "gpt2")
    save_file(module.transformer.state_dict(), tmp_path / "model.safetensors")  # As GPT-2 was published.
    requests = []

    def download(repo: str, revision: str | None, allow_patterns: list[str]) -> Path:
        requests.append((repo, revision, "model.safetensors" in allow_patterns))
        return tmp_path

    monkeypatch.setattr("huggingface_hub.snapshot_download", download)
    family = choose_model("hf:owner/name", None, {}).family
    assert requests == [("owner/name", None, False)]
    weights = read_weights(family)
    assert requests[1:] == [("owner/name", tmp_path.name, True)]
    assert all(values.float().equal(torch.tensor(weights.pop(name))) for name, values in module.named_parameters())
    assert not weights


def test_tied_weights_may_be_stored_twice(tmp_path: Path) -> None:
    source = tmp_path / "source"
    module = save_model(source, "qwen2")
    save_file({name: values.clone() for name, values in module.state_dict().items()}, source / "model.safetensors")
    created = spikemesh.create(tmp_path / "run", model=source, data=__file__)
    assert RunFolder(created.path).read_genesis().num_coordinates == module.num_parameters()


def test_defaults(tmp_path: Path) -> None:
    save_model(tmp_path, "llama")
    (tmp_path / "model.safetensors").unlink()
    train = choose_model(str(tmp_path), None, {}).train
    assert train.seq_len == CONTEXT_LENGTH
    assert train.estimate_change(progress=1) > 4 * MIN_SENT_VALUE * 2**GENESIS.fixed_point_exponent
    scratch = choose_model(str(tmp_path), None, {"model.pretrained": False})
    assert scratch.train.learning_rate > 10 * train.learning_rate
    assert len(read_weights(scratch.family)) == len(scratch.family.tensors)
    with pytest.raises(ModelMismatch, match="at most 128 tokens"):
        choose_model(str(tmp_path), None, {"train.seq_len": CONTEXT_LENGTH + 1})

    preset = tmp_path / "preset.toml"
    preset.write_text("[train]\nweight_decay = 0.3")
    first = spikemesh.create(tmp_path / "first", model=tmp_path, preset=preset, overrides={"model.pretrained": False})
    second = spikemesh.create(tmp_path / "second", init_from=first, preset=preset)
    assert RunFolder(second.path).read_genesis().train == RunFolder(first.path).read_genesis().train


@pytest.mark.parametrize(
    "problem", ["lack the weights", "do not fit", "damaged", "contain code", "own folder", "attach"]
)
def test_unusable_weights(problem: str, tmp_path: Path) -> None:
    source = tmp_path / "source"
    save_model(source, "llama")
    path = source / "model.safetensors"
    state = load_file(path.rename(source / "pytorch_model.bin"))
    del state["model.norm.weight"]
    match problem:
        case "lack the weights":
            save_file(state, path)
        case "do not fit":
            save_file(state | {"model.norm.weight": torch.ones(3)}, path)
        case "damaged":
            path.write_bytes(b"version https://git-lfs.github.com/spec/v1")
        case "own folder":
            (source / "model.safetensors.index.json").write_text('{"weight_map": {"a": "../a.safetensors"}}')
        case "attach":
            (source / "adapter_config.json").write_text("{}")
    with pytest.raises(SpikemeshError, match=problem):
        spikemesh.create(tmp_path / "run", model=source, data=__file__)
    assert not (tmp_path / "run").exists()


def test_trained_buffer_is_refused(tmp_path: Path) -> None:
    options = {**OPTIONS["qwen2"], "hidden_size": 16, "moe_intermediate_size": 4, "vocab_size": 8}
    module = transformers.Glm4MoeForCausalLM(transformers.Glm4MoeConfig(num_hidden_layers=2, **options))
    module.model.layers[1].mlp.gate.e_score_correction_bias += 1
    module.save_pretrained(tmp_path)
    with pytest.raises(ModelMismatch, match=r"trained buffer .*e_score_correction_bias"):
        load_pretrained(module.config.to_json_string(), [tmp_path / "model.safetensors"])


@pytest.mark.parametrize("kind", OPTIONS)
def test_memory_estimate_and_checkpointing(kind: str, tmp_path: Path) -> None:
    save_model(tmp_path, kind)
    family, train, _ = choose_model(str(tmp_path), None, {"train.seq_len": 100})
    assert family.shrink().num_parameters < family.num_parameters
    module = family.build().train()
    sizes = []
    for checkpointing in (True, False):
        plan = DevicePlan(micro_batch=1, checkpointing=checkpointing)
        sizes.append(count_saved_bytes(module, family.prepare(module, plan), 100))
    assert sizes[0] < sizes[1] / 4
    assert 1 < (family.estimate_pass_bytes(train, plan) - 12 * 100 * family.vocab_size) / sizes[1] < 2

    gradients = []
    for checkpointing in (True, False):
        model = DeviceModel(family, module, DevicePlan(micro_batch=1, checkpointing=checkpointing))
        with seeded(0):  # GPT-2 has dropout.
            model.backward(Batch(torch.arange(20).view(2, 10)))
        gradients.append(model.gradients)
    torch.testing.assert_close(*gradients)


def test_only_a_guessed_memory_is_called_a_guess(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    save_model(tmp_path, "llama")
    assert not choose_model(str(tmp_path), None, {}).family.architecture.warnings
    # This kind of RoPE branches on the values of the positions.
    edit_json(tmp_path / "config.json", {"rope_parameters": {"rope_type": "dynamic", "factor": 2.0, "rope_theta": 1e4}})
    choose_model(str(tmp_path), None, {})
    assert caplog.text.count("is a guess") == 1


def test_model_that_cannot_shrink_says_so() -> None:
    full, small = try_config('{"model_type": "gpt_neo", "num_layers": 4, "attention_types": [[["global"], 4]]}')
    assert small.shapes == full.shapes and "fewer layers" in full.warnings[0]


def test_loading_shows_no_progress_bar(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    module = save_model(tmp_path, "llama")
    was_enabled = transformers.logging.is_progress_bar_enabled()
    capsys.readouterr()
    load_pretrained(module.config.to_json_string(), [tmp_path / "model.safetensors"])
    assert capsys.readouterr() == ("", "")
    assert transformers.logging.is_progress_bar_enabled() == was_enabled


def test_huge_model_is_measured_without_allocating_it(tmp_path: Path) -> None:
    save_model(tmp_path, "llama")
    edit_json(tmp_path / "config.json", {"hidden_size": 1 << 20, "intermediate_size": 1 << 20})
    family, train, _ = choose_model(str(tmp_path), None, {})
    assert family.num_parameters > 10**12
    with pytest.raises(InsufficientMemory):
        plan_training(family, train, device="cpu")
    with pytest.raises(SpikemeshError, match="of memory"):
        family.shrink()


def test_files_must_fit_into_the_genesis(tmp_path: Path) -> None:
    save_model(tmp_path, "llama")
    preset = choose_model(str(tmp_path), None, {})
    preset.family.files = {"tokenizer.json": random.Random(0).randbytes(MAX_PACKED_FILES_BYTES + 1)}
    with pytest.raises(ModelMismatch, match="smaller vocabulary"):
        check_new_model(RunFolder(tmp_path / "run"), preset, public=False)


def test_missing_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None if name == "transformers" else name)
    with pytest.raises(MissingPackage, match=r"needs transformers.* install .transformers"):
        choose_model("hf:owner/name", None, {})

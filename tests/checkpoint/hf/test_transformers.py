"""Test merges of tiny random models that transformers and PEFT write and load themselves."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from peft import LoraConfig, get_peft_model
from safetensors.torch import load, save_file

from spikemesh.checkpoint import merge, preview
from spikemesh.errors import CheckpointError

pytestmark = pytest.mark.long

BERT = {"vocab_size": 20, "hidden_size": 8, "intermediate_size": 12, "num_hidden_layers": 1, "num_attention_heads": 2}
GPT2 = {"vocab_size": 20, "n_embd": 8, "n_head": 2, "n_positions": 16, "bos_token_id": 0, "eos_token_id": 0}


def save_random(model: Any, folder: Path) -> Path:
    """Save a model without any of the zeros and ones of its initialization."""
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter)
    model.save_pretrained(folder)
    return folder


def load_weights(model_class: Any, folder: Path) -> dict[str, torch.Tensor]:
    """Load a model, and return the weights that came from its files instead of being initialized."""
    model, info = model_class.from_pretrained(folder, output_loading_info=True)
    return {name: tensor for name, tensor in model.state_dict().items() if name not in info["missing_keys"]}


def assert_loads_as_mean(model_class: Any, merged: Path, inputs: list[Path]) -> None:
    sources = [load_weights(model_class, folder) for folder in inputs]
    result = load_weights(model_class, merged)
    assert result.keys() == {name for source in sources for name in source}
    for name, actual in result.items():
        tensors = [source[name].double() for source in sources if name in source]
        assert torch.equal(actual, torch.stack(tensors).mean(0).float()), name


def test_backbone_merges_with_a_classifier_without_its_prefix(folder: Path) -> None:
    model = transformers.BertModel(transformers.BertConfig(**BERT), add_pooling_layer=False)
    backbone = save_random(model, folder / "backbone")
    model_class = transformers.BertForTokenClassification
    tagger = save_random(model_class(transformers.BertConfig(**BERT, num_labels=5)), folder / "tagger")
    with pytest.raises(CheckpointError, match=r"--strip-prefix bert\."):
        merge([backbone, tagger], out=folder / "mean")

    report = merge([backbone, tagger], out=folder / "mean", strip_prefix=["bert."])
    assert_loads_as_mean(model_class, folder / "mean", [backbone, tagger])
    assert len(report.warnings) == 1  # Other loaders may not restore the prefix.
    merge([tagger], base=backbone, out=folder / "tuned", strip_prefix=["bert."])
    assert_loads_as_mean(model_class, folder / "tuned", [tagger])


def test_tied_head_stays_tied_without_the_prefix(folder: Path) -> None:
    config = transformers.GPT2Config(**GPT2, n_layer=1)
    backbone = save_random(transformers.GPT2Model(config), folder / "backbone")
    lm = save_random(transformers.GPT2LMHeadModel(config), folder / "lm")
    assert not merge([backbone, lm], out=folder / "out", strip_prefix=["transformer."]).warnings
    assert_loads_as_mean(transformers.GPT2LMHeadModel, folder / "out", [backbone, lm])


def test_untied_head_is_loaded_without_the_prefix_of_its_backbone(folder: Path) -> None:
    config = transformers.LlamaConfig(**BERT, tie_word_embeddings=False)
    backbone = save_random(transformers.LlamaModel(config), folder / "backbone")
    lm = save_random(transformers.LlamaForCausalLM(config), folder / "lm")
    merge([backbone, lm], out=folder / "out", strip_prefix=["model."])
    assert_loads_as_mean(transformers.LlamaForCausalLM, folder / "out", [backbone, lm])


def test_legacy_names_are_refused(folder: Path) -> None:
    """The original BERT has `LayerNorm.gamma`. transformers would load only one of the two spellings."""
    old, new = (save_random(transformers.BertModel(transformers.BertConfig(**BERT)), folder / name) for name in "ab")
    tensors = load((old / "model.safetensors").read_bytes())  # Windows cannot replace a mapped file.
    legacy = {n.replace("Norm.weight", "Norm.gamma").replace("Norm.bias", "Norm.beta"): t for n, t in tensors.items()}
    save_file(legacy, old / "model.safetensors", {"format": "pt"})
    with pytest.raises(CheckpointError, match=r"LayerNorm\.gamma"):
        merge([old, new], out=folder / "out")
    transformers.BertModel.from_pretrained(old).save_pretrained(folder / "saved again", save_original_format=False)
    merge([folder / "saved again", new], out=folder / "out")
    assert_loads_as_mean(transformers.BertModel, folder / "out", [old, new])


def test_models_of_different_depth_merge_into_the_deeper_one(folder: Path) -> None:
    model_class = transformers.GPT2LMHeadModel
    inputs = [save_random(model_class(transformers.GPT2Config(**GPT2, n_layer=n)), folder / str(n)) for n in (1, 2)]
    merge(inputs, out=folder / "out")
    assert_loads_as_mean(model_class, folder / "out", inputs)


def test_adapters_are_refused(folder: Path) -> None:
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**GPT2, n_layer=1))
    base = save_random(model, folder / "base")
    adapter = save_random(get_peft_model(model, LoraConfig(r=2, fan_in_fan_out=True)), folder / "adapter")
    weights = adapter / "adapter_model.safetensors"
    without_config = folder / "factors.safetensors"
    without_config.write_bytes(weights.read_bytes())
    cases = [([adapter], None), ([weights], None), ([base], adapter), ([adapter], base), ([without_config], base)]
    for inputs, base_option in cases:
        with pytest.raises(CheckpointError, match="Use PEFT"):
            merge(inputs, base=base_option, out=folder / "out")
        with pytest.raises(CheckpointError, match="Use PEFT"):
            preview(inputs, base=base_option)
    assert not list(folder.glob("out*"))
    (adapter / "README.md").unlink()
    with pytest.raises(CheckpointError, match="would replace the adapter"):
        merge([base], out=adapter, force=True)

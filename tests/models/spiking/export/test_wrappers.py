"""The tools that wrap a transformers model either work with the exported `storybook`, or get its own refusal."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import accelerate
import peft
import pytest
import torch
from transformers import Trainer, TrainingArguments

import spikemesh
from spikemesh.models.spiking import pretrained
from tests.models.spiking.export.conftest import TOKENS, load_model

pytestmark = pytest.mark.long

TEXTS = TOKENS[:2, :8]
ROWS: Any = [{"input_ids": row, "labels": row} for row in TEXTS]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    out = tmp_path_factory.mktemp("export") / "storybook"
    spikemesh.export_hf(Path(pretrained.__file__).with_name("storybook.safetensors"), out)
    return out


@pytest.fixture
def model(folder: Path) -> Any:
    return load_model(folder)


def assert_same(wrapped: Any, model: Any) -> None:
    assert torch.equal(wrapped(input_ids=TEXTS).logits, model(TEXTS).logits)
    options = {"input_ids": TEXTS, "max_new_tokens": 3, "do_sample": False, "num_beams": 2}
    assert torch.equal(wrapped.generate(**options), model.generate(**options))


def make_trainer(model: Any, out: Path, **options: Any) -> Trainer:
    return Trainer(model, TrainingArguments(str(out), report_to=[], use_cpu=True, **options), train_dataset=ROWS)


@pytest.mark.parametrize("memory", ["7MB", "3MB"])
def test_offloaded_model_runs_and_is_saved_again(folder: Path, model: Any, tmp_path: Path, memory: str) -> None:
    offloaded = load_model(folder, device_map="auto", max_memory={"cpu": memory})
    assert any(parameter.is_meta for parameter in offloaded.parameters())
    assert_same(offloaded, model)
    offloaded.save_pretrained(tmp_path)
    assert_same(load_model(tmp_path), model)


def test_offloading_of_every_layer(folder: Path, model: Any, tmp_path: Path) -> None:
    assert_same(accelerate.cpu_offload(load_model(folder), "cpu"), model)
    assert_same(accelerate.disk_offload(load_model(folder), tmp_path, "cpu"), model)


def test_embeddings(model: Any) -> None:
    assert model.get_input_embeddings() is model.embedding
    assert model.resize_token_embeddings(model.config.vocab_size) is model.embedding
    assert model.get_output_embeddings() is None
    for options in ({"new_num_tokens": 9000}, {"pad_to_multiple_of": 100}):
        with pytest.raises(RuntimeError, match="inference only"):
            model.resize_token_embeddings(**options)
    with pytest.raises(RuntimeError, match="inference only"):
        model.set_output_embeddings(torch.nn.Identity())


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_half_precision_never_changes_the_logits(folder: Path, model: Any, dtype: torch.dtype) -> None:
    assert_same(load_model(folder, dtype=dtype), model)
    with torch.autocast("cpu", dtype):
        logits = model(TEXTS).logits
    assert torch.equal(logits, model(TEXTS).logits)
    with pytest.raises(RuntimeError, match="needs float32"):
        model.to(dtype)(TEXTS)


def test_trainer_predicts(model: Any, tmp_path: Path) -> None:
    result: Any = make_trainer(model, tmp_path).predict(ROWS)
    assert result.metrics["test_loss"] == pytest.approx(model(TEXTS, labels=TEXTS).loss.item())


@pytest.mark.filterwarnings("ignore:.*gradient_checkpointing")
@pytest.mark.parametrize("options", [{}, {"label_smoothing_factor": 0.1}, {"gradient_checkpointing": True}])
def test_trainer_cannot_train(model: Any, tmp_path: Path, options: dict[str, Any]) -> None:
    with pytest.raises(RuntimeError, match="inference only"):
        make_trainer(model, tmp_path, **options).train()


def test_lora_runs_but_cannot_be_trained(folder: Path, model: Any, tmp_path: Path) -> None:
    config = peft.LoraConfig(task_type="CAUSAL_LM", target_modules=["embedding"])
    wrapped = peft.get_peft_model(load_model(folder), config)
    assert_same(wrapped, model)
    with pytest.raises(RuntimeError, match="inference only"):
        make_trainer(wrapped, tmp_path).train()


@pytest.mark.parametrize("method", [peft.PromptTuningConfig, peft.PrefixTuningConfig])
def test_learned_prompts_are_refused(model: Any, method: Any) -> None:
    wrapped = peft.get_peft_model(model, method(task_type="CAUSAL_LM", num_virtual_tokens=2, num_attention_heads=1))
    with pytest.raises(ValueError, match="inference only"):
        wrapped(input_ids=TEXTS)


def test_hidden_states_are_refused(model: Any) -> None:
    with pytest.raises(ValueError, match=r"Omit.*output_hidden_states"):
        model.generate(TEXTS, max_new_tokens=1, output_hidden_states=True, return_dict_in_generate=True)

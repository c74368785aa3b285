"""`SwarmCallback` and the export of LoRA adapters, on a tiny random GPT-2."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model, get_peft_model_state_dict
from safetensors.torch import load_file
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

import spikemesh
from spikemesh.errors import ModelMismatch
from tests.diloco.attached.support import LOOPBACK, Loop
from tests.ui.cli.conftest import Run

pytestmark = pytest.mark.long

TOKENS = torch.arange(256).view(64, 4) % 61


def make_base() -> GPT2LMHeadModel:
    torch.manual_seed(0)
    sizes = {"vocab_size": 64, "n_positions": 4, "n_embd": 16, "n_layer": 1, "n_head": 2}
    return GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))


def make_lora(**options: Any) -> PeftModel:
    options = {"task_type": "CAUSAL_LM", "r": 2, "target_modules": ["c_attn"], "fan_in_fan_out": True, **options}
    return get_peft_model(make_base(), LoraConfig(**options))


def train(model: torch.nn.Module, folder: Path, *, interrupt_at: int = -1, **arguments: Any) -> list[int]:
    """Train for five steps with the `Trainer`, and return the rows that it read, or press Ctrl-C at a row."""
    rows: list[int] = []

    def collate(indices: list[int]) -> dict[str, torch.Tensor]:
        if len(rows) == interrupt_at:
            raise KeyboardInterrupt
        rows.extend(indices)
        return {"input_ids": TOKENS[indices], "labels": TOKENS[indices]}

    arguments |= {"max_steps": 5, "learning_rate": 0.02, "save_strategy": "no", "logging_steps": 1, "use_cpu": True}
    trainer = Trainer(
        model,
        TrainingArguments(folder.with_name("output"), gradient_accumulation_steps=2, **arguments),
        data_collator=collate,
        train_dataset=range(len(TOKENS)),
        callbacks=[spikemesh.SwarmCallback(folder, sync_every=2, options=LOOPBACK)],
    )
    trainer.train()
    return rows


def test_identical_trainers_read_different_batches(tmp_path: Path) -> None:
    assert train(make_base(), tmp_path / "first") != train(make_base(), tmp_path / "second")
    statistics = spikemesh.open(tmp_path / "first").statistics()
    assert statistics.num_updates == 3 and 2 < statistics.worker.loss < 5
    with pytest.raises(ValueError, match="load_best_model_at_end=False"):
        train(make_base(), tmp_path / "third", load_best_model_at_end=True)


def test_trainer_that_would_repeat_the_batches_of_others_does_not_join(tmp_path: Path) -> None:
    class Rows(torch.utils.data.IterableDataset):
        def __iter__(self) -> Any:
            return ({"input_ids": row, "labels": row} for row in TOKENS)

    def join(run: str | Path, **options: Any) -> spikemesh.SwarmCallback:
        callback = spikemesh.SwarmCallback(run, buckets=[tmp_path / "bucket"], options=LOOPBACK, **options)
        arguments = TrainingArguments(tmp_path / "output", max_steps=1, save_strategy="no", use_cpu=True)
        Trainer(make_base(), arguments, train_dataset=Rows(), callbacks=[callback]).train()
        return callback

    ticket = join(tmp_path / "first").swarm.invite()
    with pytest.raises(ValueError, match="has_own_data=True"):
        join(ticket, folder=tmp_path / "second")
    assert not (tmp_path / "second").exists()
    assert len(join(ticket, folder=tmp_path / "second", has_own_data=True).swarm.run.log()) == 2


@pytest.mark.parametrize("keeps_model", [True, False])
def test_interrupted_cell_runs_again(tmp_path: Path, *, keeps_model: bool) -> None:
    model = make_base()
    with pytest.raises(KeyboardInterrupt):
        train(model, tmp_path / "run", interrupt_at=7 * 8)
    train(model if keeps_model else make_base(), tmp_path / "run")
    assert len(spikemesh.open(tmp_path / "run").log()) == 2 + 3


@pytest.mark.parametrize(
    "options",
    [{}, {"use_dora": True, "modules_to_save": ["ln_f"], "bias": "lora_only"}, {"target_modules": ["wpe", "c_fc"]}],
)
def test_lora_run_exports_an_adapter(tmp_path: Path, run: Run, options: dict[str, Any]) -> None:
    model = make_lora(**options)
    folder = tmp_path / "run"
    out = tmp_path / "adapter"
    train(model, folder)
    assert spikemesh.open(folder).statistics().num_parameters == model.get_nb_trainable_parameters()[0]
    assert not (folder / "local" / "frozen.safetensors").exists()
    assert run("export", folder, "-o", out)[0] == 0 and run("export", folder, "-o", out)[0] != 0
    assert load_file(out / "adapter_model.safetensors").keys() == get_peft_model_state_dict(model).keys()
    models = model, PeftModel.from_pretrained(make_base(), out), make_base()
    logits = [other.eval()(TOKENS).logits for other in models]
    assert torch.equal(logits[0], logits[1]) and not torch.allclose(logits[0], logits[2])


def test_adapter_with_another_scale_is_refused(tmp_path: Path) -> None:
    Loop(make_lora(lora_alpha=8)).attach(tmp_path).close()
    with pytest.raises(ModelMismatch, match="lora_alpha=8, but yours has 16"):
        Loop(make_lora(lora_alpha=16)).attach(tmp_path)

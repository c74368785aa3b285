"""Create test models with PEFT, and compare our merges with PEFT's, for the `lora_merge` benchmark.

This script runs in PEFT's environment:

    python run_peft.py make FOLDER NUM
    python run_peft.py compare FOLDER NUM

`make` writes a random Llama as `base` (bf16) and `base32` (float32), and NUM adapters of rank 16. `compare` reads our
outputs `merged32` and `stacked`. It prints JSON with the logit differences, and the fraction of bf16 weights that PEFT
restores after merging and unmerging.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM

TARGETS = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]


def make(folder: Path, count: int) -> None:
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=2000,
        hidden_size=512,
        intermediate_size=1408,
        num_hidden_layers=4,
        num_attention_heads=8,
        num_key_value_heads=4,
    )
    model = LlamaForCausalLM(config).bfloat16()
    model.save_pretrained(folder / "base")
    model.float().save_pretrained(folder / "base32")
    for index in range(count):
        lora = LoraConfig(r=16, lora_alpha=32, target_modules=TARGETS, use_rslora=index % 2 == 1)
        adapted = get_peft_model(LlamaForCausalLM(config), lora)
        for name, parameter in adapted.named_parameters():
            if "lora_B" in name:
                torch.nn.init.normal_(parameter, std=0.005)
        adapted.save_pretrained(folder / f"adapter{index}")


def load_with_adapters(folder: Path, base: str, count: int, dtype: torch.dtype) -> PeftModel:
    model = AutoModelForCausalLM.from_pretrained(folder / base, dtype=dtype)
    adapted = PeftModel.from_pretrained(model, folder / "adapter0", adapter_name="a0")
    for index in range(1, count):
        adapted.load_adapter(folder / f"adapter{index}", adapter_name=f"a{index}")
    adapted.base_model.set_adapter([f"a{index}" for index in range(count)])
    return adapted.eval()


def copy_base_weights(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    return {name: p.detach().clone() for name, p in model.named_parameters() if "base_layer" in name}


@torch.no_grad()
def compare(folder: Path, count: int) -> None:
    ids = torch.randint(0, 2000, (4, 64), generator=torch.Generator().manual_seed(1))
    adapted = load_with_adapters(folder, "base32", count, torch.float32)
    unmerged_logits = adapted(ids).logits
    our_logits = AutoModelForCausalLM.from_pretrained(folder / "merged32", dtype=torch.float32).eval()(ids).logits
    adapted.merge_adapter()
    peft_logits = adapted(ids).logits
    stacked = PeftModel.from_pretrained(
        AutoModelForCausalLM.from_pretrained(folder / "base32", dtype=torch.float32), folder / "stacked"
    )
    stacked_logits = stacked.eval()(ids).logits
    bf16_model = load_with_adapters(folder, "base", count, torch.bfloat16)
    before = copy_base_weights(bf16_model)
    bf16_model.merge_adapter()
    bf16_model.unmerge_adapter()
    after = copy_base_weights(bf16_model)
    num_restored = sum(int((before[name] == after[name]).sum()) for name in before)
    results = {
        "ours_vs_unmerged": float((our_logits - unmerged_logits).abs().max()),
        "peft_vs_unmerged": float((peft_logits - unmerged_logits).abs().max()),
        "ours_vs_peft": float((our_logits - peft_logits).abs().max()),
        "stacked_vs_unmerged": float((stacked_logits - unmerged_logits).abs().max()),
        "largest_logit": float(unmerged_logits.abs().max()),
        "restored_fraction": num_restored / sum(tensor.numel() for tensor in before.values()),
    }
    print(json.dumps(results))


if __name__ == "__main__":
    {"make": make, "compare": compare}[sys.argv[1]](Path(sys.argv[2]), int(sys.argv[3]))

"""Tiny models that are built offline. Each has its architecture's style of tokenizer."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import torch
import transformers
from tokenizers import pre_tokenizers

CONTEXT_LENGTH = 128
WORDS = ["the", "then", "other", "thin", "in", "naïve", "cafe\u0301", "日本", "12", "\n"]
TEMPLATE = (
    "{{ bos_token }}{% for turn in messages %}"
    "{% if turn.role not in ('user', 'assistant') %}{{ raise_exception('unknown role') }}{% endif %}"
    "[{{ turn.role }}] {{ turn.content }}{{ eos_token }}{% endfor %}"
)
ATTENTION = {"num_attention_heads": 2, "max_position_embeddings": CONTEXT_LENGTH}
OPTIONS: dict[str, dict[str, Any]] = {
    "llama": {**ATTENTION, "intermediate_size": 32},
    "gpt2": ATTENTION,
    "qwen2": {**ATTENTION, "intermediate_size": 32, "num_key_value_heads": 1, "tie_word_embeddings": True},
    "mamba": {"state_size": 4},
}


def make_text(num_words: int, seed: int = 0) -> str:
    return " ".join(random.Random(seed).choices(WORDS, k=num_words))


def make_chat(seed: int) -> list[dict[str, str]]:
    return [{"role": "user", "content": make_text(5, seed)}, {"role": "assistant", "content": make_text(15, -seed)}]


def write_rows(path: Path, rows: list[Any]) -> Path:
    path.write_text("".join(json.dumps({"text": row}) + "\n" for row in rows))
    return path


def make_tokenizer(kind: str, num_unused: int = 0) -> Any:
    """Llama's adds BOS and a space, Qwen's normalizes to NFC, and GPT-2's has no chat template."""
    space = "▁" if kind == "llama" else "Ġ"
    merges = [("t", "h"), ("th", "e"), ("i", "n"), (space, "the"), (space, "in")]
    if kind == "llama":
        names = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)), *"▁theinora"]
    else:
        names = ["<|endoftext|>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    names += [f"unused{number}" for number in range(num_unused)] + [left + right for left, right in merges]
    class_name = {"llama": "Llama", "gpt2": "GPT2", "qwen2": "Qwen2", "mamba": "GPTNeoX"}[kind] + "Tokenizer"
    vocab = {name: index for index, name in enumerate(names)}
    tokenizer = getattr(transformers, class_name)(vocab=vocab, merges=merges, add_bos_token=kind == "llama")
    tokenizer.chat_template = None if kind == "gpt2" else TEMPLATE
    tokenizer.backend_tokenizer.enable_truncation(8)  # Many published files have this left over.
    return tokenizer


def save_model(folder: Path, kind: str, *, num_unused: int = 0, max_shard_size: str = "1GB") -> Any:
    """Save a model in bfloat16 with its tokenizer, and return the module."""
    tokenizer = make_tokenizer(kind, num_unused)
    tokenizer.save_pretrained(folder)
    options = {"hidden_size": 16, "num_hidden_layers": 3, "vocab_size": len(tokenizer) + 5, **OPTIONS[kind]}
    config = transformers.AutoConfig.for_model(kind, bos_token_id=1, eos_token_id=tokenizer.eos_token_id, **options)
    torch.manual_seed(0)
    module = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    module.generation_config.repetition_penalty = 1.5
    module.save_pretrained(folder, max_shard_size=max_shard_size)
    return module


def edit_json(path: Path, changes: dict[str, Any]) -> None:
    path.write_text(json.dumps(json.loads(path.read_bytes()) | changes))

"""transformers is the oracle for `generate`, and an export is the model of its run."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import spikemesh
from spikemesh.models.generation import make_sampler
from spikemesh.models.loading import SavedModel
from spikemesh.run.merged_weights import read_merged_weights
from tests.models.transformers.tiny import CONTEXT_LENGTH, edit_json, make_text, save_model

pytestmark = pytest.mark.long

NUM_TOKENS = 12


def generate_tokens(module: Any, tokens: list[int]) -> list[int]:
    output = module.generate(torch.tensor([tokens]), do_sample=False, max_new_tokens=NUM_TOKENS)
    return list(output[0].tolist())


@pytest.mark.parametrize(
    ("kind", "style", "settings"),
    [
        ("llama", "llama", {"no_repeat_ngram_size": 1, "min_new_tokens": 5}),
        ("gpt2", "gpt2", {"sequence_bias": [[[7], 9.0], [[8], 8.0], [[9], 7.0]], "begin_suppress_tokens": [7]}),
        ("gemma2", "gemma", {"sequence_bias": [[[7], 9.0], [[8], 8.0]], "bad_words_ids": [[7, 7]]}),
        ("mamba", "mamba", {"sequence_bias": [[[7], 99.0]], "suppress_tokens": [7]}),
    ],
)
def test_greedy_tokens_are_those_of_the_library(kind: str, style: str, settings: Any, tmp_path: Path) -> None:
    save_model(tmp_path, kind, style=style)
    edit_json(tmp_path / "generation_config.json", settings)
    tokenizer = AutoTokenizer.from_pretrained(tmp_path)
    module = AutoModelForCausalLM.from_pretrained(tmp_path, dtype=torch.float32)
    sampler = make_sampler(SavedModel(tmp_path).load_on_cpu(), seq_len=4)
    for prompt in ["the", " the other ", make_text(12), *([] if tokenizer.encode("") else ["<|endoftext|>the"])]:
        tokens = sampler.encode_prompt(prompt.encode())
        assert tokens == tokenizer.encode(prompt)
        expected = generate_tokens(module, tokens)
        predictions = sampler.iter_logits(tokens)
        while len(tokens) < len(expected):
            tokens.append(int(next(predictions).argmax()))
        assert tokens == expected


def test_published_model_continues_a_prompt_as_in_the_library() -> None:
    repo = "EleutherAI/pythia-14m"
    tokenizer = AutoTokenizer.from_pretrained(repo)
    module = AutoModelForCausalLM.from_pretrained(repo, dtype=torch.float32)
    sampler = make_sampler(SavedModel(Path(f"hf:{repo}")).load_on_cpu(), seq_len=4)
    for prompt in ("The capital of France is", "One, two, "):
        expected = tokenizer.decode(generate_tokens(module, tokenizer.encode(prompt))).removeprefix(prompt).encode()
        assert bytes(sampler.sample(prompt.encode(), num_bytes=len(expected), temperature=0)) == expected


def test_export_is_the_model_of_its_run(tmp_path: Path) -> None:
    save_model(tmp_path / "source", "gpt2", max_shard_size="12KB")
    first = spikemesh.create(
        tmp_path / "first", init_from=tmp_path / "source", data=__file__, overrides={"train.seq_len": 16}
    )
    spikemesh.export_hf(first, tmp_path / "export")
    second = spikemesh.create(tmp_path / "second", init_from=tmp_path / "export", data=__file__)
    assert read_merged_weights(second.path).theta.tobytes() == read_merged_weights(first.path).theta.tobytes()
    assert spikemesh.evaluate(tmp_path / "export", __file__) == spikemesh.evaluate(first, __file__)
    prompt = "x" * (CONTEXT_LENGTH - 3)  # The text outgrows the model's positions.
    text = spikemesh.generate(first, prompt, num_bytes=20)
    assert text and spikemesh.generate(tmp_path / "export", prompt, num_bytes=20) == text

"""The exported model computes what `SpikingLM` does, and follows the conventions of transformers.

The models run in float64, so that rounding does not change an event.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from hypothesis import example, given
from hypothesis import strategies as st
from transformers import AutoTokenizer, pipeline

import spikemesh
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.lm.tokenizer.library import END_OF_TEXT_NAME
from spikemesh.models.spiking.export import modeling_spikemesh
from spikemesh.models.spiking.inference import Runtime
from spikemesh.models.spiking.layers import connectivity
from spikemesh.models.spiking.model import SpikingLM
from spikemesh.models.spiking.model.weights import ModelWeights
from testbed.runtime.tokenizer import TOKENIZER, VOCAB_SIZE
from tests.models.spiking.export.conftest import SOURCE, TOKENS, export_model, load_model, make_model
from tests.models.spiking.model.conftest import FULL_CONFIG, VARIANTS

pytestmark = pytest.mark.long

PROMPTS = [row[1 : 4 + 2 * index] for index, row in enumerate(TOKENS[:4])]


@pytest.fixture(scope="module")
def ours() -> SpikingLM:
    return make_model(FULL_CONFIG).double()


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return export_model(make_model(FULL_CONFIG), tmp_path_factory.mktemp("export"))


@pytest.fixture(scope="module")
def model(folder: Path) -> Any:
    return load_model(folder).double()


@pytest.fixture(scope="module")
def tokenizer(folder: Path) -> Any:
    return AutoTokenizer.from_pretrained(folder, trust_remote_code=True)


def pad(tokenizer: Any, side: str = "left") -> Any:
    return tokenizer.pad({"input_ids": [row.tolist() for row in PROMPTS]}, padding_side=side, return_tensors="pt")


@pytest.mark.parametrize("name", ["NORM_EPSILON", "COPY_WINDOW", "MAX_COPY_EXPONENT"])
def test_copied_constants(name: str) -> None:
    assert getattr(modeling_spikemesh, name) == getattr(connectivity, name)


@pytest.mark.parametrize("name", VARIANTS)
def test_logits_match(name: str, tmp_path: Path) -> None:
    ours = make_model(VARIANTS[name])
    texts = TOKENS[:3] % ours.config.vocab_size
    # The copy head finds the first repetition, but not the second one, which is a new document.
    tokens = torch.cat([texts[:, :40], texts[:, 1:24], texts[:, :24]], 1)
    model = load_model(export_model(ours, tmp_path))
    torch.testing.assert_close(model.double()(tokens).logits, ours.double()(tokens)[0])


def test_quantized_model_and_weights_outside_the_blocks(ours: SpikingLM, tmp_path: Path) -> None:
    dense = {name: array + 0.01 for name, array in ours.to_weights().to_dense().items()}
    merged = SpikingLM.from_weights(ModelWeights.from_dense(ours.config, dense))
    for file in (ours.save_pretrained(tmp_path / "a", quantize="int4"), merged.save_pretrained(tmp_path / "b")):
        spikemesh.export_hf(file, file.parent / "hf")
        expected = SpikingLM.from_pretrained(file).double()(TOKENS[:, :16])[0]
        torch.testing.assert_close(load_model(file.parent / "hf").double()(TOKENS[:, :16]).logits, expected)


def test_copy_window_slides_in_a_state_of_fixed_size(tmp_path: Path) -> None:
    ours = make_model(FULL_CONFIG.replace(num_layers=1, d_memory=0))
    ours.copy_head.decay_logit.fill_(12)
    ours.head.w_out.weight.zero_()  # Events no longer affect the logits.
    window = connectivity.COPY_WINDOW
    tokens = torch.tensor(
        [[END_OF_TEXT, *SOURCE[:period], *SOURCE[:100]][: window + 99] for period in (window, window + 1)]
    )
    model = load_model(export_model(ours, tmp_path))
    output = model(tokens)
    torch.testing.assert_close(output.logits, ours(tokens)[0], atol=1e-3, rtol=0)
    assert count_state_bytes(output.cache) == count_state_bytes(model(tokens[:, :1]).cache)


def count_state_bytes(cache: Any) -> int:
    return sum(tensor.untyped_storage().nbytes() for state in cache.states for tensor in state.values())


@pytest.mark.parametrize("side", ["left", "right"])
def test_padding_changes_neither_logits_nor_loss(model: Any, tokenizer: Any, side: str) -> None:
    batch = pad(tokenizer, side)
    output = model(**batch, labels=batch.input_ids)
    logits = [row[mask.bool()] for row, mask in zip(output.logits, batch.attention_mask, strict=True)]
    torch.testing.assert_close(logits, [model(prompt[None]).logits[0] for prompt in PROMPTS])
    expected = F.cross_entropy(torch.cat([row[:-1] for row in logits]), torch.cat([row[1:] for row in PROMPTS]))
    torch.testing.assert_close(output.loss, expected)


def test_cache_continues_a_text_and_can_be_reused(model: Any) -> None:
    cache = model(TOKENS[:, :20]).cache
    expected = model(TOKENS[:, :30]).logits[:, 20:]
    for _ in range(2):
        assert torch.equal(model(TOKENS[:, 20:30], cache=cache).logits, expected)
    inputs = {"input_ids": TOKENS[:, :30], "attention_mask": torch.ones(8, 30), "max_new_tokens": 4, "do_sample": False}
    assert torch.equal(model.generate(**inputs, cache=cache), model.generate(**inputs))


@pytest.mark.parametrize("side", ["left", "right"])
def test_generation_matches_the_c_runtime(ours: SpikingLM, model: Any, tokenizer: Any, side: str) -> None:
    """The generated text repeats its prompt and then itself, so that the rule against loops applies."""
    texts = [prompt.tolist() * 9 for prompt in PROMPTS]
    inputs = pad(tokenizer, side)
    width = inputs.input_ids.shape[1]
    output = model.generate(
        **inputs,
        max_new_tokens=24,
        prefix_allowed_tokens_fn=lambda row, tokens: [texts[row][len(tokens) - width]],
        output_logits=True,
        return_dict_in_generate=True,
    )
    runtime = Runtime(ours.to_weights())
    for prompt, text, logits in zip(PROMPTS, texts, torch.stack(output.logits, 1), strict=True):
        steps = {}
        for is_generated in (True, False):
            session = runtime.new_session()
            first = session.feed([END_OF_TEXT, *prompt.tolist()])
            steps[is_generated] = np.array(
                [first, *(session.step(token, generated=is_generated) for token in text[:23])]
            )
        np.testing.assert_allclose(logits, steps[True], atol=1e-3)
        assert np.abs(steps[True] - steps[False]).max() > 0.5


def test_generation_stops_at_the_end_of_text_and_avoids_unused_ids(model: Any) -> None:
    biases = [[[token], 200.0] for token in range(len(TOKENIZER), VOCAB_SIZE)] + [[[END_OF_TEXT], 100.0]]
    output = model.generate(TOKENS[:1, :5], max_new_tokens=9, sequence_bias=biases)
    assert output[0, 5:].tolist() == [END_OF_TEXT]


def test_generation_reads_each_token_once_with_a_state_of_fixed_size(model: Any) -> None:
    calls = []

    def record(_module: Any, _args: Any, output: Any) -> None:
        calls.append((output.logits.shape[1], count_state_bytes(output.cache)))

    with model.register_forward_hook(record):
        model.generate(TOKENS[:1, :5], max_new_tokens=30, do_sample=False)
    lengths, sizes = zip(*calls, strict=True)
    assert lengths == (5, *[1] * 29) and len(set(sizes)) == 1


@pytest.mark.parametrize("num_beams", [1, 3])
def test_search_gives_the_same_text_without_a_cache(model: Any, tokenizer: Any, num_beams: int) -> None:
    inputs = {**pad(tokenizer), "max_new_tokens": 6, "do_sample": False, "num_beams": num_beams}
    assert torch.equal(model.generate(**inputs), model.generate(**inputs, use_cache=False))


def test_pipeline_with_batches_and_an_empty_prompt(folder: Path) -> None:
    generator = pipeline("text-generation", str(folder), trust_remote_code=True)
    prompts = ["a\nb", "import é"]
    options = {"max_new_tokens": 5, "do_sample": False}
    results = generator(prompts, batch_size=2, **options)
    assert results == [generator(prompt, **options) for prompt in prompts]
    assert all(result[0]["generated_text"].startswith(prompt) for prompt, result in zip(prompts, results, strict=True))
    tokens = generator.model.generate(torch.tensor([[END_OF_TEXT]]), **options)[0].tolist()
    assert generator("", **options)[0]["generated_text"] == TOKENIZER.decode(tokens).decode(errors="replace")


@given(st.text())
@example(f"{END_OF_TEXT_NAME} the café is Ċ\r\n\0 a . b 's \ufeff")
@example("".join(map(chr, [*range(0x800), *range(0x800, 0xD800, 0x800), *range(0xE000, 0x110000, 0x1000)])))
def test_tokens_are_ours(tokenizer: Any, string: str) -> None:
    ids = tokenizer(string).input_ids
    assert ids == TOKENIZER.encode(string).tolist()
    assert tokenizer.decode([tokenizer.bos_token_id, *ids, tokenizer.pad_token_id], skip_special_tokens=True) == string


def test_text_starts_with_one_end_of_text_token_whether_or_not_it_is_passed(model: Any, tokenizer: Any) -> None:
    assert tokenizer.bos_token_id == tokenizer.eos_token_id == tokenizer.pad_token_id == END_OF_TEXT
    expected = model(TOKENS[:, :5]).logits[:, 1:]
    for count in (0, 2):
        tokens = F.pad(TOKENS[:, 1:5], (count, 0), value=END_OF_TEXT)
        assert torch.equal(model(tokens).logits[:, count:], expected)


def test_save_pretrained_round_trip(tokenizer: Any, tmp_path: Path) -> None:
    model = load_model(export_model(make_model(FULL_CONFIG), tmp_path))
    saved = tmp_path / "saved"
    model.save_pretrained(saved)
    tokenizer.save_pretrained(saved)
    assert (saved / "modeling_spikemesh.py").exists()
    assert torch.equal(load_model(saved)(TOKENS[:, :16]).logits, model(TOKENS[:, :16]).logits)
    text = f"é because\n{END_OF_TEXT_NAME}"
    assert (
        AutoTokenizer.from_pretrained(saved, trust_remote_code=True)(text).input_ids == TOKENIZER.encode(text).tolist()
    )

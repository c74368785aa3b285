"""A run's tokens and conversations are those of transformers, which is the oracle of all these tests."""

from __future__ import annotations

import json
import math
import random
from collections.abc import Callable
from functools import cache, partial
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pytest
import torch
from pyarrow import parquet
from transformers import AutoModelForCausalLM, AutoTokenizer, GenerationConfig

from spikemesh.errors import DataError, ModelMismatch
from spikemesh.lm.data import Corpus, DocumentStream, TokenizedText, sample_batch, take_spaced_pieces
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.dataset_review import check_chat_tokens
from spikemesh.lm.dataset_setup import make_run_dataset
from spikemesh.lm.tokenizer.foreign import ModelTokenizer
from spikemesh.lm.tokenizer.protocol import unmask
from spikemesh.lm.train import DevicePlan
from spikemesh.lm.train.evaluation import score_documents
from spikemesh.lm.train.step import Batch, DeviceModel
from spikemesh.models.new_run import choose_model
from tests.models.transformers.tiny import (
    CHATML_TEMPLATE,
    IMAGE_TOKEN,
    STYLES,
    edit_json,
    make_text,
    save_model,
    write_rows,
)
from tests.support.datasets import LAYOUTS, MESSAGES

pytestmark = pytest.mark.long

REAL_MODELS = ["distilbert/distilgpt2", "EleutherAI/pythia-14m"]
CHAT_STYLES = ["llama", "llama3", "gemma", "qwen2"]


class Pair(NamedTuple):
    """A model as spikemesh reads it, and its tokenizer and stop tokens as transformers does."""

    family: Any
    library: Any
    stop_tokens: set[int]


@pytest.fixture(scope="module")
def load(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Pair]:
    @cache
    def load(style: str) -> Pair:
        if style in REAL_MODELS:
            library = AutoTokenizer.from_pretrained(style)
            return Pair(choose_model(f"hf:{style}", None, {}).family, library, {library.eos_token_id})
        folder = tmp_path_factory.mktemp(style)
        save_model(folder, "llama", style=style, num_unused=70_000 if style == "mamba" else 0)
        stop_tokens = set(np.ravel(GenerationConfig.from_pretrained(folder).eos_token_id).tolist())
        return Pair(choose_model(str(folder), None, {}).family, AutoTokenizer.from_pretrained(folder), stop_tokens)

    return load


def make_chats() -> list[list[dict[str, str]]]:
    """Return conversations of one to three exchanges. Some turns are longer than the context of a block."""
    rng = random.Random(0)
    return [
        [
            {"role": role, "content": "the " + make_text(rng.choice([1, 8, 400]), rng.randrange(1000))}
            for role in ("user", "assistant") * (1 + index % 3)
        ]
        for index in range(6)
    ]


def add_marks(pair: Pair, tokens: list[int]) -> list[int]:
    """Return a document's part of the stream, given its tokens at inference. Masked tokens are negative."""
    library = pair.library
    if library.encode("a")[0] != library.bos_token_id:
        return [library.eos_token_id, *tokens]  # This ends the document before it.
    if max(tokens[-1], ~tokens[-1]) not in pair.stop_tokens:
        tokens = [*tokens, ~library.eos_token_id if tokens[-1] < 0 else library.eos_token_id]
    return [~library.bos_token_id, *tokens[1:]]


def check_stream(pair: Pair, documents: list[bytes], at_inference: list[list[int]]) -> None:
    """Check the tokens of the whole text, and those of sequences from anywhere in it."""
    expected = list(chain.from_iterable(add_marks(pair, tokens) for tokens in at_inference))
    text = TokenizedText(ConcatenatedText(documents), pair.family.tokenizer)
    assert text.read([0], 2 * len(expected)).tolist() == [2 * expected]
    assert len(text.find_offsets(0, 1)) == len(expected)

    passages = np.lib.stride_tricks.sliding_window_view(2 * expected, 30)
    for sequence in sample_batch(text, seed=0, step=0, batch_size=40, seq_len=31):
        assert (passages == sequence[2:]).all(axis=1).any()
        if expected[0] < 0:
            assert sequence[0] == expected[0] != sequence[1]
            # The model must not learn that a text starts with whatever follows this BOS.
            assert sequence[1] < 0 or sequence[1] in [tokens[1] for tokens in at_inference]


@pytest.mark.parametrize("style", [*STYLES, *REAL_MODELS])
def test_text_has_the_tokens_and_the_marks_of_inference(style: str, load: Callable[[str], Pair]) -> None:
    pair = load(style)
    texts = [make_text(num_words, seed=num_words) for num_words in (1, 5, 30, 900)] + [" a </s> b\n"]
    check_stream(pair, [text.encode() for text in texts], [pair.library(text).input_ids for text in texts])
    assert pair.family.tokenizer.stop_tokens == pair.stop_tokens


@pytest.mark.parametrize("masking", ["none", "from_prompts", "from_blocks"])
@pytest.mark.parametrize("style", CHAT_STYLES)
def test_chats_have_the_tokens_and_the_masks_of_inference(
    style: str, masking: str, load: Callable[[str], Pair]
) -> None:
    pair = load(style)
    tokenizer = pair.family.tokenizer
    template = STYLES[style][2]
    assert template
    if masking == "from_blocks":  # No stop token is known, so only the blocks can show where a turn ends.
        files = {**pair.family.files, "chat_template.jinja": template.encode()}
        tokenizer = ModelTokenizer(files, pair.family.vocab_size)
    chats = make_chats()
    at_inference = []
    for chat in chats:
        encoded = pair.library.apply_chat_template(chat, chat_template=template, return_assistant_tokens_mask=True)
        ids = np.array(encoded["input_ids"])
        at_inference.append(np.where(masking == "none" or encoded["assistant_masks"], ids, ~ids).tolist())
    documents = [tokenizer.render_chat(chat, assistant_only=masking != "none") for chat in chats]
    check_stream(pair, documents, at_inference)


def test_passages_of_a_validation_set_keep_their_masks(load: Callable[[str], Pair]) -> None:
    tokenizer = load("qwen2").family.tokenizer
    chat = [{"role": "user", "content": "1" * 5000}, {"role": "assistant", "content": "2" * 5000}]
    text = ConcatenatedText([tokenizer.render_chat(2 * chat, assistant_only=True)])
    passages = take_spaced_pieces(text, num_pieces=19, piece_bytes=1024)
    for passage in passages:
        tokens = tokenizer.encode(passage)
        for scored in (tokenizer.decode(tokens[tokens >= 0]), tokenizer.remove_prompts(passage)):
            assert (scored.count(b"1"), scored.count(b"2")) == (0, passage.count(b"2"))


def test_losses_and_gradient_count_only_the_answers(load: Callable[[str], Pair]) -> None:
    family, library, _ = load("llama")
    chat = [{"role": role, "content": make_text(4, seed)} for seed, role in enumerate(2 * ["user", "assistant"])]
    encoded = library.apply_chat_template(
        chat, chat_template=STYLES["llama"][2], return_assistant_tokens_mask=True, return_tensors="pt"
    )
    ids = encoded["input_ids"]
    num_targets = int(encoded["assistant_masks"].sum())
    module = family.build()
    nats = module(ids, labels=ids.where(encoded["assistant_masks"] == 1, -100)).loss * num_targets
    expected = torch.autograd.grad(nats / (ids.shape[1] - 1), list(module.parameters()))

    model = DeviceModel(family, module, DevicePlan(micro_batch=1))
    document = family.tokenizer.render_chat(chat, assistant_only=True)
    tokens = TokenizedText(ConcatenatedText([document]), family.tokenizer).read([0], ids.shape[1])
    model.backward(Batch(torch.from_numpy(tokens)))
    torch.testing.assert_close(model.gradients, list(expected))
    score = score_documents(model, [document], seq_len=ids.shape[1])
    assert math.isclose(score.total_nats, nats.item(), rel_tol=1e-5) and score.num_tokens == num_targets
    assert score.num_bytes == sum(len(f" {turn['content']}</s>".encode()) for turn in chat[1::2])


def test_no_sequence_starts_with_two_bos(load: Callable[[str], Pair]) -> None:
    tokenizer = load("llama").family.tokenizer
    text = TokenizedText(ConcatenatedText([b"the", b"in a", b"a"]), tokenizer)
    sequences = text.read(range(text.num_bytes), 6)
    assert sequences.shape == (8, 6) and (sequences[:, 0] == ~tokenizer.end_of_text).all()
    assert (sequences[:, 1] != ~tokenizer.end_of_text).all()


def test_token_beyond_the_embedding_is_text_and_no_template_may_write_it(
    load: Callable[[str], Pair], tmp_path: Path
) -> None:
    family, library, _ = load("gemma")
    assert library.convert_tokens_to_ids(IMAGE_TOKEN) == family.vocab_size
    assert family.tokenizer.decode(family.tokenizer.encode(f"a{IMAGE_TOKEN}a")) == f"a{IMAGE_TOKEN}a".encode()

    path = write_rows(tmp_path / "chats.jsonl", make_chats())
    check_chat_tokens(Corpus.load(path, chat_template=family.chat_template), family.tokenizer)
    template = "{% for turn in messages %}" + IMAGE_TOKEN + "{{ turn.content }}{% endfor %}"
    tokenizer = ModelTokenizer({**family.files, "chat_template.jinja": template.encode()}, family.vocab_size)
    with pytest.raises(DataError, match=f"{IMAGE_TOKEN}.*resize_token_embeddings"):
        check_chat_tokens(Corpus.load(path, chat_template=tokenizer.render_chat), tokenizer)


@pytest.mark.parametrize("has_generation_config", [False, True])
def test_export_stops_at_the_token_that_ends_documents(tmp_path: Path, has_generation_config: bool) -> None:
    source = tmp_path / "source"
    save_model(source, "llama")
    edit_json(source / "tokenizer_config.json", {"eos_token": "<sep>"})
    if not has_generation_config:
        (source / "generation_config.json").unlink()
    family = choose_model(str(source), None, {}).family
    *_, last = next(family.tokenizer.iter_blocks(b"the", 0, 99)).tokens
    out = tmp_path / "out"
    out.mkdir()
    family.export(np.zeros(family.num_parameters, np.float32), out)
    assert last != 2 and AutoModelForCausalLM.from_pretrained(out).generation_config.eos_token_id == [2, last]


@pytest.mark.parametrize("has_blocks", [False, True])
def test_answer_with_a_weight_of_zero_is_read_but_not_learned(
    load: Callable[[str], Pair], tmp_path: Path, has_blocks: bool
) -> None:
    family, library, _ = load("qwen2")
    tokenizer = family.tokenizer
    if has_blocks:
        tokenizer = ModelTokenizer({**family.files, "chat_template.jinja": CHATML_TEMPLATE.encode()}, family.vocab_size)
    turns = [("user", "a"), ("assistant", "wrong"), ("user", "no"), ("assistant", "right")]
    chat = [{"role": role, "content": text} for role, text in turns]
    masks = [{"weight": 0}, {"weight": 0.0}, {"train": False}, {"loss_mask": 0}, {"masked": True}]
    rows: list[Any] = [[chat[0], chat[1] | mask, *chat[2:]] for mask in masks]
    rows.append([{"from": role, "value": text, "weight": int(text == "right")} for role, text in turns])
    expected = library.apply_chat_template(chat)["input_ids"]
    for assistant_only in (False, True):
        template = partial(tokenizer.render_chat, assistant_only=assistant_only)
        documents = list(DocumentStream(write_rows(tmp_path / "a.jsonl", rows), chat_template=template))
        assert len(documents) == len(rows)
        for tokens in map(tokenizer.encode, documents):
            assert unmask(tokens).tolist() == expected and tokenizer.decode(tokens[tokens >= 0]) == b"right"


def test_each_layout_of_an_example_has_the_librarys_text(load: Callable[[str], Pair], tmp_path: Path) -> None:
    family, library, _ = load("qwen2")
    path = tmp_path / "a.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in LAYOUTS))
    expected = library.apply_chat_template(MESSAGES, tokenize=False).encode()
    assert list(DocumentStream(path, chat_template=family.chat_template)) == [expected] * len(LAYOUTS)


def describe_tool(name: str, argument: str) -> dict[str, Any]:
    return {"type": "function", "function": {"name": name, "parameters": {"properties": {argument: {"type": "any"}}}}}


def make_tool_row(layout: str, name: str, arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the same conversation as transformers expects it, as OpenAI stores it, or as LLaMA-Factory does."""
    tools = [describe_tool(name, *arguments)]
    if layout == "sharegpt":
        call = json.dumps({"name": name, "arguments": arguments})
        turns = [("human", "a"), ("function_call", call), ("observation", "b"), ("gpt", "c")]
        functions = json.dumps([tool["function"] for tool in tools])
        return {"text": [{"from": role, "value": value} for role, value in turns], "system": "s", "tools": functions}
    function = {"name": name, "arguments": json.dumps(arguments) if layout == "openai" else arguments}
    messages: list[dict[str, Any]] = [
        {"role": "system", "content": "s"},
        {"role": "user", "content": "a"},
        {"role": "assistant", "tool_calls": [{"type": "function", "function": function}]},
        {"role": "tool", "content": "b"},
        {"role": "assistant", "content": "c"},
    ]
    if layout == "openai":
        for message in messages:
            message["content"] = [{"type": "text", "text": message["content"]}] if "content" in message else None
    return {"text": messages, "tools": tools}


@pytest.mark.parametrize("suffix", [".jsonl", ".parquet"])
@pytest.mark.parametrize("layout", ["transformers", "openai", "sharegpt"])
def test_chats_with_tools_are_unchanged(layout: str, suffix: str, load: Callable[[str], Pair], tmp_path: Path) -> None:
    family, library, _ = load("qwen2")
    calls: list[Any] = [("add", {"a": 1}), ("weather", {"city": "Oslo"})]
    if suffix == ".jsonl":
        calls.append(("reset", {"to": None}))
    rows = [make_tool_row(layout, *call) for call in calls]
    path = tmp_path / f"chats{suffix}"
    if suffix == ".jsonl":
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    else:
        parquet.write_table(pa.Table.from_pylist(rows), path)
    originals = [make_tool_row("transformers", *call) for call in calls]
    expected = [library.apply_chat_template(row["text"], row["tools"], tokenize=False).encode() for row in originals]
    assert list(DocumentStream(path, chat_template=family.chat_template)) == expected
    with pytest.raises(DataError, match="leaves out the tool 'add'"):
        DocumentStream(path, chat_template=load("gemma").family.chat_template)


def test_rejected_rows_are_skipped_and_counted(load: Callable[[str], Pair], tmp_path: Path) -> None:
    template = partial(load("llama").family.tokenizer.render_chat, assistant_only=True)
    good = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]
    for rejected, reason in [
        ([{"role": "narrator", "content": "c"}], "unknown role"),
        (good[:1], "no answer"),
        ([{"from": "function_call", "value": "add(1)"}], "not JSON"),
    ]:
        path = write_rows(tmp_path / "chats.jsonl", [good, rejected, "plain"])
        stream = DocumentStream(path, chat_template=template)
        assert len(list(stream)) == 2 and reason in stream.skipped[path.name]


def test_answers_are_never_guessed(load: Callable[[str], Pair], tmp_path: Path) -> None:
    family = load("llama").family
    # Like some real templates, this one renders a turn differently once later ones follow.
    template = b"{% for turn in messages %}{{ turn.content }}{{ '!' if loop.last }}</s>{% endfor %}"
    tokenizer = ModelTokenizer({**family.files, "chat_template.jinja": template}, family.vocab_size)
    assert "{% generation %}" in str(tokenizer.render_chat(make_chats()[0], assistant_only=True))
    save_model(tmp_path, "gpt2")
    with pytest.raises(ModelMismatch, match="needs a chat template"):
        choose_model(str(tmp_path), None, {"model.assistant_only_loss": True})


@pytest.mark.parametrize("style", ["llama", "gpt2", "qwen2", "mamba"])
def test_tokens_equal_the_librarys_wherever_reading_starts(style: str, load: Callable[[str], Pair]) -> None:
    family, library, _ = load(style)
    tokenizer = family.tokenizer
    document = library.eos_token.join(make_text(20, seed) for seed in range(30))
    data = document.encode()
    expected = library.encode(document, add_special_tokens=False)
    assert tokenizer.encode(data).tolist() == expected
    assert (max(expected) > 1 << 16) == (style == "mamba")
    expected += [library.eos_token_id] * tokenizer.has_bos
    assert [token for block in tokenizer.iter_blocks(data, 0, 37) for token in block.tokens] == expected
    for start in range(1000, 1020):
        tokens = next(tokenizer.iter_blocks(data, start, len(data))).tokens.tolist()
        assert tokens == expected[-len(tokens) :]

    # Offsets do not drift, although the sizes of the tokens do not add up to that of the text.
    text = TokenizedText(ConcatenatedText([data, data]), tokenizer)
    offsets = text.find_offsets(0, 1)
    assert offsets[len(expected) + 1] == len(data)
    is_in = np.array([tokenizer.decode([token]) == b" in" for token in [-1, *expected] * 2])
    assert {(2 * data)[offset : offset + 3] for offset in offsets[is_in]} == {b" in"}

    assert tokenizer.decode(tokenizer.encode(" naïve 日本")) == " naïve 日本".encode()
    assert tokenizer.encode(b"a\xffb").tolist() == tokenizer.encode("a\ufffdb").tolist()
    assert len(tokenizer.encode("")) == 0


@pytest.mark.parametrize("num_rows", [1, 100])
def test_small_dataset_keeps_its_conversations_whole(tmp_path: Path, num_rows: int) -> None:
    rows = [[{"role": "user", "content": f"question {index} " * 20}] for index in range(num_rows)]
    path = write_rows(tmp_path / "chats.jsonl", rows)
    corpus = Corpus.load(path, chat_template=lambda messages, tools: f"<s>{messages[0]['content']}</s>".encode())
    texts = [*corpus.train_text.documents, *corpus.held_out_text.documents]
    assert len(texts) == num_rows
    assert all(text.startswith(b"<s>") and text.endswith(b"</s>") for text in texts)
    assert bool(corpus.held_out) == (num_rows == 100)
    assert make_run_dataset(corpus).description

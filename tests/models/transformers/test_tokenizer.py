"""A run's tokens and conversations are those of `AutoTokenizer`."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from transformers import AutoTokenizer

from spikemesh.errors import DataError
from spikemesh.lm.data import Corpus, DocumentStream, TokenizedText
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.dataset_setup import make_run_dataset
from spikemesh.models.new_run import choose_model
from tests.models.transformers.tiny import OPTIONS, make_text, save_model, write_rows

pytestmark = pytest.mark.long


@pytest.mark.parametrize("kind", OPTIONS)
def test_tokens_equal_the_librarys_wherever_reading_starts(kind: str, tmp_path: Path) -> None:
    save_model(tmp_path, kind, num_unused=70_000 if kind == "qwen2" else 0)
    tokenizer = choose_model(str(tmp_path), None, {}).family.tokenizer
    library = AutoTokenizer.from_pretrained(tmp_path)
    assert tokenizer.end_of_text == (library.bos_token_id if kind == "llama" else library.eos_token_id)
    assert library.eos_token_id in tokenizer.stop_tokens
    document = library.eos_token.join(make_text(20, seed) for seed in range(30))
    data = document.encode()
    expected = library.encode(document, add_special_tokens=False)
    assert tokenizer.encode(data).tolist() == expected
    assert (max(expected) > 1 << 16) == (kind == "qwen2")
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


def test_layouts_of_conversations_and_rejected_rows(tmp_path: Path) -> None:
    save_model(tmp_path, "llama")
    template = choose_model(str(tmp_path), None, {}).family.chat_template
    parts = [{"type": "text", "text": "b"}]
    openai = [{"role": "user", "content": "a"}, {"role": "assistant", "content": parts, "tool_calls": None}]
    sharegpt = [{"from": "human", "value": "a"}, {"from": "gpt", "value": "b"}]
    rejected = [{"role": "narrator", "content": "c"}]
    path = write_rows(tmp_path / "chats.jsonl", [openai, rejected, sharegpt, "plain"])
    stream = DocumentStream(path, chat_template=template)
    assert list(stream) == [b"[user] a</s>[assistant] b</s>"] * 2 + [b"plain"]
    assert "unknown role" in stream.skipped[path.name]
    with pytest.raises(DataError, match="chat template rejects"):
        DocumentStream(write_rows(path, [openai, rejected, rejected]), chat_template=template)


@pytest.mark.parametrize("num_rows", [1, 100])
def test_small_dataset_keeps_its_conversations_whole(tmp_path: Path, num_rows: int) -> None:
    rows = [[{"role": "user", "content": f"question {index} " * 20}] for index in range(num_rows)]
    path = write_rows(tmp_path / "chats.jsonl", rows)
    corpus = Corpus.load(path, chat_template=lambda messages: f"<s>{messages[0]['content']}</s>".encode())
    texts = [*corpus.train_text.documents, *corpus.held_out_text.documents]
    assert len(texts) == num_rows
    assert all(text.startswith(b"<s>") and text.endswith(b"</s>") for text in texts)
    assert bool(corpus.held_out) == (num_rows == 100)
    assert make_run_dataset(corpus).description

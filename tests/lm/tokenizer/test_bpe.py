"""Tests of the encoder in the C runtime, and of the validation of merges from a peer or a file."""

from __future__ import annotations

import base64
import json
from itertools import islice, product
from pathlib import Path

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from spikemesh.errors import InvalidData
from spikemesh.kernels import native
from spikemesh.lm.registry import read_family
from spikemesh.lm.tokenizer import BYTE_VOCAB_SIZE, END_OF_TEXT, MAX_VOCAB_SIZE, Tokenizer, parse_tokenizer
from spikemesh.lm.tokenizer.bpe import MAX_TOKEN_BYTES
from spikemesh.models.loading import ARCHITECTURE
from spikemesh.models.spiking.inference import Runtime
from spikemesh.models.spiking.model import MODEL_KEY, ModelConfig, read_model_file, write_model_file
from spikemesh.models.spiking.model.runtime_file import find_runtime_file
from spikemesh.swarm.codec import decode_genesis, encode_genesis, read_metadata, view_weights, write_tensors
from spikemesh.swarm.crdt import Genesis
from testbed.runtime.tokenizer import TOKENIZER
from tests.lm.tokenizer.strategies import any_bytes, tokenizers
from tests.models.spiking.model.conftest import FULL_CONFIG
from tests.models.spiking.model.test_file_format import make_weights
from tests.swarm.codec.examples import GENESIS

MAX_WORD_BYTES = 129


@given(st.data(), any_bytes)
def test_any_bytes_decode_to_themselves(data: st.DataObject, text: bytes) -> None:
    tokenizer = data.draw(tokenizers(text))
    tokens = tokenizer.encode(text)
    assert tokenizer.decode(tokens.tolist()) == text
    assert tokenizer.count_bytes(tokens) == len(text)
    assert END_OF_TEXT not in tokens


@given(any_bytes)
@example(bytes(range(256)))
def test_tokens_without_merges_are_the_bytes(text: bytes) -> None:
    assert Tokenizer().encode(text).tolist() == list(text)


@given(st.data(), any_bytes, st.integers(1, 150))
def test_encoding_in_blocks_gives_the_same_tokens(data: st.DataObject, text: bytes, block_bytes: int) -> None:
    tokenizer = data.draw(tokenizers(text))
    assert np.concatenate([*tokenizer.iter_encode(text, block_bytes)]).tolist() == tokenizer.encode(text).tolist()


@pytest.mark.parametrize("unit", [b"a", b"7", b" ", b"-", b"\x80", b"\xff", "語".encode(), "😀".encode()])
def test_words_are_bounded(unit: bytes) -> None:
    """The time to encode a word grows with the square of its length, and `iter_encode` holds back the last word."""
    text = unit * 5000
    assert len(text) - native.measure_complete_words(text) <= MAX_WORD_BYTES


def test_earliest_merge_wins_and_applies_from_the_left() -> None:
    a, b, c = b"abc"
    assert Tokenizer([(b, c), (a, b)]).encode("abc").tolist() == [a, 257]
    assert Tokenizer([(a, b), (b, c)]).encode("abc").tolist() == [257, c]
    assert Tokenizer([(a, a)]).encode("aaa").tolist() == [257, a]


def test_end_of_text_and_unused_ids_have_no_bytes() -> None:
    tokens = [END_OF_TEXT, ord("a"), len(TOKENIZER), MAX_VOCAB_SIZE - 1]
    assert TOKENIZER.decode(tokens) == b"a" and TOKENIZER.count_bytes(np.array(tokens)) == 1


def pack(merges: list[tuple[int, int]]) -> str:
    return base64.b64encode(np.array(merges, "<u2").tobytes()).decode()


def double(count: int) -> list[tuple[int, int]]:
    """Return merges whose last token has 2**count bytes."""
    return [(97, 97), *((token, token) for token in range(BYTE_VOCAB_SIZE, BYTE_VOCAB_SIZE + count - 1))]


HOSTILE_MERGES = {
    "itself": pack([(257, 97)]),
    "a cycle": pack([(258, 97), (257, 97)]),
    "an unknown token": pack([(97, 65_535)]),
    "the end of text": pack([(97, END_OF_TEXT)]),
    "a repeated merge": pack([(97, 98), (97, 98)]),
    "the same bytes twice": pack([(97, 97), (257, 97), (97, 257)]),
    "one byte too long": pack([*double(5), (261, 97)]),
    "a terabyte": pack(double(40)),
    "too many": pack(list(product(range(256), repeat=2))),
    "half a merge": "YQA=",
    "not base64": "YQBi*A==",
    "not ASCII": "YQBiéA==",
    "not canonical": "YQBiAB==",
}


def make_run(config: ModelConfig) -> Genesis:
    tensors = config.layout.tensor_specs()
    return replace(GENESIS, architecture=ARCHITECTURE, model=config.to_dict(), tensors=tensors, local_tensors=())


def test_longest_token_is_accepted() -> None:
    assert parse_tokenizer(pack(double(5))).encode("a" * MAX_TOKEN_BYTES).tolist() == [261]


@pytest.mark.parametrize("merges", HOSTILE_MERGES.values(), ids=HOSTILE_MERGES)
def test_hostile_merges_are_refused(merges: str, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="merge"):
        parse_tokenizer(merges)

    values = FULL_CONFIG.to_dict() | {"merges": merges}
    with pytest.raises(InvalidData, match="merge"):
        read_family(decode_genesis(encode_genesis(replace(make_run(FULL_CONFIG), model=values))))

    path = tmp_path / "model"
    write_model_file(path, make_weights(FULL_CONFIG))
    data = path.read_bytes()
    path.write_bytes(write_tensors(view_weights(data), read_metadata(data) | {MODEL_KEY: json.dumps(values)}))
    with pytest.raises(InvalidData, match=r"usable model.*merge") as caught:
        read_model_file(path)
    assert len(str(caught.value)) < 1000


def test_largest_vocabulary_survives_a_genesis_and_a_model_file(tmp_path: Path) -> None:
    tokenizer = Tokenizer(islice(product(range(256), repeat=2), MAX_VOCAB_SIZE - BYTE_VOCAB_SIZE))
    config = ModelConfig(vocab_size=MAX_VOCAB_SIZE, merges=tokenizer.to_base64(), d_model=4, d_ff=4)
    deepest = config.replace(num_layers=512, d_memory=32)
    assert read_family(decode_genesis(encode_genesis(make_run(deepest)))).config == deepest

    write_model_file(tmp_path / "model", make_weights(config))
    weights = read_model_file(tmp_path / "model")
    assert weights.config == config and find_runtime_file(weights) is not None
    tokens = weights.config.tokenizer.encode(tokenizer.token_bytes[-1])
    assert tokens.tolist() == [MAX_VOCAB_SIZE - 1]
    assert np.isfinite(Runtime(weights).new_session().feed(tokens)).all()

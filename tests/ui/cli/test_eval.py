"""Tests for `spikemesh eval` and `spikemesh.evaluate` (case R3)."""

from __future__ import annotations

import argparse
import gzip
import json
import math
import tracemalloc
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
import torch
from pyarrow import parquet

import spikemesh
from spikemesh.errors import DataError
from spikemesh.lm.data import DocumentStream, corpus, formats
from spikemesh.lm.data.decoding import plain_text
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.lm.train import evaluate_loss
from spikemesh.models.evaluation import Evaluation
from spikemesh.models.loading import SavedModel, read_model
from spikemesh.models.spiking.inference import Runtime, score_documents
from spikemesh.models.spiking.inference.runtime import Session
from spikemesh.models.spiking.model import ModelConfig, initialize
from spikemesh.utils.units import nats_to_bits
from testbed.machine import ODD_LETTER
from testbed.runtime.handmade import TOKENIZER, WITH_MERGES
from tests.ui.cli.conftest import Run

TEXT = Path(argparse.__file__).read_bytes()[:20_000]


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    config = ModelConfig(d_model=32, d_ff=32, embedding_divisor=2, **WITH_MERGES)
    module = initialize(config, np.frombuffer(TEXT[:1024], np.uint8).reshape(16, 64).astype(np.int64), seed=1)
    generator = torch.Generator().manual_seed(0)
    for parameter in module.parameters():
        parameter.data += 0.1 * torch.randn(parameter.shape, generator=generator)
    return module.save_pretrained(tmp_path_factory.mktemp("model"))


def write_rows(path: Path, rows: list[str]) -> Path:
    path.write_text("".join(json.dumps({"body": row}) + "\n" for row in rows))
    return path


def test_loss_equals_that_of_the_torch_model(model: Path, tmp_path: Path) -> None:
    texts = [TEXT[:600], TEXT[5000:5300]]
    module = SavedModel(model).load_on_cpu()
    total_nats = 0.0
    for number, text in enumerate(texts):
        (tmp_path / f"{number}.txt").write_bytes(text)
        tokens = np.array([[END_OF_TEXT, *TOKENIZER.encode(text)]])
        total_nats += evaluate_loss(module, tokens) * len(text)
    result = spikemesh.evaluate(model, tmp_path)
    num_words = sum(len(text.split()) for text in texts)
    assert (result.num_bytes, result.num_words, result.num_documents) == (900, num_words, 2)
    assert result.num_tokens == sum(len(TOKENIZER.encode(text)) for text in texts) < 900
    assert result.bits_per_byte == pytest.approx(nats_to_bits(total_nats / 900), rel=1e-5)
    assert math.log(result.word_perplexity) == pytest.approx(total_nats / num_words, rel=1e-5)


def test_documents_are_scored_independently(model: Path) -> None:
    runtime = Runtime(read_model(model))
    texts = [TEXT[:3000], *(TEXT[99 * n : 102 * n + 1] for n in range(70))]
    alone = [score_documents(runtime, [text]) for text in texts]
    together = score_documents(runtime, texts)
    assert together.total_nats == pytest.approx(sum(score.total_nats for score in alone), rel=1e-12)
    assert (together.num_bytes, together.num_words) == (sum(map(len, texts)), sum(len(t.split()) for t in texts))


def test_all_formats_give_the_same_result_and_keep_duplicates(run: Run, model: Path, tmp_path: Path) -> None:
    rows = ["one two", "é", "one two"]
    jsonl = write_rows(tmp_path / "a.jsonl", rows)
    (tmp_path / "a.jsonl.gz").write_bytes(gzip.compress(jsonl.read_bytes()))
    parquet.write_table(pa.table({"body": rows}), tmp_path / "a.parquet")
    (output,) = {run("eval", model, "--data", path, "--column", "body", "--json")[1] for path in tmp_path.glob("a.*")}
    assert json.loads(output)["num_bytes"] == 16 and json.loads(output)["num_documents"] == 3
    assert all(f" {field}: " in str(Evaluation.__doc__) for field in json.loads(output))
    code, _, err = run("eval", model, "--data", jsonl)
    assert code == 8 and "--column" in err


def test_repeated_column_reads_all_of_them(run: Run, model: Path, tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_bytes(b"id;Frage;Antwort\r\n1;one, two;three\r\n")
    (tmp_path / "a.txt").write_bytes(b"one, two\r\n\r\nthree")
    table = run("eval", model, "--data", tmp_path / "a.csv", "--column", "Frage", "--column", "Antwort", "--json")[1]
    assert table == run("eval", model, "--data", tmp_path / "a.txt", "--json")[1]
    assert json.loads(table)["num_bytes"] == len("one, two\n\nthree")


def test_output_and_skipped_files(run: Run, model: Path, tmp_path: Path) -> None:
    (tmp_path / f"x{ODD_LETTER}.bin").write_bytes(bytes(100))
    assert run("eval", model, "--data", tmp_path)[0] == run("eval", model, "--data", tmp_path / "nowhere")[0] == 8
    (tmp_path / "text").write_bytes(b"".join(TEXT.split())[:1500])
    code, out, err = run("eval", model, "--data", tmp_path)
    assert code == 0 and "binary data" in err and "1,500 in 1 document" in out and "perplexity  undefined" in out
    exact = json.loads(run("eval", model, "--data", tmp_path, "--json")[1])
    rounded = spikemesh.evaluate(model, tmp_path, quantize="int8")
    assert f"{exact['bits_per_byte']:.4f}" in out and exact["word_perplexity"] is None and len(exact["skipped"]) == 1
    assert 0 < abs(exact["bits_per_byte"] - rounded.bits_per_byte) < 0.5


def test_score_without_the_misencoded_rows_must_be_asked_for(
    run: Run, model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "a.csv"
    path.write_text("text\none\ntwo\nJörg\n", "cp1252")
    code, out, err = run("eval", model, "--data", path)
    assert (code, out) == (8, "") and "a.csv: line 4: not UTF-8" in err and "--accept-data" in err
    code, out, err = run("eval", model, "--data", path, "--accept-data")
    assert code == 0 and "in 2 documents" in out and "not UTF-8" in err

    # The sample of a large dataset can miss the row.
    monkeypatch.setattr(corpus, "_read_sample", lambda *_: corpus._Sample([], 6))
    with pytest.raises(DataError, match="line 4: not UTF-8"):
        spikemesh.evaluate(model, path)


def test_device_must_exist_and_suit_the_model(run: Run, model: Path, tmp_path: Path) -> None:
    (tmp_path / "text").write_bytes(TEXT[:100])
    code, _, err = run("eval", model, "--data", tmp_path, "--device", "gpu")
    assert code == 2 and "cuda" in err
    with pytest.raises(ValueError, match="only on the CPU"):
        spikemesh.evaluate(model, tmp_path, quantize="int8", device="cuda")


@pytest.mark.long
def test_memory_does_not_grow_with_the_data(model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(formats, "READ_BYTES", 16_384)
    for name in ("SEGMENT_BYTES", "MAX_LINE_REST_BYTES"):
        monkeypatch.setattr(plain_text, name, 16_384)
    # tracemalloc does not see into the C runtime, so leaving it out only saves time.
    monkeypatch.setattr(Session, "score", lambda self, tokens: 0.0)
    runtime = Runtime(read_model(model))

    def measure_peak_bytes(file_bytes: int) -> int:
        row = "abc " * 250
        rows = [row] * (file_bytes // len(row))
        write_rows(tmp_path / "rows.jsonl", rows)
        (tmp_path / "long.txt").write_text("".join(rows))
        documents = DocumentStream(tmp_path, "body")  # This reads a sample, whose size has a limit of its own.
        tracemalloc.start()
        try:
            assert score_documents(runtime, documents).num_bytes == 2 * file_bytes
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    # The peak of the whole process varies by tens of kilobytes, so a file must be far larger than that.
    small = 100_000
    large = 700_000
    assert measure_peak_bytes(large) - measure_peak_bytes(small) < 0.5 * (large - small)

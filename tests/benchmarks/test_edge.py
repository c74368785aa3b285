"""The timers and the GGUF files are right, and the comparison is fair to llama.cpp. No test compiles llama.cpp."""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
import pytest
import torch
from gguf import GGMLQuantizationType as GGMLType

from benchmarks.edge.parts.bandwidth import LOOPS
from benchmarks.edge.parts.shipped import CHUNK_TOKENS, score_in_runtime, score_in_torch
from benchmarks.edge.parts.timing import build_runtime_timer, build_timer, compute_text_speeds, start_timer
from benchmarks.model.ladder_parts.gguf_file import read_gguf, write_gguf
from benchmarks.model.ladder_parts.llama_cpp import require_vector_instructions
from benchmarks.model.ladder_parts.speed import Point, choose_fastest
from benchmarks.model.support.baselines import Shape, Transformer
from spikemesh.models.spiking.model import ModelConfig, SpikingLM, initialize
from tests.support.tokenizer import TOKENIZER, VOCAB_SIZE

pytestmark = pytest.mark.long

TEXT = Path(argparse.__file__).read_bytes()
TOKENS = TOKENIZER.encode(TEXT[:500])
SHAPE = Shape(width=64, hidden=96, num_layers=2, qk_norm=True)


@pytest.fixture(scope="module")
def model() -> SpikingLM:
    config = ModelConfig(vocab_size=VOCAB_SIZE, merges=TOKENIZER.to_base64(), d_model=64, d_ff=64)
    return initialize(config, TOKENS[None], seed=0)


@pytest.mark.parametrize(
    ("our_loss", "rival"), [(1.9, "fastest"), (1.7, "fast"), (1.69, "best"), (1.6, "best"), (1.5, "best")]
)
def test_the_rival_is_the_fastest_file_that_is_as_good_or_else_the_best(our_loss: float, rival: str) -> None:
    theirs = [
        Point("slow", 1.65, [1]),
        Point("equal_but_slower", 1.6, [1]),
        Point("best", 1.6, [2, 2, 100]),
        Point("fast", 1.7, [3]),
        Point("fastest", 1.8, [4]),
    ]
    assert choose_fastest(theirs, our_loss).name == rival


def test_a_build_without_the_cpus_vector_instructions_is_refused() -> None:
    info = "CPU : SSE3 = 1 | AVX = 1 | AVX2 = 1 | FMA = 1 | AVX512_VNNI = 1"
    require_vector_instructions(info, ["sse2", "avx", "avx2", "fma"])
    with pytest.raises(SystemExit, match="without AVX512,"):
        require_vector_instructions(info, ["avx", "avx2", "avx512f"])
    with pytest.raises(SystemExit, match="without AVX2,"):
        require_vector_instructions(info.replace("AVX2 = 1", "AVX2 = 0"), ["avx", "avx2"])
    with pytest.raises(SystemExit, match="cannot be checked"):
        require_vector_instructions(info, [])


@pytest.mark.parametrize(
    ("ggml_type", "min_error", "max_error"),
    [(GGMLType.F32, 0, 0), (GGMLType.Q8_0, 0.001, 0.01), (GGMLType.Q4_0, 0.02, 0.1)],
)
@torch.no_grad()
def test_a_gguf_file_keeps_every_weight_within_its_rounding(
    tmp_path: Path, ggml_type: GGMLType, min_error: float, max_error: float
) -> None:
    model = Transformer(SHAPE)
    for values in model.parameters():
        values.uniform_(-1, 1)
    write_gguf(tmp_path / "model.gguf", model, ggml_type, context_length=256)
    pairs = zip(model.parameters(), read_gguf(tmp_path / "model.gguf", SHAPE).parameters(), strict=True)
    errors = [float((written - read).norm() / written.norm()) for written, read in pairs]
    assert min_error <= max(errors) <= max_error


def test_every_memory_loop_reads_its_whole_buffer_once_per_step(tmp_path: Path) -> None:
    program = build_timer("memory", tmp_path)
    for loop in LOOPS.values():
        with start_timer([program, str(1 << 21), *map(str, loop)]) as timer:
            assert timer.take_turn(TOKENS[:5], num_untimed=2).num_bytes_read == 3 << 21


@torch.no_grad()
def test_the_runtimes_timer_reads_on_from_turn_to_turn(model: SpikingLM, tmp_path: Path) -> None:
    tokens = TOKENIZER.encode("it is in the")
    with start_timer([build_runtime_timer(tmp_path), model.save_pretrained(tmp_path)]) as timer:
        timer.take_turn(tokens[:-2])
        turn = timer.take_turn(tokens[-2:], num_untimed=1, num_logits=VOCAB_SIZE)
    logits, _ = model(torch.from_numpy(tokens[None]))
    np.testing.assert_allclose(turn.last_logits, logits[0, -1], atol=1e-3)
    assert compute_text_speeds([turn], TOKENIZER) == pytest.approx([len(" the") * turn.steps_per_s])
    assert turn.num_bytes_read == 4 * turn.num_operations > 0
    assert turn.num_operations <= model.config.layout.num_synapses


def test_scoring_in_chunks_in_torch_agrees_with_the_runtime(model: SpikingLM, tmp_path: Path) -> None:
    path = model.save_pretrained(tmp_path)
    documents = [TEXT[:100], TEXT[: 2 * CHUNK_TOKENS]]
    assert score_in_torch(path, documents) == pytest.approx(score_in_runtime(path, documents), abs=0.002)

"""The `edge` benchmark is fair to llama.cpp, and its files and timers are right. No test compiles llama.cpp."""

from __future__ import annotations

import argparse
import itertools
import time
from dataclasses import asdict, replace
from pathlib import Path

import gguf
import numpy as np
import pytest
import torch
from gguf import GGMLQuantizationType as GGMLType

from benchmarks.common import cache
from benchmarks.edge.parts.bandwidth import LOOPS
from benchmarks.edge.parts.comparison import Point, choose_rival
from benchmarks.edge.parts.gguf_file import read_gguf, write_gguf
from benchmarks.edge.parts.llama_cpp import require_vector_instructions
from benchmarks.edge.parts.timing import build_runtime_timer, build_timer, start_timer
from benchmarks.edge.parts.training import OURS, RECIPES, THEIRS, Candidate, TimedTraining
from benchmarks.model.quality.corpora import Books, WikiText
from benchmarks.model.quality.measurement import Experiment
from benchmarks.model.quality.recipes import Recipe, SpikingRecipe
from benchmarks.model.quality.transformer import AidedTransformer
from benchmarks.model.quality.tuning import STARTS, find_best, tune
from benchmarks.model.support.baselines import Shape, Transformer
from spikemesh.lm.model import ModelConfig, Role, initialize, write_model_file

pytestmark = pytest.mark.long

TEXT = Path(argparse.__file__).read_bytes()
SHAPE = Shape(width=64, hidden=96, num_layers=2)
TINY = replace(STARTS["aided"], size=60_000, num_layers=1)


@pytest.mark.parametrize("name", RECIPES)
def test_models_have_their_size_and_widths_that_are_multiples_of_32(name: str) -> None:
    recipe = RECIPES[name]
    if isinstance(recipe, SpikingRecipe):
        layout = recipe.spiking_config.layout
        count = layout.num_parameters
        widths = [matrix.fan_out for matrix in layout.matrices.values() if matrix.role is not Role.MEMORY]
    else:
        shape = recipe.transformer_shape
        count = sum(values.numel() for values in AidedTransformer(recipe).parameters())
        widths = [shape.width, shape.hidden, shape.width // shape.num_heads]
    assert count == pytest.approx(recipe.size, rel=0.03)
    assert all(width % 32 == 0 for width in widths)


def test_the_transformer_has_its_tuned_recipe_and_our_aids() -> None:
    def load_loss(recipe: Recipe) -> float:
        experiment = Experiment(recipe, WikiText(Path()), Path())
        return cache.load_cached("wikitext", f"{experiment.name}.valid", experiment.inputs)["bits_per_byte"]

    assert asdict(THEIRS) == asdict(find_best(tune("aided", load_loss)).recipe)
    assert THEIRS.aids == OURS.aids


def test_the_schedule_ends_with_the_budget_across_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "process_time", itertools.count().__next__)  # Every step takes one second.
    rates = []
    step_optimizer = TimedTraining._step_optimizer
    monkeypatch.setattr(TimedTraining, "_step_optimizer", lambda self, lr: (rates.append(lr), step_optimizer(self, lr)))
    text = np.frombuffer(TEXT, np.uint8)
    interrupted = TimedTraining(TINY, text, budget_s=10)
    for _ in range(4):
        interrupted.step()
    interrupted.save(tmp_path / "checkpoint")
    resumed = TimedTraining(TINY, text, budget_s=10)
    resumed.run(tmp_path / "checkpoint")
    assert len(resumed.losses) == 10
    assert max(rates) > 0.9 * TINY.learning_rate
    assert rates[-1] < 0.1 * TINY.learning_rate


def test_cached_losses_hold_only_for_their_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "RESULTS", tmp_path / "results")
    monkeypatch.setattr(Books, "read_chapters", lambda self, split: [TEXT.decode()])
    monkeypatch.setitem(RECIPES, "tiny", replace(THEIRS, size=150_000, num_layers=1))
    candidate = Candidate(name="tiny", books=Books(Path()), folder=tmp_path / "a", budget_s=1e-6, num_test_bytes=300)
    first = candidate.measure()
    assert first["bits_per_byte"]["Q8_0"] != first["bits_per_byte"]["Q4_0"]

    monkeypatch.setattr(Candidate, "_score", lambda *_: 0.0)
    assert candidate.measure()["bits_per_byte"] == first["bits_per_byte"]
    monkeypatch.setattr(Books, "read_chapters", lambda self, split: [TEXT.decode().upper()])
    assert replace(candidate, folder=tmp_path / "b").measure()["bits_per_byte"] == {"Q8_0": 0, "Q4_0": 0}


@pytest.mark.parametrize(
    ("our_loss", "rival"), [(1.9, "fastest"), (1.7, "fast"), (1.69, "best"), (1.6, "best"), (1.5, "best")]
)
def test_the_rival_is_the_fastest_file_that_is_as_good_or_else_the_best(our_loss: float, rival: str) -> None:
    theirs = [
        Point("slow", "Q8_0", 1.65, [1]),
        Point("equal_but_slower", "Q8_0", 1.6, [1]),
        Point("best", "Q8_0", 1.6, [2, 2, 100]),
        Point("fast", "Q8_0", 1.7, [3]),
        Point("fastest", "Q8_0", 1.8, [4]),
    ]
    assert choose_rival(our_loss, theirs).model == rival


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
    model = Transformer(SHAPE, seed=1)
    for values in model.parameters():
        values.uniform_(-1, 1)
    write_gguf(tmp_path / "model.gguf", model, SHAPE, ggml_type, context_length=256)
    pairs = zip(model.parameters(), read_gguf(tmp_path / "model.gguf", SHAPE).parameters(), strict=True)
    errors = [float((written - read).norm() / written.norm()) for written, read in pairs]
    assert min_error <= max(errors) <= max_error


@torch.no_grad()
def test_rotating_neighbors_of_the_files_queries_and_keys_gives_our_attention_scores(tmp_path: Path) -> None:
    model = Transformer(SHAPE, seed=1)
    write_gguf(tmp_path / "model.gguf", model, SHAPE, GGMLType.F32, context_length=256)
    tensors = {tensor.name: tensor.data for tensor in gguf.GGUFReader(tmp_path / "model.gguf").tensors}
    layer = model.layers[0]
    x = torch.randn(9, SHAPE.width, generator=torch.Generator().manual_seed(0))

    def split_heads(weight: torch.Tensor) -> torch.Tensor:
        return (x @ weight.T).view(len(x), 3, SHAPE.num_heads, -1).permute(1, 2, 0, 3)[:2].contiguous()

    queries, keys = layer._rotate(split_heads(layer.qkv.weight))
    pairs = torch.view_as_complex(split_heads(torch.tensor(tensors["blk.0.attn_qkv.weight"])).unflatten(-1, (-1, 2)))
    their_queries, their_keys = torch.view_as_real(pairs * torch.exp(1j * layer.angles[: len(x)])).flatten(-2)
    torch.testing.assert_close(their_queries @ their_keys.mT, queries @ keys.mT)


def test_every_memory_loop_reads_its_whole_buffer_once_per_step(tmp_path: Path) -> None:
    program = build_timer("memory", tmp_path)
    for loop in LOOPS.values():
        with start_timer([program, str(1 << 21), *map(str, loop)]) as timer:
            assert timer.take_turn(b"12345", num_untimed=2).num_bytes_read == 3 << 21


@torch.no_grad()
def test_the_runtimes_timer_reads_on_from_turn_to_turn(tmp_path: Path) -> None:
    tokens = np.frombuffer(TEXT[:256], np.uint8).astype(np.int64)
    model = initialize(ModelConfig(d_model=64, d_ff=64, ngram_rows=64), tokens[None], seed=0)
    write_model_file(tmp_path / "model.safetensors", model.to_weights())
    with start_timer([build_runtime_timer(tmp_path), tmp_path / "model.safetensors"]) as timer:
        timer.take_turn(TEXT[:10])
        turn = timer.take_turn(TEXT[10:12], num_untimed=1)
    logits, _ = model(torch.from_numpy(tokens[None, :12]))
    np.testing.assert_allclose(turn.last_logits, logits[0, -1], atol=1e-3)
    assert turn.num_bytes_read == 4 * turn.num_operations > 0
    assert turn.num_operations <= model.config.layout.num_synapses

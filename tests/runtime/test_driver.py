"""The runtime compiles without warnings and gives the same bits on every target. It also survives odd input."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path

import numpy as np
import pytest

from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.models.spiking.inference import Runtime
from spikemesh.models.spiking.model import ModelWeights, read_model_file, write_model_file
from spikemesh.models.spiking.model.runtime_index import build_index
from testbed.runtime.handmade import TOKENIZER
from testbed.runtime.models import BASE, CONFIGS
from testbed.runtime.programs import RUNTIME, TARGETS, WARNINGS, build_driver, run
from testbed.runtime.reference import assert_runtime_matches_torch
from tests.kernels.driver import require_commands

pytestmark = pytest.mark.long

Command = list[str | Path]

TEXT = "Once upon a time, in 1812,\nZoë saw 3 € upon a time-worn stair. ".encode() * 3 + b"The ti"
OTHER_TARGETS = ["clang", pytest.param("aarch64", marks=pytest.mark.arm), pytest.param("arm32", marks=pytest.mark.arm)]


def build(name: str, folders: pytest.TempPathFactory) -> Command:
    target = TARGETS[name]
    require_commands(target.compiler, *target.emulator)
    return build_driver(target, folders.mktemp(name))


@pytest.fixture(scope="session")
def driver(tmp_path_factory: pytest.TempPathFactory) -> Command:
    return build("gcc", tmp_path_factory)


def sample(
    driver: Command, model: Path, *, temperature: float, top_k: int = 0, top_p: float = 1, seed: int = 5
) -> bytes:
    return run([*driver, model, "sample", str(temperature), str(top_k), str(top_p), str(seed)], TEXT)


def compute_logit_bits(driver: Command, model: Path, text: bytes) -> np.ndarray:
    logits = np.frombuffer(run([*driver, model, "logits"], text), np.float32)
    assert np.isfinite(logits).all()
    return logits.view(np.uint32)


def test_driver_agrees_with_python_and_so_with_torch(driver: Command, models: dict[str, Path]) -> None:
    for name, model in models.items():
        session = Runtime(read_model_file(model)).new_session()
        tokens = session.config.tokenizer.encode(TEXT)
        session.step(END_OF_TEXT)
        expected = np.concatenate([session.step(token) for token in tokens]).view(np.uint32)
        np.testing.assert_array_equal(compute_logit_bits(driver, model, TEXT), expected, err_msg=name)
        assert_runtime_matches_torch(read_model_file(model), TEXT[:20])
        session.reset()
        session.step(END_OF_TEXT)
        assert float(run([*driver, model, "loss"], TEXT)) == session.score(tokens)


@pytest.mark.parametrize("target", OTHER_TARGETS)
def test_every_target_gives_the_same_logits_loss_and_text(
    target: str, driver: Command, models: dict[str, Path], tmp_path_factory: pytest.TempPathFactory
) -> None:
    other = build(target, tmp_path_factory)
    for name, model in models.items():
        text = TEXT * 10 if name == "groups.int8" else TEXT  # One text is longer than the copy head's window.
        expected = compute_logit_bits(driver, model, text)
        np.testing.assert_array_equal(compute_logit_bits(other, model, text), expected, err_msg=name)
        assert run([*other, model, "loss"], TEXT) == run([*driver, model, "loss"], TEXT), name
        options = {"temperature": 0.9, "top_k": 100, "top_p": 0.95, "seed": 2**63 + 1}
        assert sample(other, model, **options) == sample(driver, model, **options), name


def test_average_without_events_decays_to_zero_and_not_to_a_subnormal_number(driver: Command, tmp_path: Path) -> None:
    """Only the letter "a" writes to this model's memory. Its logits are 1 for as long as the average is positive."""
    config = CONFIGS["binary"].replace(d_model=1, d_ff=1, d_memory=1, density=1.0, conv_size=1)
    weights = ModelWeights.from_flat(config, np.ones(config.layout.num_parameters, np.float32))
    weights.arrays["embedding.weight"][:] = 0
    weights.arrays["embedding.weight"][ord("a")] = 1
    weights.arrays["blocks.0.hidden.threshold"][-1] = np.finfo(np.float32).smallest_subnormal
    path = tmp_path / "model.safetensors"
    write_model_file(path, weights)
    logits = compute_logit_bits(driver, path, b"a" + b"b" * 400).reshape(-1, config.vocab_size)
    assert logits[:100].all()
    assert not logits[-1].any()


def test_header_works_in_cpp(tmp_path: Path) -> None:
    require_commands("gcc", "g++")
    source = tmp_path / "main.cpp"
    source.write_text('#include "spikemesh.h"\nint main() { return sm_open("", 0, nullptr) != nullptr; }\n')
    run(["gcc", "-c", RUNTIME / "spikemesh.c", "-o", tmp_path / "runtime.o"])
    run(["g++", "-std=c++11", *WARNINGS, "-I", RUNTIME, source, tmp_path / "runtime.o", "-o", tmp_path / "main"])
    run([tmp_path / "main"])


def test_blocks_cannot_share_tensors_to_take_more_memory(driver: Command, tmp_path: Path) -> None:
    config = BASE.replace(num_layers=100, d_memory=256)
    index = build_index(config, "int8", offsets=defaultdict(int))  # Every tensor lies within the index itself.
    path = tmp_path / "model.safetensors"
    path.write_bytes(bytes(8) + index.tobytes())
    with pytest.raises(RuntimeError, match="truncated or damaged"):
        run([*driver, path, "logits"])


@pytest.mark.parametrize(
    "merges",
    [
        [(257, 97)],
        [(97, 258), (97, 97)],
        [(97, END_OF_TEXT)],
        [(97, 97), *((token, token) for token in range(257, 262))],
    ],
    ids=["itself", "a later token", "the end-of-text token", "64 bytes"],
)
def test_merges_that_cannot_be_decoded_are_refused(
    merges: list[tuple[int, int]], driver: Command, models: dict[str, Path], tmp_path: Path
) -> None:
    contents = models["odd.int8"].read_bytes()
    words = np.array([left << 16 | right for left, right in merges], "<u4").tobytes()
    path = tmp_path / "model.safetensors"
    path.write_bytes(contents.replace(TOKENIZER.packed_merges[: len(merges)].tobytes(), words, 1))
    with pytest.raises(RuntimeError, match="tokenizer is damaged"):
        run([*driver, path, "logits"])


@pytest.mark.parametrize("top_p", [0, -1, 2, float("nan")])
def test_top_p_out_of_range_keeps_all_tokens(top_p: float, driver: Command, models: dict[str, Path]) -> None:
    model = models["groups.int8"]
    assert sample(driver, model, temperature=1, top_p=top_p) == sample(driver, model, temperature=1)


def test_smallest_random_number_picks_no_impossible_token(driver: Command, models: dict[str, Path]) -> None:
    model = models["wide.int8"]
    seed = 2**64 - 0x9E3779B97F4A7C15  # SplitMix64 then starts with 0.
    assert sample(driver, model, temperature=1e-9, seed=seed)[0] == sample(driver, model, temperature=0)[0]

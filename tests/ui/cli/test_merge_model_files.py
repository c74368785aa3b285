"""Tests that merging compact model files gives the same weights as merging their dense forms."""

from __future__ import annotations

from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import spikemesh
from spikemesh import checkpoint
from spikemesh.errors import CheckpointError
from spikemesh.models.loading import read_model
from spikemesh.models.spiking.inference import Runtime, Session
from spikemesh.models.spiking.model import ModelConfig, SpikingLM, read_model_file, write_model_file
from spikemesh.models.spiking.model.runtime_file import find_runtime_file
from spikemesh.models.spiking.model.runtime_index import INDEX_NAME
from spikemesh.swarm.codec import read_metadata, view_weights, write_tensors
from spikemesh.utils.files.safetensors_header import WEIGHT_FORMAT_KEY
from testbed.runtime.tokenizer import OTHER_TOKENIZER
from tests.models.spiking.model.conftest import FULL_CONFIG
from tests.models.spiking.model.test_file_format import TOKENS, make_weights
from tests.support.dense_model import DenseModel
from tests.ui.cli.conftest import Run

CONFIG = FULL_CONFIG.replace(num_layers=1)


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def save(seed: int, config: ModelConfig = CONFIG, weight_format: Any = "float") -> Path:
    path = Path(f"{seed}.safetensors")
    write_model_file(path, make_weights(config, seed).quantize(weight_format))
    return path


def expand(path: Path) -> Path:
    out = Path(f"dense-{path}")
    write_model_file(out, read_model_file(path), dense=True)
    return out


def merge(name: str, *inputs: Path, **options: Any) -> Path:
    spikemesh.merge(inputs, out=(out := Path(f"{name}.safetensors")), **options)
    return out


def read_bits(path: Path) -> dict[str, bytes]:
    return {name: values.tobytes() for name, values in view_weights(path.read_bytes()).items()}


def test_equal_blocks_give_a_compact_file_that_starts_a_run(run: Run) -> None:
    inputs = [save(0), save(1, weight_format="int8"), save(2, CONFIG.replace(surrogate_slope=3.0), "int4")]
    merged = merge("merged", *inputs)
    assert read_metadata(merged.read_bytes())[WEIGHT_FORMAT_KEY] == "float"
    assert read_bits(expand(merged)) == read_bits(merge("expected", *map(expand, inputs)))
    assert run("verify", merged, *inputs)[0] == 0
    for source in (merged, inputs[2]):
        assert run("init", source.stem, "--from", source)[0] == 0
        np.testing.assert_equal(read_model(Path(source.stem)).to_dense(), read_model(source).to_dense())


def test_c_reads_a_merge_directly_whatever_the_indices_of_its_inputs() -> None:
    inputs = [save(0), save(1, weight_format="int4"), save(2)]
    data = inputs[2].read_bytes()
    inputs[2].write_bytes(write_tensors(view_weights(data) | {INDEX_NAME: np.arange(3)}, read_metadata(data)))
    for options in ({}, {"base": save(3), "method": "sum"}):
        merged = merge(f"merged-{len(options)}", *inputs, **options)
        weights = read_model_file(merged)
        assert find_runtime_file(weights) is not None
        expected = Runtime(SpikingLM.from_weights(weights).to_weights()).new_session().feed(TOKENS[0].tolist())
        assert np.array_equal(Session(CONFIG, merged.read_bytes()).feed(TOKENS[0].tolist()), expected)
        assert not spikemesh.verify(merged, inputs, base=options.get("base")).differences


def test_copied_files_do_not_depend_on_the_order_of_the_folders() -> None:
    """The runtime's index belongs to no input, and so must not make the first input count more."""
    folders = [Path("a"), Path("b")]
    for seed, folder in enumerate(folders):
        folder.mkdir()
        save(seed).rename(folder / "model.safetensors")
        (folder / "generation_config.json").write_text(f'{{"seed": {seed}}}')
    spikemesh.merge(folders, out="forward")
    spikemesh.merge(folders[::-1], out="backward")
    assert Path("forward/generation_config.json").read_text() == Path("backward/generation_config.json").read_text()


def test_merge_with_another_layout_has_no_index() -> None:
    inputs = save(0), save(1)
    half = merge("half", *inputs, dtype="f16")
    outputs = [half, merge("again", half, no_expand=True), merge("part", *inputs, exclude=["head.conv.weight"])]
    assert not any(INDEX_NAME in read_bits(path) for path in outputs)
    assert INDEX_NAME in read_bits(merge("whole", half, no_expand=True, dtype="f32"))


@pytest.mark.long
@pytest.mark.parametrize("changes", [{"shuffle_seed": 1}, {"density": 0.5}, {"density": 1.0}])
def test_different_blocks_are_merged_by_dense_indices(run: Run, changes: dict[str, Any]) -> None:
    a = save(0)
    b = save(1, weight_format="int4")
    c = save(2, CONFIG.replace(**changes), "int8")
    merged = merge("merged", a, b, c)
    expected = merge("expected", *map(expand, (a, b, c)))
    assert read_bits(merged) == read_bits(expected) == read_bits(merge("mixed", expand(a), b, c))
    assert merge("grouped", c, merge("ba", b, a), sources=[a, b]).read_bytes() == merged.read_bytes()
    assert merge("regrouped", merge("cb", c, b), a, sources=[b, c]).read_bytes() == merged.read_bytes()
    assert not spikemesh.verify(merged, [a, b, c]).differences
    assert run("generate", merged, "--length", "3")[0] == 0
    with_base = merge("with-base", a, b, base=c, method="sum")
    assert read_bits(with_base) == read_bits(merge("dense-base", expand(a), expand(b), base=expand(c), method="sum"))


def test_tiles_need_not_end_at_rows() -> None:
    config = CONFIG.replace(d_model=348, d_ff=1000)  # more than one tile of 2**18 elements
    inputs = [save(0, config), save(1, config.replace(shuffle_seed=1))]
    assert read_bits(merge("merged", *inputs)) == read_bits(merge("expected", *map(expand, inputs)))


def test_merge_of_different_shuffles_loads_with_density_1(run: Run) -> None:
    inputs = save(0), save(1, CONFIG.replace(shuffle_seed=1))
    merged = merge("merged", *inputs)
    dense = view_weights(merged.read_bytes())
    for name in CONFIG.layout.matrices.keys() - {"head.w_out.weight"}:
        first, second = (read_model_file(path).to_dense()[name] != 0 for path in inputs)
        assert (first != second).any() and np.array_equal(dense[name] != 0, first | second)
    model = SpikingLM.from_pretrained(merged)
    assert model.config.density == 1
    torch.testing.assert_close(model.double()(TOKENS)[0], DenseModel(CONFIG, dense)(TOKENS))

    assert run("verify", merged, *inputs)[0] == 0
    assert run("init", "run", "--from", merged)[0] == 0
    assert run("export", "run", "-o", "out.safetensors")[0] == 0
    np.testing.assert_equal(read_model_file(Path("out.safetensors")).to_dense(), dense)


def test_input_is_not_overwritten(run: Run) -> None:
    inputs = save(0), save(1, CONFIG.replace(shuffle_seed=1))
    before = Path(inputs[0]).read_bytes()
    assert run("merge", *inputs, "-o", inputs[0], "--force")[0] != 0
    assert Path(inputs[0]).read_bytes() == before


@pytest.mark.parametrize(
    "changes", [{"max_event": 1}, {"gate": False}, {"norm": False}, {"conv_size": 2}, {"d_memory": 0}], ids=str
)
def test_different_architectures_are_rejected(changes: dict[str, Any]) -> None:
    with pytest.raises(CheckpointError, match=r"0\.safetensors and 1\.safetensors have different architectures"):
        merge("merged", save(0), save(1, CONFIG.replace(**changes)))


def make_forms(seed: int, config: ModelConfig) -> list[Any]:
    """Return one model as a quantized file, a dense file, a state dict and a Hugging Face folder."""
    path = save(seed, config, "int8")
    spikemesh.export_hf(path, f"export-{seed}")
    return [path, expand(path), SpikingLM.from_pretrained(path).state_dict(), Path(f"export-{seed}")]


def test_different_tokenizers_are_rejected_in_every_form() -> None:
    ours = make_forms(0, CONFIG)
    others = make_forms(1, CONFIG.replace(merges=OTHER_TOKENIZER.to_base64()))
    for first, second in product(ours, others):
        with pytest.raises(CheckpointError, match="different tokenizers"):
            spikemesh.merge([first, second], out="merged", integers="max")
        with pytest.raises(CheckpointError, match="different tokenizers"):
            spikemesh.merge([first], base=second, out="merged")
    assert not Path("merged").exists()
    wrapped = [{f"lm.{name}": values for name, values in forms[2].items()} for forms in (ours, others)]
    with pytest.raises(CheckpointError, match="different tokenizers"):
        spikemesh.merge(wrapped, out=None, integers="max")


def test_merge_keeps_the_tokenizer_in_every_form() -> None:
    pairs = list(zip(make_forms(0, CONFIG), make_forms(1, CONFIG), strict=True))
    compact, dense, state_dict = (merge(f"merged-{number}", *pair) for number, pair in enumerate(pairs[:3]))
    assert read_model_file(compact).config == read_model_file(dense).config == CONFIG
    SpikingLM(CONFIG).load_state_dict(load_file(state_dict))
    with pytest.raises(RuntimeError, match="tokenizer"):
        SpikingLM(CONFIG.replace(merges="")).load_state_dict(load_file(state_dict))
    spikemesh.merge(pairs[3], out="folder")
    assert Path("folder/tokenizer.json").read_bytes() == Path("export-0/tokenizer.json").read_bytes()


def test_different_blocks_are_reported() -> None:
    a = save(0)
    b = save(1)
    c = save(2, CONFIG.replace(shuffle_seed=1))
    assert spikemesh.merge([a, b], out=None).warnings == ()
    for other in (c, expand(c)):
        (warning,) = spikemesh.merge([a, other], out=None).warnings
        assert warning.startswith(f"{a} and {other} connect different neurons")


def test_no_entry_point_averages_the_values_of_different_synapses() -> None:
    inputs = [save(0), save(1, CONFIG.replace(shuffle_seed=1))]
    with pytest.raises(CheckpointError, match="compact spikemesh model"):
        checkpoint.merge(inputs, out=None)
    state_dicts = [SpikingLM.from_pretrained(path).state_dict() for path in inputs]
    with pytest.raises(CheckpointError, match="different values of 'shuffle_seed'"):
        spikemesh.merge(state_dicts, out=None, integers="max")
    with pytest.raises(CheckpointError, match="different values of 'shuffle_seed'"):
        spikemesh.merge(state_dicts[:1], base=state_dicts[1], out=None)
    with pytest.raises(CheckpointError, match=r"state dict 2 holds sparse layers.*save_pretrained"):
        spikemesh.merge([inputs[0], state_dicts[1]], out=None)

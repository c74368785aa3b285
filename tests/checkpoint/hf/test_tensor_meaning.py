"""Test that a merge respects what tensors mean: running statistics, class labels, settings and quantization."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import save_file

from spikemesh.checkpoint import merge, preview, verify
from spikemesh.errors import CheckpointError


def floats(value: float, *shape: int) -> Any:
    return np.full(shape or 1, value, np.float32)


def write_model(path: Path, tensors: dict[str, Any], **config: Any) -> Path:
    path.mkdir()
    save_file(tensors, path / "model.safetensors")
    (path / "config.json").write_text(json.dumps(config))
    return path


# ---- running statistics ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        *(({"method": method}, 0.35) for method in ("active-mean", "mean", "sum", "sign-elect", "max-magnitude")),
        ({"method": "trimmed-mean"}, 0.35),
        ({"method": "sum", "base": None}, 0.35),
        ({"method": "sum", "weights": [3, 1]}, 0.375),
        ({"method": "sum", "weights": [0.25, 0.25]}, 0.675),  # The base keeps half of the weight.
        ({"method": "sum", "weights": [2, -1]}, 0.4),
        ({"method": "sum", "weights": [-1, -1]}, 1),
        ({"method": "sum", "weights": [-1, -1], "base": None}, 0.35),
    ],
)
def test_running_statistics_are_averaged(folder: Path, options: dict[str, Any], expected: float) -> None:
    names = ("bn.running_mean", "bn.running_var", "norm.moving_variance", "optimizer.state.0.exp_avg_sq")
    base, x, y = (
        write_model(folder / str(value), dict.fromkeys((*names, "bn.weight"), floats(value))) for value in (1, 0.4, 0.3)
    )
    options = {"base": base} | options
    report = merge([x, y], out=None, **options)
    assert report.statistics == names and report.tensors is not None
    assert [report.tensors[name].item() for name in names] == pytest.approx([expected] * len(names))
    assert not verify(merge([x, y], out=folder / "out", **options).out or "", [x, y], base=options["base"]).differences


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("bn/moving_variance:0", 0.35),
        ("layer-1/moving_variance/.ATTRIBUTES/VARIABLE_VALUE", 0.35),
        ("batch_stats.BatchNorm_0.var", 0.35),
        ("batch_stats/BatchNorm_0/mean", 0.35),
        ("bn._variance", 0.35),
        ("encoder.log_var", -0.3),
        ("layers/batch_normalization/vars/3", -0.3),
    ],
)
def test_no_variance_turns_negative_without_a_warning(name: str, expected: float) -> None:
    base, x, y = ({name: floats(value)} for value in (1, 0.4, 0.3))
    report = merge([x, y], base=base, method="task-arithmetic", out=None)
    assert report.tensors is not None and report.tensors[name].item() == pytest.approx(expected)
    assert any(name in warning for warning in report.warnings) == (expected < 0)


def test_tensor_with_a_negative_input_in_any_tile_is_no_variance() -> None:
    base, x, y = ({"w": floats(value, 1 << 21)} for value in (1, 0.4, 0.3))
    assert merge([x, y], base=base, method="sum", out=None).warnings
    base["w"][-1] = -1
    assert not merge([x, y], base=base, method="sum", out=None).warnings


def test_frozen_statistics_do_not_dilute_a_sum_and_weights_still_add_up() -> None:
    base, frozen, tuned = ({"running_var": floats(v), "weight": floats(w)} for v, w in ((1, 1), (1, 2), (0.25, 3)))
    merged = merge([frozen, tuned], base=base, method="sum", out=None).tensors
    np.testing.assert_equal(merged, {"running_var": [0.25], "weight": [4]})


def test_statistic_that_only_a_subtracted_input_has_comes_from_the_base() -> None:
    base = {"running_var": floats(1), "weight": floats(1)}
    subtracted = {"running_var": floats(3), "weight": floats(2)}
    merged = merge([subtracted, {"weight": floats(5)}], base=base, method="sum", weights=[-1, 1], out=None).tensors
    np.testing.assert_equal(merged, {"running_var": [1], "weight": [4]})


# ---- the config ------------------------------------------------------------------------------------------------------


def test_config_is_not_omitted_without_a_warning(folder: Path) -> None:
    models = [write_model(folder / str(value), {"w": floats(value)}) for value in (1, 2)]
    files = [model / "model.safetensors" for model in models]
    report = merge(files, out=folder / "out")
    assert not (folder / "out" / "config.json").exists()
    assert len(report.warnings) == 1 and preview(files).warnings == report.warnings
    assert not preview(models).warnings
    assert not preview(files, aux_from=models[0]).warnings
    assert not preview(files, out="merged.safetensors").warnings


# ---- labels ----------------------------------------------------------------------------------------------------------


def write_classifier(path: Path, labels: str, value: float, head: str = "classifier", extra_rows: int = 0) -> Path:
    rows = len(labels.split()) + extra_rows
    tensors = {f"{head}.weight": floats(value, rows, 4), "token_type_embeddings.weight": floats(value, rows, 4)}
    return write_model(path, tensors, id2label=dict(enumerate(labels.split())))


def read_labels(folder: Path | None) -> str:
    assert folder is not None
    return " ".join(json.loads((folder / "config.json").read_text())["id2label"].values())


@pytest.mark.parametrize(("head", "extra_rows"), [("classifier", 0), ("any.name", 0), ("class_labels_classifier", 1)])
@pytest.mark.parametrize("labels", ["O LOC PER", "O DATE LOC"])
def test_rows_of_different_classes_are_not_merged(folder: Path, head: str, extra_rows: int, labels: str) -> None:
    a = write_classifier(folder / "a", "O PER LOC", 1, head, extra_rows)
    b = write_classifier(folder / "b", labels, 2, head, extra_rows)
    message = f"row 1 of '{head}.weight'.*'PER' in .*a.*, but '{labels.split()[1]}' in .*b.*['\"]{head}.\\*=INPUT"
    for inputs in ([a, b], [a / "model.safetensors", b / "model.safetensors"]):
        with pytest.raises(CheckpointError, match=message):
            merge(inputs, out=folder / "out")
    for path, expected in ((a, "O PER LOC"), (b, labels)):
        assert read_labels(merge([a, b], take=[f"{head}.*={path}"], out=folder / "out", force=True).out) == expected
    with pytest.raises(CheckpointError, match=r"row 1 of .* supplies the classifier"):
        merge([a, b], take=[f"{head}.*={b}"], aux_from=a, out=folder / "mislabeled")


@pytest.mark.parametrize(("shape", "labels"), [((8, 3), "z y x"), ((3,), "z y x"), ((3, 8, 1, 1), "x y")])
def test_labels_are_checked_for_any_form_of_classifier(folder: Path, shape: tuple[int, ...], labels: str) -> None:
    """The forms are a transposed matrix, a bias, and a convolution whose last class is unnamed in one model."""
    a = write_model(folder / "a", {"w": floats(1, *shape)}, id2label=dict(enumerate("xyz")))
    b = write_model(folder / "b", {"w": floats(2, *shape)}, id2label=dict(enumerate(labels.split())))
    with pytest.raises(CheckpointError, match="id2label"):
        merge([a, b], out=None)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ({"label_names": ["cat", "dog"]}, {"label_names": ["dog", "cat"]}),
        ({"id2label": {0: "a", 1: "A"}}, {"id2label": {0: "A", 1: "a"}}),
    ],
)
def test_swapped_labels_of_timm_and_of_letters_are_found(
    folder: Path, one: dict[str, Any], other: dict[str, Any]
) -> None:
    a = write_model(folder / "a", {"fc.weight": floats(1, 2, 4)}, **one)
    b = write_model(folder / "b", {"fc.weight": floats(2, 2, 4)}, **other)
    with pytest.raises(CheckpointError, match="row 0 of 'fc"):
        merge([a, b], out=None)


def test_weight_and_bias_must_come_from_the_same_classes(folder: Path) -> None:
    tensors = {"classifier.weight": floats(1, 2, 4), "classifier.bias": floats(1, 2)}
    a = write_model(folder / "a", tensors, id2label={0: "no", 1: "yes"})
    b = write_model(folder / "b", {name: 2 * values for name, values in tensors.items()}, id2label={0: "yes", 1: "no"})
    with pytest.raises(CheckpointError, match="row 0 of 'classifier"):
        merge([a, b], take=[f"classifier.weight={a}", f"classifier.bias={b}"], out=None)


@pytest.mark.parametrize("labels", ["NO YES", "LABEL_0 LABEL_1"])
def test_output_has_the_labels_of_the_fine_tuned_classifiers(folder: Path, labels: str) -> None:
    base = write_classifier(folder / "base", "cat dog", 0)
    inputs = [write_classifier(folder / "a", "no yes", 1), write_classifier(folder / "b", labels, 2)]
    assert read_labels(merge(inputs, base=base, out=folder / "out").out).lower() == "no yes"


def test_base_with_reordered_classes_is_rejected(folder: Path) -> None:
    base = write_classifier(folder / "base", "yes no", 0)
    tuned = write_classifier(folder / "a", "no yes", 1)
    with pytest.raises(CheckpointError, match=r"'no' in .*a, but 'yes' in .*base"):
        merge([tuned], base=base, method="sum", weights=[2], out=None)


# ---- settings --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("one", "other", "message"),
    [
        ({"rope_theta": 1e4}, {"rope_parameters": {"rope_theta": 5e5}}, "rope_theta is 10000.0 .* but 500000.0"),
        ({"rope_theta": 1e4}, {"rope_theta": 1e4, "rope_scaling": {"type": "yarn"}}, "rope_type is 'default'"),
        ({"hidden_act": "relu"}, {"hidden_act": "gelu"}, "hidden_act is 'relu'"),
        ({"text_config": {"n_head": 2}}, {"text_config": {"n_head": 4}}, "text_config.n_head is 2"),
        (
            {"rope_scaling": {"type": "linear", "factor": 2}},
            {"rope_parameters": {"rope_type": "linear", "factor": 8}},
            "rope_scaling.factor is 2 .* but 8",
        ),
        ({"n_head": 2, "a_future_setting": [1]}, {"n_head": 2}, "a_future_setting is .* but not set"),
        ({"n_head": 2, "sliding_window": None}, {"n_head": 2}, "sliding_window is None"),
    ],
)
def test_different_settings_need_a_choice_of_config(folder: Path, one: Any, other: Any, message: str) -> None:
    a = write_model(folder / "a", {"w": floats(1)}, **one)
    b = write_model(folder / "b", {"w": floats(3)}, **other)
    with pytest.raises(CheckpointError, match=f"{message}.*--aux-from"):
        merge([a, b], out=folder / "out")
    with pytest.raises(CheckpointError, match=message):
        preview([a], base=b)
    report = merge([a, b], out=folder / "out", aux_from=b)
    assert json.loads((folder / "out" / "config.json").read_text()) == other
    assert not verify(report.out, [a, b]).differences


def test_equivalent_settings_are_accepted(folder: Path) -> None:
    a = write_model(folder / "a", {"w": floats(1)}, hidden_act="gelu", rope_theta=10000, dropout=0, use_cache=False)
    rope = {"rope_theta": 1e4, "rope_type": "default"}
    b = write_model(folder / "b", {"w": floats(3)}, hidden_act="gelu_new", rope_parameters=rope, dropout=0.1)
    np.testing.assert_equal(merge([a, b], out=None).tensors, {"w": [2]})


# ---- other forms of a weight -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("integers", ["counters", "max", "first"])
@pytest.mark.parametrize(("name", "scale"), [("qweight", "scales"), ("weight", "SCB"), ("weight", "weight.absmax")])
def test_quantized_weights_merge_only_if_they_are_equal(name: str, scale: str, integers: str) -> None:
    a, b, c = (
        {f"fc.{name}": np.full((2, 2), code, np.uint8), f"fc.{scale}": floats(code), "head": floats(head)}
        for code, head in ((1, 1), (2, 1), (1, 3))
    )
    with pytest.raises(CheckpointError, match="Merge the unquantized models"):
        merge([a, b], out=None, integers=integers)
    np.testing.assert_equal(merge([a, c], out=None, integers=integers).tensors, a | {"head": [2]})


@pytest.mark.parametrize(
    "name", ["weight_v", "weight_orig", "parametrizations.weight.original1", "qweight", "base_layer.weight"]
)
def test_plain_and_reparametrized_weights_are_not_mixed(name: str) -> None:
    plain = {"fc.weight": floats(1), "b": floats(1)}
    other = {f"fc.{name}": floats(2), "b": floats(2)}
    with pytest.raises(CheckpointError, match=f"state dict 1 stores 'fc.weight' .* state dict 2 .* 'fc.{name}'"):
        merge([plain, other], out=None)
    with pytest.raises(CheckpointError, match=r"base stores 'fc\.weight'"):
        merge([other], base=plain, out=None)
    assert merge([plain | other, plain], out=None).num_tensors == 3


@pytest.mark.parametrize(
    ("other", "advice"),
    [
        (np.ones((2, 4), np.float16), r"\. Set the output dtype"),
        (np.ones((3, 4), np.float32), "use mergekit"),
        (np.ones((3, 4), np.float16), "use mergekit"),
        (np.ones((2, 5), np.float16), "Merge checkpoints of the same model"),
    ],
)
def test_advice_for_mismatched_embeddings_fits_the_mismatch(other: Any, advice: str) -> None:
    with pytest.raises(CheckpointError, match=advice):
        merge([{"wte.weight": floats(1, 2, 4)}, {"wte.weight": other}], out=None)


@pytest.mark.parametrize("name", ["fc.weight_u", "fc.parametrizations.weight.0._u"])
def test_merged_spectral_norm_is_reported(name: str) -> None:
    inputs = [{name: floats(value), "w": floats(1)} for value in (1, -1)]
    (warning,) = merge(inputs, out=None).warnings
    assert name in warning and "training mode" in warning
    assert merge(inputs, take=[f"{name}=1"], out=None).warnings == ()


def test_reset_rules_of_snntorch_are_not_treated_as_counters() -> None:
    inputs = [{"lif.beta": floats(0.5), "lif.reset_mechanism_val": np.array(rule)} for rule in (0, 1)]
    with pytest.raises(CheckpointError, match="reset_mechanism_val' differs"):
        merge(inputs, out=None)

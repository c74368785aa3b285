"""Regression tests for real-world checkpoints: integer buffers, mixed dtypes, NaNs and tied heads."""

from __future__ import annotations

import argparse
import math
from pathlib import Path

import numpy as np
import pytest
import torch

from spikemesh.checkpoint import MergeReport, inspect, merge, verify
from spikemesh.errors import CheckpointError, InvalidData
from spikemesh.kernels import ALL_DTYPES
from tests.checkpoint import reference
from tests.checkpoint.files import Raw, Tensors, f32, i64, read_safetensors, values, write, write_torch

NAN = math.nan
INF = math.inf


def bf16(*numbers: float) -> Raw:
    return Raw("BF16", (len(numbers),), (np.array(numbers, "<f4").view("<u4") >> 16).astype("<u2").tobytes())


def merge_and_verify(folder: Path, inputs: list[Path], **options: object) -> tuple[MergeReport, Tensors]:
    """Merge the inputs, check that their order does not matter and that `verify` passes, and return the result."""
    out = folder / "merged.safetensors"
    report = merge(inputs, out=out, force=True, **options)  # type: ignore[arg-type]
    expected = out.read_bytes()
    if "weights" not in options and not any("=1" in text for text in options.get("take", ())):  # type: ignore[attr-defined]
        merge(inputs[::-1], out=out, force=True, **options)  # type: ignore[arg-type]
        assert out.read_bytes() == expected
    assert verify(out, inputs, base=options.get("base")).differences == ()  # type: ignore[arg-type]
    return report, read_safetensors(out)


# ---- a base ----------------------------------------------------------------------------------------------------------


def test_unrelated_base_or_mask_is_rejected(folder: Path) -> None:
    a, b, other = write(folder, a={"fc.bias": f32(1)}, b={"fc.bias": f32(3)}, other={"conv.kernel": f32(1)})
    for option in ("base", "mask_from"):
        with pytest.raises(CheckpointError, match=r"other\.safetensors has .conv\.kernel"):
            merge([a, b], out=folder / "out.safetensors", **{option: other})  # type: ignore[arg-type]


def test_base_only_tensors_are_kept_and_reported(folder: Path) -> None:
    frozen = f32(1, -0.0, NAN)
    base, *inputs = write(folder, base={"w": f32(1, 1), "frozen": frozen}, a={"w": f32(2, 2)}, b={"w": f32(3, 3)})
    report, result = merge_and_verify(folder, inputs, base=base)
    assert result["frozen"] == frozen
    assert values(result["w"]) == [2.5, 2.5]
    assert report.from_base == ("frozen",)
    _, narrow = merge_and_verify(folder, inputs, base=base, dtype="bf16")
    assert narrow["frozen"] == Raw("BF16", (3,), b"\x80\x3f\0\0\xc0\x7f")


def test_negative_weights_require_sum(folder: Path) -> None:
    base, a, b = write(folder, base={"w": f32(1, 1)}, a={"w": f32(3, 1)}, b={"w": f32(1, 5)})
    report = merge([a, b], out=folder / "out.safetensors", base=base, method="sum", weights=["-1", "0.5"])
    assert values(read_safetensors(report.out)["w"]) == [-1, 3]
    assert verify(report.out, [a, b], base=base).differences == ()
    difference = merge([a, b, base], out=folder / "d.safetensors", method="sum", weights=[1, 1, -1])
    assert values(read_safetensors(difference.out)["w"]) == [3, 5]
    with pytest.raises(ValueError, match="--method sum"):
        merge([a, b], out=folder / "d.safetensors", method="mean", weights=[1, -1], force=True)
    with pytest.raises(ValueError, match=r"egative weights require a sum.*--method sum"):
        merge([a, b], out=folder / "d.safetensors", weights=[1, -1], force=True)


# ---- integers --------------------------------------------------------------------------------------------------------


def test_differing_counters_take_the_maximum(folder: Path) -> None:
    """BatchNorm counters differ when models were trained for different numbers of steps."""
    a, b = write(
        folder,
        a={"bn.weight": f32(1), "bn.num_batches_tracked": Raw("I64", (), (3).to_bytes(8, "little"))},
        b={"bn.weight": f32(3), "bn.num_batches_tracked": Raw("I64", (), (5).to_bytes(8, "little"))},
    )
    report, result = merge_and_verify(folder, [a, b])
    assert values(result["bn.weight"]) == [2] and values(result["bn.num_batches_tracked"]) == [5]
    assert report.integer_conflicts == {"bn.num_batches_tracked": 1}
    with pytest.raises(CheckpointError, match=r"--integers max.*--integers first.*--take.*--exclude"):
        merge([a, b], out=folder / "out.safetensors", integers="refuse")


def test_differing_integer_tensors_need_an_explicit_policy(folder: Path) -> None:
    a, b = write(folder, a={"w": f32(1), "ids": i64(3, 1, 7)}, b={"w": f32(2), "ids": i64(2, 5, 7)})
    with pytest.raises(CheckpointError, match="'ids' differs"):
        merge([a, b], out=folder / "out.safetensors")
    report, result = merge_and_verify(folder, [a, b], integers="max")
    assert values(result["ids"]) == [3, 5, 7] and report.integer_conflicts == {"ids": 2}
    smallest = min((inspect(path).content_hash, path) for path in (a, b))[1]
    _, result = merge_and_verify(folder, [a, b], integers="first")
    assert result["ids"] == read_safetensors(smallest)["ids"]


def test_integer_conflicts_are_detected_before_floats_are_read(folder: Path) -> None:
    a, b = write(folder, a={"a": f32(NAN), "z": i64(1, 2)}, b={"a": f32(1), "z": i64(1, 3)})
    with pytest.raises(CheckpointError, match="'z' differs"):
        merge([a, b], out=folder / "out.safetensors", num_threads=1)


# ---- exclude and take ------------------------------------------------------------------------------------------------


def test_exclude_drops_mismatched_neuron_state(folder: Path) -> None:
    a, b = write(
        folder,
        a={"fc.weight": f32(1), "lif1.mem": f32(1, 2), "lif2.mem": f32(1, 2)},
        b={"fc.weight": f32(3), "lif1.mem": f32(1), "lif2.mem": f32(1)},
    )
    with pytest.raises(CheckpointError, match=r"'lif1\.mem' is F32 \[2\] .*--exclude.*--take PATTERN=INPUT"):
        merge([a, b], out=folder / "out.safetensors")
    report, result = merge_and_verify(folder, [a, b], exclude=["*.mem"])
    assert values(result["fc.weight"]) == [2] and set(result) == {"fc.weight"}
    assert report.excluded == ("lif1.mem", "lif2.mem")
    with pytest.raises(CheckpointError, match=r"no tensor name matches '\*\.men'"):
        merge([a, b], out=folder / "out.safetensors", exclude=["*.men"])


def test_take_copies_tensors_from_one_input(folder: Path) -> None:
    base, a, b = write(
        folder,
        base={"emb": f32(7), "w": f32(0), "head": f32(0)},
        a={"emb": f32(1), "w": f32(2), "head": f32(-0.0)},
        b={"emb": f32(3), "w": f32(4), "head": f32(5, 5)},
    )
    _, result = merge_and_verify(folder, [a, b], take=["emb=b.safetensors", f"head={a}"])
    assert values(result["emb"]) == [3] and values(result["w"]) == [3]
    assert result["head"] == f32(-0.0)
    _, result = merge_and_verify(folder, [a, b], base=base, take=["emb=base", "head=a"])
    assert values(result["emb"]) == [7] and values(result["w"]) == [3]
    for take, message in (
        ("emb", "PATTERN=INPUT"),
        ("emb=c", "one of a.safetensors"),
        ("emb=base", "unknown input 'base'"),
    ):
        with pytest.raises(ValueError, match=message):
            merge([a, b], out=folder / "out.safetensors", take=[take, "head=1"])


@pytest.mark.parametrize("options", [{"exclude": ["w"]}, {"take": ["w=a"]}, {"take": ["w=base"]}], ids=str)
def test_input_that_would_contribute_nothing_is_rejected(folder: Path, options: dict[str, list[str]]) -> None:
    a, b, base = write(folder, a={"w": f32(1), "v": f32(1)}, b={"w": f32(3)}, base={"w": f32(0), "v": f32(0)})
    with pytest.raises(CheckpointError, match=r"b\.safetensors would not contribute to the output"):
        merge([a, b], out=folder / "out.safetensors", base=base, **options)  # type: ignore[arg-type]
    ab = merge([a, b], out=folder / "ab.safetensors").out
    merge([ab, a], sources=[b], out=folder / "out.safetensors", exclude=["w"])  # Both direct inputs still contribute.


def test_exclude_is_inherited_by_later_merges(folder: Path) -> None:
    a, b, c = write(folder, **{n: {"w": f32(i), "s": f32(i)} for i, n in enumerate("abc", 1)})
    ab = merge([a, b], out=folder / "ab.safetensors", exclude=["s"]).out
    grouped = merge([ab, c], sources=[a, b], out=folder / "abc.safetensors").out
    assert grouped.read_bytes() == merge([a, b, c], out=folder / "flat.safetensors", exclude=["s"]).out.read_bytes()
    other = merge([b, c], out=folder / "bc.safetensors").out
    with pytest.raises(CheckpointError, match="one uses exclude"):
        merge([ab, other], sources=[a, b, c], out=folder / "out.safetensors")
    merge([ab, other], sources=[a, b, c], out=folder / "out.safetensors", exclude=["s"])


# ---- dtypes ----------------------------------------------------------------------------------------------------------


def test_mixed_dtypes_require_an_output_dtype(folder: Path) -> None:
    a, b = write(folder, a={"w": bf16(0, 1, 2, 3)}, b={"w": f32(1, 2, 3, 4)})
    with pytest.raises(CheckpointError, match=r"BF16 \[4\] in .*Set the output dtype \(--dtype f32\)"):
        merge([a, b], out=folder / "out.safetensors")
    _, result = merge_and_verify(folder, [a, b], dtype="f32", method="mean")
    assert result["w"] == f32(0.5, 1.5, 2.5, 3.5)


@pytest.mark.long
@pytest.mark.parametrize("one", sorted(reference.FORMATS.keys() - {"F64"}))
@pytest.mark.parametrize("other", ["F64", "F32", "BF16"])
def test_narrow_dtypes_are_widened_exactly(folder: Path, one: str, other: str) -> None:
    form = reference.FORMATS[one]
    step = 1 if form.num_bytes == 1 else (1 << (8 * form.num_bytes)) // 500 + 1
    bits = [x for x in range(0, 1 << (8 * form.num_bytes), step) if form.is_finite(x)]
    numbers = b"".join(x.to_bytes(form.num_bytes, "little") for x in bits)
    zeros = bytes(len(bits) * reference.FORMATS[other].num_bytes)
    a, b = write(folder, a={"w": Raw(one, (len(bits),), numbers)}, b={"w": Raw(other, (len(bits),), zeros)})
    report = merge([a, b], out=folder / "out.safetensors", dtype="f32")
    assert read_safetensors(report.out)["w"].data == reference.encode("F32", reference.decode(one, numbers))


def test_fp8_with_different_scales_is_rejected(folder: Path) -> None:
    codes = Raw("F8_E4M3", (2,), b"\x38\x40")
    for scale in ("p.weight_scale", "p.weight_scale_inv", "p.scale_weight", "p.weight.scale"):
        a, b, c = write(
            folder,
            a={"p.weight": codes, scale: f32(1), "norm": f32(1)},
            b={"p.weight": Raw("F8_E4M3", (2,), b"\x3c\x40"), scale: f32(2), "norm": f32(1)},
            c={"p.weight": Raw("F8_E4M3", (2,), b"\x40\x40"), scale: f32(1), "norm": f32(1)},
        )
        with pytest.raises(CheckpointError, match=rf"cannot be averaged: 'p.weight' \(scaled by '{scale}'.*--take"):
            merge([a, b], out=folder / "out.safetensors")
        _, result = merge_and_verify(folder, [a, b], take=["p.*=b"])
        assert result["p.weight"].data == b"\x3c\x40"
        _, result = merge_and_verify(folder, [a, c])
        assert result["p.weight"].data == b"\x3c\x40"  # The mean of 1 and 2 is 1.5.


# ---- NaN and infinity ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("dtype", ["keep", "bf16", "f16"])
def test_identical_non_finite_values_are_kept(folder: Path, dtype: str) -> None:
    a, b = write(folder, a={"m": f32(0, -INF, NAN, INF), "w": f32(1)}, b={"m": f32(2, -INF, NAN, INF), "w": f32(3)})
    report, result = merge_and_verify(folder, [a, b], dtype=dtype)
    bits = result["m"].data
    if dtype == "keep":
        assert bits == f32(2, -INF, NAN, INF).data
    else:
        assert bits == {"bf16": b"\0\x40\x80\xff\xc0\x7f\x80\x7f", "f16": b"\0\x40\0\xfc\0\x7e\0\x7c"}[dtype]
    assert report.non_finite == {"m": 3}
    assert report.num_nonzero == 5
    merge_and_verify(folder, [a])
    merge_and_verify(folder, [a, b], base=a)


def test_differing_non_finite_values_are_rejected_unless_allowed(folder: Path) -> None:
    a, b = write(folder, a={"m": f32(1, INF, INF, 1, NAN)}, b={"m": f32(3, INF, -INF, -INF, 1)})
    with pytest.raises(InvalidData, match=r"a\.safetensors has NaN .* 'm' at element 2.*--exclude.*--allow-non-finite"):
        merge([a, b], out=folder / "out.safetensors")
    report, result = merge_and_verify(folder, [a, b], allow_non_finite=True)
    actual = np.frombuffer(result["m"].data, "<f4")
    assert actual[:2].tolist() == [2, INF] and math.isnan(actual[2]) and actual[3] == -INF and math.isnan(actual[4])
    assert report.non_finite == {"m": 4}


@pytest.mark.parametrize("element", sorted(reference.FORMATS))
def test_nan_bit_patterns_are_preserved(folder: Path, element: str) -> None:
    form = reference.FORMATS[element]
    width = ALL_DTYPES[element].size_bytes
    bits = [form.largest + 1, (1 << (8 * width - 1)) - 1, (1 << (8 * width)) - 1, 0]
    raw = Raw(element, (4,), b"".join(x.to_bytes(width, "little") for x in bits))
    _, result = merge_and_verify(folder, write(folder, a={"w": raw}, b={"w": raw, "v": f32(1)}))
    assert result["w"] == raw


# ---- heads -----------------------------------------------------------------------------------------------------------


def test_mixing_tied_and_untied_heads_is_rejected(folder: Path) -> None:
    embedding = f32(1, 2, shape=(2, 1))
    a, b = write(
        folder,
        a={"model.embed_tokens.weight": embedding, "lm_head.weight": f32(5, 6, shape=(2, 1))},
        b={"model.embed_tokens.weight": f32(3, 4, shape=(2, 1))},
    )
    with pytest.raises(
        CheckpointError, match=r"'lm_head.weight' is missing from .*b\.safe.*tie_word_embeddings.*--exclude"
    ):
        merge([a, b], out=folder / "out.safetensors")
    report, _ = merge_and_verify(folder, [a, b], exclude=["lm_head.weight"])
    assert report.excluded == ("lm_head.weight",)
    merge_and_verify(folder, [a, b], take=["lm_head.weight=a"])


def test_verify_does_not_depend_on_the_tying_of_the_base(folder: Path) -> None:
    embedding = {"model.embed_tokens.weight": f32(1, 2, shape=(2, 1))}
    (tuned,) = write(folder, tuned=embedding | {"lm_head.weight": f32(5, 6, shape=(2, 1))})
    (folder / "base").mkdir()
    (base,) = write(folder / "base", model=embedding)
    report = merge([tuned], base=base, out=folder / "out.safetensors")
    (base.parent / "config.json").write_text('{"tie_word_embeddings": true}')
    with pytest.raises(CheckpointError, match="seems to be tied"):
        merge([tuned], base=base, out=folder / "new.safetensors")
    assert verify(report.out, [tuned], base=base).differences == ()


# ---- in memory -------------------------------------------------------------------------------------------------------


def test_state_dicts_in_memory(folder: Path) -> None:
    one = {"w": np.float32([1, 0]), "n": np.array(3)}
    two = {"w": np.float32([3, 4]), "n": np.array(5)}
    report = merge([one, two], out=None)
    assert report.out is None and report.tensors is not None
    assert report.tensors["w"].tolist() == [2, 4] and report.tensors["n"] == 5
    (c,) = write(folder, c={"w": f32(5, 4)})
    assert merge([one, c], out=None).tensors["w"].tolist() == [3, 4]  # type: ignore[index]
    mixed = merge([one, two, c], out=folder / "out.safetensors")
    assert values(read_safetensors(mixed.out)["w"]) == [3, 4]
    with pytest.raises(CheckpointError, match="has dtype BF16, which NumPy does not support"):
        merge([one, two], out=None, dtype="bf16")
    with pytest.raises(ValueError, match="expected an array with a supported numeric dtype"):
        merge([{"w": "text"}], out=None)


def test_torch_state_dicts_in_memory() -> None:
    layers = [torch.nn.Linear(2, 2).bfloat16() for _ in range(2)]
    tensors = merge([layer.state_dict() for layer in layers], out=None, method="mean").tensors
    assert tensors is not None and tensors["weight"].dtype == torch.bfloat16
    exact = (layers[0].weight.double() + layers[1].weight.double()) / 2
    assert torch.equal(tensors["weight"], exact.bfloat16())
    layers[0].load_state_dict(tensors)


# ---- invalid inputs --------------------------------------------------------------------------------------------------


def test_error_names_the_rejected_python_object(folder: Path) -> None:
    path = write_torch(folder / "a.pt", {"model": {"w": 1}, "args": argparse.Namespace(lr=0.1)})
    with pytest.raises(InvalidData, match=r"it contains a Python object: argparse\.Namespace\)\. Load it") as caught:
        inspect(path)
    assert "\x1b" not in str(caught.value)


@pytest.mark.parametrize(
    ("start", "message"),
    [
        (b"version https://git-lfs.github.com/spec/v1\noid sha256:0\nsize 9\n", "a Git LFS pointer.*git lfs pull"),
        (b"\n<!DOCTYPE html><html>404</html>", "a web page"),
        (b"GGUF\3\0\0\0", "a GGUF file"),
        (b"\x1f\x8b\x08\0", "a compressed archive"),
        (b"\x80\x02}q\x00.", "a plain pickle, which can run arbitrary code .* save it again"),
        (b"", "empty"),
    ],
)
def test_common_non_checkpoint_files_are_identified(folder: Path, start: bytes, message: str) -> None:
    (folder / "a.safetensors").write_bytes(start)
    with pytest.raises(InvalidData, match=rf"a\.safetensors is {message}"):
        inspect(folder / "a.safetensors")


def test_legacy_torch_files_are_loaded_safely(folder: Path) -> None:
    layers = [torch.nn.Linear(3, 2).state_dict() for _ in range(2)]
    paths = [folder / f"{i}.pt" for i in range(2)]
    for layer, path in zip(layers, paths, strict=True):
        torch.save(layer, path, _use_new_zipfile_serialization=False)
    _, result = merge_and_verify(folder, paths, method="mean")
    exact = (layers[0]["weight"].double() + layers[1]["weight"].double()) / 2
    assert np.frombuffer(result["weight"].data, "<f4").tolist() == exact.float().flatten().tolist()
    torch.save(argparse.Namespace(lr=1), paths[0], _use_new_zipfile_serialization=False)
    with pytest.raises(InvalidData, match=r"argparse\.Namespace"):
        inspect(paths[0])


def test_single_value_instead_of_list_is_rejected() -> None:
    state = {"w": np.ones(2, np.float32)}
    for one in ("a.safetensors", state):
        with pytest.raises(ValueError, match="expected a list of inputs, got one"):
            merge(one, out=None)  # type: ignore[arg-type]
    for name in ("exclude", "take"):
        with pytest.raises(ValueError, match=f"expected a list of strings for {name}"):
            merge([state], out=None, **{name: "*.mem"})  # type: ignore[arg-type]


def test_meta_tensor_is_rejected() -> None:
    with pytest.raises(InvalidData, match=r"is unsupported \(.* meta\).* dense CPU tensor"):
        merge([{"w": torch.empty(2, device="meta")}], out=None)


@pytest.mark.parametrize(
    ("a", "b"),
    [
        ("x.q.lora_A.weight", "x.q.lora_B.weight"),
        ("q.lora_embedding_A", "q.lora_embedding_B"),
        ("lora_unet_q.lora_down.weight", "lora_unet_q.lora_up.weight"),
        ("q.lora.down.weight", "q.lora.up.weight"),
        ("lora_q.hada_w1_a", "lora_q.hada_w1_b"),
        ("lora_q.lokr_w1", "lora_q.lokr_w2"),
    ],
)
def test_lora_factors_without_config_are_not_averaged(folder: Path, a: str, b: str) -> None:
    paths = write(folder, one={a: f32(1, 2), b: f32(3), "w": f32(1)}, two={a: f32(4, 4), b: f32(1), "w": f32(3)})
    with pytest.raises(CheckpointError, match=r"are LoRA factors.*PEFT.*--take.*--exclude"):
        merge(paths, out=folder / "out.safetensors")
    assert not (folder / "out.safetensors").exists()
    _, result = merge_and_verify(folder, paths, take=[f"{a}=1"])  # With one factor fixed, averaging the other is exact.
    assert values(result[b]) == [2] and values(result[a]) == [1, 2]
    assert values(merge_and_verify(folder, paths, exclude=["*lora*"])[1]["w"]) == [2]

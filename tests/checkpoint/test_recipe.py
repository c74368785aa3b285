"""Tests for recipes: serialization, weights, joining, and merges of previously merged files."""

from __future__ import annotations

import dataclasses
import json
from fractions import Fraction
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.checkpoint import MergeRecipe, MergeReport, merge
from spikemesh.checkpoint.plan.weights import fit_weights, to_fraction, to_integer_weights
from spikemesh.checkpoint.recipe import CHECKSUM_KEY, DTYPES, METADATA_KEY, Source, parse_weight, read_recipe
from spikemesh.errors import CheckpointError, InvalidData
from spikemesh.kernels import MAX_WEIGHT
from spikemesh.kernels.merge.combine import MAX_INPUTS
from spikemesh.kernels.merge.methods import METHODS
from tests.checkpoint.files import f32, read_metadata, read_safetensors, values, write_safetensors
from tests.checkpoint.strategies import WEIGHTS

A, B, C = (f"{digit}" * 64 for digit in "abc")

content_hashes = st.sampled_from([A, B, C, "0" * 64])
source_sets = st.frozensets(st.builds(Source, content_hashes, st.sampled_from(WEIGHTS)), max_size=6)
prefixes = st.sampled_from([(), ("a.",), ("b.",), ("a.", "b.")])


@st.composite
def compatible_recipes(draw: st.DrawFn, size: int) -> list[MergeRecipe]:
    """Generate recipes with the same settings and arbitrary sources."""
    settings = {
        "method": draw(st.sampled_from(sorted(METHODS))),
        "dtype": draw(st.sampled_from(["keep", *DTYPES])),
        "base": draw(st.none() | content_hashes),
        "mask": draw(st.none() | content_hashes),
    }
    return [MergeRecipe(sources=draw(source_sets), strip_prefix=draw(prefixes), **settings) for _ in range(size)]


@given(compatible_recipes(3))
def test_join_is_commutative_associative_and_idempotent(group: list[MergeRecipe]) -> None:
    a, b, c = group
    before = [dataclasses.replace(recipe) for recipe in group]
    assert a.join(b) == b.join(a)
    assert a.join(b).join(c) == a.join(b.join(c))
    assert a.join(a) == a
    assert a.join(b).join(b) == a.join(b)
    assert a.join(b).sources >= a.sources
    assert a.join(dataclasses.replace(a, sources=frozenset())) == a
    assert a.join(b).sources == a.sources | b.sources
    assert group == before


@given(compatible_recipes(2), st.sampled_from(WEIGHTS), st.sampled_from(WEIGHTS))
def test_scale_distributes_over_join(group: list[MergeRecipe], by: Fraction, and_by: Fraction) -> None:
    a, b = group
    assert a.join(b).scale(by) == a.scale(by).join(b.scale(by))
    assert a.scale(by).scale(and_by) == a.scale(by * and_by)
    assert a.scale(Fraction(1)) == a


@given(compatible_recipes(1).filter(lambda group: bool(group[0].sources)))
def test_metadata_round_trip(group: list[MergeRecipe]) -> None:
    (recipe,) = group
    text = recipe.to_metadata()
    assert read_recipe({METADATA_KEY: text, "format": "pt"}) == recipe
    order = dataclasses.replace(recipe, sources=frozenset(sorted(recipe.sources, reverse=True)))
    assert order.to_metadata() == text


@pytest.mark.parametrize(
    ("field", "other"), [("method", "mean"), ("base", A), ("mask", B), ("dtype", "bf16")], ids=lambda x: str(x)[:9]
)
def test_join_rejects_different_settings(field: str, other: str) -> None:
    one = MergeRecipe(method="sum", sources=frozenset({Source(C, Fraction(1))}))
    two = dataclasses.replace(one, **{field: other})
    for x, y in ((one, two), (two, one)):
        with pytest.raises(
            CheckpointError, match=f"{field} .*{other}.* original files with the same {field}.*--no-expand"
        ):
            x.join(y)


VALID = MergeRecipe(
    method="mean", sources=frozenset({Source(A, Fraction(1)), Source(B, Fraction(1, 3))}), base=C
).to_metadata()


def make_variant(**fields: object) -> str:
    return json.dumps(json.loads(VALID) | fields)


CORRUPT = {
    "empty": "",
    "invalid JSON": "{",
    "truncated": VALID[:-1],
    "trailing data": VALID + "x",
    "a list": "[]",
    "unknown format": make_variant(format=3),
    "format is a string": make_variant(format="1"),
    "no sources": make_variant(sources=[]),
    "source without weight": make_variant(sources=[{"content_hash": A}]),
    "short source hash": make_variant(sources=[{"content_hash": "a" * 63, "weight": "1"}]),
    "uppercase source hash": make_variant(sources=[{"content_hash": A.upper(), "weight": "1"}]),
    "source hash is a path": make_variant(sources=[{"content_hash": "../" * 21 + "x", "weight": "1"}]),
    "invalid base hash": make_variant(base="x"),
    "empty base hash": make_variant(base=""),
    "invalid mask hash": make_variant(mask=A[:-1] + "g"),
    "unknown method": make_variant(method="median"),
    "unknown option": make_variant(smoothing=1),
    "unknown dtype": make_variant(dtype="f8"),
    **{
        f"weight {weight}": make_variant(sources=[{"content_hash": A, "weight": weight}])
        for weight in ("0", "-1", "nan", "inf", "1/0", "x", "", "1e999999999", "1e-999999999", "9" * 5000, 1)
    },
}


@pytest.mark.parametrize("text", CORRUPT.values(), ids=CORRUPT.keys())
def test_merge_rejects_corrupt_recipe(text: str, folder: Path) -> None:
    path = write_safetensors(folder / "a.safetensors", {"w": f32(1)}, {METADATA_KEY: text})
    with pytest.raises(InvalidData, match=r"a\.safetensors"):
        merge([path], out=folder / "out.safetensors")
    assert not (folder / "out.safetensors").exists()


@pytest.mark.parametrize(
    ("text", "weight"),
    [
        (1, Fraction(1)),
        ("0.7", Fraction(7, 10)),
        (0.7, Fraction(7, 10)),
        (".5", Fraction(1, 2)),
        ("2/3", Fraction(2, 3)),
        (Fraction(2, 3), Fraction(2, 3)),
        (1e-07, Fraction(1, 10**7)),
        ("1E2", Fraction(100)),
        (str(MAX_WEIGHT - 1), Fraction(MAX_WEIGHT - 1)),
    ],
)
def test_parse_weight_is_exact(text: str | float | Fraction, weight: Fraction) -> None:
    assert parse_weight(text) == weight


@pytest.mark.parametrize(
    "text",
    [0, -1, "-0.5", "nan", "inf", "", " ", "1 2", "x", "1/0", "0x1", "1_0", "½", "1e100", "1e-100", str(MAX_WEIGHT)],
)
def test_invalid_weights_are_rejected(text: str | float) -> None:
    for parse in (parse_weight, to_fraction):
        with pytest.raises(ValueError, match="expected a weight"):
            parse(text)


@pytest.mark.parametrize(
    ("value", "weight"),
    [
        (1 / 3, Fraction(1, 3)),
        (0.1 + 0.2, Fraction(3, 10)),
        (np.float32(0.5), Fraction(1, 2)),
        ("0.3333333333333333", Fraction(1, 3)),
        (0.2689414213699951, Fraction(0.2689414213699951)),
    ],
)
def test_floats_become_nearby_simple_fractions(value: str | float, weight: Fraction) -> None:
    assert to_fraction(value) == weight


@given(st.lists(st.floats(0.01, 100), min_size=1, max_size=9), st.booleans())
def test_long_weights_are_rounded_to_same_precision(floats: list[float], absolute: bool) -> None:
    weights = [to_fraction(value) for value in floats]
    rounded, was_rounded = fit_weights(weights, absolute=absolute)
    to_integer_weights(rounded)
    scale = Fraction(1) if absolute else sum(rounded) / sum(weights)
    assert all(
        abs(new / scale - old) <= Fraction(sum(weights), 1 << 24) for new, old in zip(rounded, weights, strict=True)
    )
    assert was_rounded or all(new == old * rounded[0] / weights[0] for new, old in zip(rounded, weights, strict=True))


def test_merge_accepts_softmax_as_weights(three_inputs: list[Path], folder: Path) -> None:
    """This must also hold on a machine whose softmax differs in the last bit."""
    softmax = np.exp([1.0, 2.0, 3.0]) / np.exp([1.0, 2.0, 3.0]).sum()
    report = merge(three_inputs, out=folder / "out.safetensors", weights=list(softmax))
    assert report.weights_rounded
    found = np.array([float(weight) for weight in get_weights(report).values()])
    assert np.allclose(found / found.sum(), softmax, rtol=0, atol=1e-7)
    assert read_recipe(read_metadata(report.out)) == report.recipe


def test_parse_weight_rejects_huge_exponents() -> None:
    for text in ("1e999999999", "1e-999999999", "9" * 10**6, f"1/{'9' * 10**6}"):
        with pytest.raises(ValueError, match="expected a weight"):
            parse_weight(text)


@given(st.lists(st.sampled_from(WEIGHTS), min_size=1, max_size=6))
def test_integer_weights_preserve_values(weights: list[Fraction]) -> None:
    integers, divisor = to_integer_weights(weights)
    assert [Fraction(integer, divisor) for integer in integers] == weights
    doubled, _ = to_integer_weights([2 * weight for weight in weights])
    assert [Fraction(x, doubled[0]) for x in doubled] == [Fraction(x, integers[0]) for x in integers]


def test_integer_weights_enforce_kernel_limits() -> None:
    with pytest.raises(CheckpointError, match=f"at most {MAX_INPUTS}"):
        to_integer_weights([Fraction(1)] * (MAX_INPUTS + 1))
    with pytest.raises(CheckpointError, match="Use fewer digits"):
        to_integer_weights([Fraction(1, 99991), Fraction(1, 99989)])


# ---- merges of merged files ------------------------------------------------------------------------------------------


@pytest.fixture
def three_inputs(folder: Path) -> list[Path]:
    tensors = {"a": f32(1, 0, 8, 4), "b": f32(3, 2, 0, 4), "c": f32(0, 5, 0, 1)}
    return [write_safetensors(folder / f"{name}.safetensors", {"w": raw}) for name, raw in tensors.items()]


def get_weights(report: MergeReport) -> dict[str, Fraction]:
    weights = {report.sources[source.content_hash].stem: source.weight for source in report.recipe.sources}
    return dict(sorted(weights.items()))


def test_weight_of_merged_input_is_split_among_sources(three_inputs: list[Path], folder: Path) -> None:
    a, b, c = three_inputs
    ab = merge([a, b], out=folder / "ab.safetensors", weights=["0.5", "0.3"]).out
    grouped = merge([ab, c], sources=[a, b], out=folder / "1.safetensors", weights=["0.8", "0.2"])
    flat = merge(three_inputs, out=folder / "2.safetensors", weights=["0.5", "0.3", "0.2"])
    assert grouped.out.read_bytes() == flat.out.read_bytes()
    assert get_weights(flat) == {"a": 5, "b": 3, "c": 2}
    assert read_recipe(read_metadata(flat.out)) == flat.recipe == grouped.recipe
    assert read_metadata(flat.out)[CHECKSUM_KEY] == flat.checksum


def test_unweighted_merged_input_counts_once_per_source(three_inputs: list[Path], folder: Path) -> None:
    a, b, c = three_inputs
    ab = merge([a, b], out=folder / "ab.safetensors", weights=[3, 1]).out
    assert get_weights(merge([ab, c], sources=[a, b], out=folder / "1.safetensors")) == {"a": 3, "b": 1, "c": 2}
    assert get_weights(merge([ab], sources=[a, b], out=folder / "2.safetensors")) == {"a": 3, "b": 1}


def test_explicit_weights_of_duplicates_add_up(three_inputs: list[Path], folder: Path) -> None:
    a, b, _ = three_inputs
    copy = write_safetensors(folder / "copy.safetensors", read_safetensors(a), {"other": "words"})
    ab = merge([a, b], out=folder / "ab.safetensors").out
    report = merge([a, copy, b], out=folder / "1.safetensors", weights=[1, 2, 3])
    assert get_weights(report) == {"a": 1, "b": 1}
    assert report.copies == {str(copy): str(a)}
    assert get_weights(merge([ab, a], sources=[b], out=folder / "2.safetensors", weights=[1, 1])) == {"a": 3, "b": 1}
    for weights, expected in (([0.1, 1], "11/10"), (None, "1")):
        report = merge([a, copy], out=folder / "3.safetensors", weights=weights, method="sum", force=True)
        assert get_weights(report) == {"a": Fraction(expected)}


def test_remerging_is_idempotent(three_inputs: list[Path], folder: Path) -> None:
    original = merge(three_inputs, out=folder / "1.safetensors", method="mean", dtype="bf16")
    for inputs in (
        [original.out],
        [original.out, original.out],
        [original.out, *three_inputs],
        [three_inputs[2], original.out],
    ):
        out = merge(inputs, sources=three_inputs, out=folder / "2.safetensors", force=True).out
        assert out.read_bytes() == original.out.read_bytes()


def test_merge_rejects_conflicting_source_weights(three_inputs: list[Path], folder: Path) -> None:
    a, b, _ = three_inputs
    merge([a, b], out=folder / "ab.safetensors", weights=[2, 1])
    with pytest.raises(
        CheckpointError, match=r"a\.safetensors occurs twice, .* conflicting weights .* a weight for every input"
    ):
        merge([folder / "ab.safetensors", a], sources=[b], out=folder / "out.safetensors")
    merge([folder / "ab.safetensors", a], sources=[b], out=folder / "out.safetensors", weights=[3, 1])


def test_merge_rejects_inputs_merged_with_different_methods(three_inputs: list[Path], folder: Path) -> None:
    a, b, c = three_inputs
    merge([a, b], out=folder / "1.safetensors", method="sum")
    merge([b, c], out=folder / "2.safetensors", method="mean")
    pair = [folder / "1.safetensors", folder / "2.safetensors"]
    with pytest.raises(CheckpointError, match=r"one uses method (sum|mean) and the other uses (sum|mean)"):
        merge(pair, out=folder / "out.safetensors")
    with pytest.raises(CheckpointError, match="one uses method"):
        merge(pair[:1], out=folder / "out.safetensors", method="mean")
    assert not (folder / "out.safetensors").exists()
    unexpanded = merge(pair, out=folder / "out.safetensors", no_expand=True)
    assert values(read_safetensors(unexpanded.out)["w"]) == [2.75, 2.75, 8, 5.25]
    assert set(unexpanded.sources.values()) == set(pair)


def test_base_and_mask_must_be_passed_again(three_inputs: list[Path], folder: Path) -> None:
    a, b, c = three_inputs
    base = write_safetensors(folder / "base.safetensors", {"w": f32(1, 1, 1, 1)})
    mask = write_safetensors(folder / "mask.safetensors", {"w": f32(0, 0, 0, 1)})
    flat = merge(three_inputs, out=folder / "flat.safetensors", base=base, mask_from=mask)
    ab = merge([a, b], out=folder / "ab.safetensors", base=base, mask_from=mask).out
    grouped = merge([ab, c], sources=[a, b], out=folder / "grouped.safetensors", base=base, mask_from=mask)
    assert grouped.out.read_bytes() == flat.out.read_bytes()
    with pytest.raises(CheckpointError, match=f"{flat.recipe.base[:16]}.*--base"):
        merge([ab, c], sources=[a, b], out=None, mask_from=mask)
    with pytest.raises(CheckpointError, match=f"{flat.recipe.mask[:16]}.*--mask-from"):
        merge([ab, c], sources=[a, b], out=None, base=base)
    with pytest.raises(CheckpointError, match=r"one uses base .* the same base"):
        merge([ab, c], sources=[a, b], out=None, base=mask, mask_from=mask)


def test_missing_sources_are_named(three_inputs: list[Path], folder: Path) -> None:
    a, b, c = three_inputs
    ab = merge([a, b], out=folder / "ab.safetensors")
    hashes = {path: content_hash for content_hash, path in ab.sources.items()}
    with pytest.raises(CheckpointError, match=rf"ab\.safetensors.*{hashes[a][:16]}.*--source .*--no-expand") as caught:
        merge([ab.out, c], sources=[b], out=folder / "out.safetensors")
    assert hashes[b][:16] not in str(caught.value) and not (folder / "out.safetensors").exists()
    moved = a.rename(folder / "moved.safetensors")
    assert merge([ab.out, c], sources=[b, moved], out=None).sources[hashes[a]] == moved


def test_source_that_would_be_ignored_is_rejected(three_inputs: list[Path], folder: Path) -> None:
    """The user probably expects it to be merged."""
    a, b, c = three_inputs
    ab = merge([a, b], out=folder / "ab.safetensors").out
    for inputs, sources, no_expand in (([ab], [a, b, c], False), ([a, b], [c], False), ([ab], [c], True)):
        with pytest.raises(CheckpointError, match=r"c\.safetensors"):
            merge(inputs, sources=sources, no_expand=no_expand, out=None)


def test_modified_merge_is_not_expanded(three_inputs: list[Path], folder: Path) -> None:
    original = merge(three_inputs[:2], out=folder / "ab.safetensors")
    data = bytearray(original.out.read_bytes())
    data[-1] ^= 1
    original.out.write_bytes(data)
    with pytest.raises(CheckpointError, match=r"ab\.safetensors was modified after .* from 2 files.*--no-expand"):
        merge([original.out, three_inputs[2]], out=folder / "out.safetensors")
    report = merge([original.out, three_inputs[2]], out=folder / "out.safetensors", no_expand=True)
    assert len(report.sources) == 2


# ---- inherited metadata ----------------------------------------------------------------------------------------------


def read_inherited_metadata(report: MergeReport) -> dict[str, str]:
    return {k: v for k, v in read_metadata(report.out).items() if k not in (METADATA_KEY, CHECKSUM_KEY)}


def write_with_metadata(folder: Path, name: str, value: float, **metadata: str) -> Path:
    return write_safetensors(folder / f"{name}.safetensors", {"w": f32(value)}, metadata)


def test_common_metadata_is_inherited_in_any_grouping(folder: Path) -> None:
    paths = [
        write_with_metadata(folder, "a", 0, model="m", step="1", z="z", a="a"),
        write_with_metadata(folder, "b", 1, a="a", z="z", step="2", model="m"),
        write_with_metadata(folder, "c", 2, z="z", model="m", own="x"),
    ]
    no_metadata = write_safetensors(folder / "silent.safetensors", {"w": f32(0)})  # a copy of the first
    flat = merge(paths, out=folder / "flat.safetensors")
    assert read_inherited_metadata(flat) == {"format": "pt", "model": "m", "z": "z"}
    for order in ([*paths, no_metadata], [no_metadata, *paths], [no_metadata, paths[2], paths[0], paths[1]]):
        assert merge(order, out=folder / "out.safetensors", force=True).out.read_bytes() == flat.out.read_bytes()
    merge([no_metadata, paths[0], paths[1]], out=folder / "pair.safetensors")
    sources = [no_metadata, paths[1]]
    grouped = merge(
        [folder / "pair.safetensors", paths[2]], sources=sources, out=folder / "out.safetensors", force=True
    )
    assert grouped.out.read_bytes() == flat.out.read_bytes()


def test_conflicting_metadata_of_duplicates_is_dropped(folder: Path) -> None:
    a = write_with_metadata(folder, "a", 0, step="1", z="z")
    copy = write_with_metadata(folder, "copy", 0, step="2", z="z")
    b = write_with_metadata(folder, "b", 1, step="1", z="z")
    for order in ([a, copy, b], [copy, a, b], [b, copy, a]):
        report = merge(order, out=folder / "out.safetensors", force=True)
        assert read_inherited_metadata(report) == {"format": "pt", "z": "z"}


def test_common_format_entry_is_kept(folder: Path) -> None:
    paths = [write_safetensors(folder / f"{i}.safetensors", {"w": f32(i)}, {"format": "mlx"}) for i in range(2)]
    assert read_inherited_metadata(merge(paths, out=folder / "out.safetensors")) == {"format": "mlx"}

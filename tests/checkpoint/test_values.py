"""Compare merged values with an exact reference for every method, dtype and option, and check simple examples."""

from __future__ import annotations

from collections.abc import Sequence
from fractions import Fraction
from pathlib import Path

import numpy as np
import pytest
from hypothesis import event, given, settings

from spikemesh.checkpoint import MergeReport, merge, verify
from spikemesh.checkpoint.io.hashing import CHUNK_BYTES
from spikemesh.checkpoint.recipe import DTYPES
from spikemesh.errors import CheckpointError
from spikemesh.kernels import ALL_DTYPES
from tests.checkpoint import reference
from tests.checkpoint.conftest import temp_folder
from tests.checkpoint.files import Raw, Tensors, f32, read_safetensors, values, write, write_safetensors
from tests.checkpoint.strategies import Case, Workspace, cases

MASK_TEMPLATES = ("{}", "{}_mask", "{}.mask")


def list_sources(case: Case) -> list[tuple[Tensors, Fraction]]:
    """Return the distinct inputs with their weights. The explicit weights of duplicates add up."""
    weights = case.weights or [Fraction(1)] * len(case.inputs)
    output: list[tuple[Tensors, Fraction]] = []
    for tensors, weight in zip(case.inputs, weights, strict=True):
        same = next((i for i, (other, _) in enumerate(output) if dict(tensors) == dict(other)), None)
        if same is None:
            output.append((tensors, weight))
        elif case.weights is not None:
            output[same] = (tensors, output[same][1] + weight)
    return output


def compute_expected(case: Case) -> dict[str, list[Fraction]]:
    """Compute the exact result of each float tensor."""
    output = {}
    for name in {name for tensors in case.inputs for name in tensors}:
        sources = [(tensors[name], weight) for tensors, weight in list_sources(case) if name in tensors]
        element = sources[0][0].element
        count = len(reference.is_nonzero(sources[0][0].element, sources[0][0].data))
        if element not in reference.FORMATS:
            continue
        base = [Fraction(0)] * count
        if case.base is not None and name in case.base:
            base = reference.decode(element, case.base[name].data)
        masked = [False] * count
        for form in reversed(MASK_TEMPLATES):
            if case.mask is not None and (mask := case.mask.get(form.format(name))) is not None:
                masked = reference.is_nonzero(mask.element, mask.data)
        columns = zip(*(reference.decode(element, raw.data) for raw, _ in sources), strict=True)
        output[name] = [
            reference.combine(case.method, column, [weight for _, weight in sources], base[i], masked[i])
            for i, column in enumerate(columns)
        ]
    base_only = {
        name: raw for name, raw in (case.base or {}).items() if name not in {n for t in case.inputs for n in t}
    }
    output |= {
        n: reference.decode(raw.element, raw.data) for n, raw in base_only.items() if raw.element in reference.FORMATS
    }
    return output


@pytest.mark.long
@settings(max_examples=120)
@given(cases())
def test_merge_is_exact_and_rounded_once(case: Case) -> None:
    check_values(case)


def check_values(case: Case) -> None:
    exact = compute_expected(case)
    with temp_folder() as folder:
        workspace = Workspace(folder, case)
        try:
            report = workspace.merge_all()
        except CheckpointError as error:
            event(str(error).split(" in ")[0])
            assert "the result overflows" in str(error)
            assert is_beyond_range(case, exact)
            return
        event(f"{case.method}, {'base' if case.base else ''} {'mask' if case.mask else ''} {case.dtype}")
        result = read_safetensors(report.out)
    inputs = {name for tensors in case.inputs for name in tensors}
    from_base = (case.base or {}).keys() - inputs
    assert result.keys() - inputs == set(report.from_base) == from_base
    numbers = {name: reference.decode(raw.element, raw.data) for name, raw in result.items() if name in exact}
    assert numbers == {
        n: reference.decode(get_output_dtype(case, n), data) for n, data in encode_expected(case, exact).items()
    }
    merged_alone = {name: data for name, data in encode_expected(case, exact).items() if name in inputs}
    assert {name: raw.data for name, raw in result.items() if name in merged_alone} == merged_alone
    for name in inputs:
        raw = result[name]
        source = next(tensors[name] for tensors in case.inputs if name in tensors)
        assert raw.shape == source.shape
        if name not in exact:
            assert raw == source
    check_counts(case, exact, report, result)


def encode_expected(case: Case, exact: dict[str, list[Fraction]]) -> dict[str, bytes]:
    return {name: reference.encode(get_output_dtype(case, name), numbers) for name, numbers in exact.items()}


def is_beyond_range(case: Case, exact: dict[str, list[Fraction]]) -> bool:
    try:
        encode_expected(case, exact)
    except OverflowError:
        return True
    return False


def get_output_dtype(case: Case, name: str) -> str:
    kept = next(tensors[name].element for tensors in (*case.inputs, case.base or {}) if name in tensors)
    return DTYPES.get(case.dtype, kept)


def check_counts(case: Case, exact: dict[str, list[Fraction]], report: MergeReport, result: Tensors) -> None:
    written = {name: reference.is_nonzero(result[name].element, result[name].data) for name in exact}
    underflows = {
        name: sum(value != 0 and not kept for value, kept in zip(numbers, written[name], strict=True))
        for name, numbers in exact.items()
    }
    assert report.num_tensors == len(result)
    assert report.num_floats == sum(map(len, exact.values()))
    assert report.num_nonzero == sum(map(sum, written.values()))
    assert report.underflows == {name: count for name, count in underflows.items() if count}
    num_sources = len(list_sources(case))
    occurrences = {
        name: sum(name in tensors for tensors, _ in list_sources(case))
        for name in result.keys() - set(report.from_base)
    }
    assert {name: len(paths) for name, paths in report.partial_tensors.items()} == {
        name: count for name, count in occurrences.items() if count < num_sources
    }


# ---- simple examples -------------------------------------------------------------------------------------------------


def merge_values(folder: Path, *inputs: Sequence[float], **options: object) -> list[float]:
    paths = [write_safetensors(folder / f"{i}.safetensors", {"w": f32(*w)}) for i, w in enumerate(inputs)]
    out = folder / "out.safetensors"
    merge(paths, out=out, force=True, **options)  # type: ignore[arg-type]
    return values(read_safetensors(out)["w"])


def test_mask_makes_zeros_active(folder: Path) -> None:
    """The mask is 1 at the first element, 0 at the second, and -0.0 at the third."""
    mask = write_safetensors(folder / "mask.safetensors", {"w_mask": f32(1, 0, -0.0)})
    assert merge_values(folder, [3, 3, 3], [0, 0, 0], mask_from=mask) == [1.5, 3, 3]
    assert merge_values(folder, [3, 3, 3], [0, 0, 0]) == [3, 3, 3]


@pytest.mark.parametrize("element", ["F64", "F32", "F16", "BF16", "F8_E4M3", "F8_E5M2", "I64", "I8", "U16", "BOOL"])
def test_mask_may_have_any_dtype(folder: Path, element: str) -> None:
    one = (1).to_bytes(8, "little") if element == "BOOL" else b"\x00" * 7 + b"\x01"
    width = {"F64": 8, "I64": 8, "F32": 4}.get(element, 2 if element in ("F16", "BF16", "U16") else 1)
    raw = Raw(element, (2,), (one[:width] if element == "BOOL" else one[-width:]) + bytes(width))
    mask = write_safetensors(folder / "mask.safetensors", {"w.mask": raw})
    assert merge_values(folder, [4, 4], [0, 0], mask_from=mask) == [2, 4]


# ---- tensors that span several tiles ---------------------------------------------------------------------------------

LONG = 2 * CHUNK_BYTES + 4096 + 5


def repeat_values(numbers: Sequence[float], dtype: str, count: int) -> np.ndarray:
    return np.resize(np.array(numbers, dtype), count)


@pytest.mark.long
@pytest.mark.parametrize(("element", "dtype"), [("F32", "keep"), ("F32", "bf16"), ("F8_E5M2", "f32")])
@pytest.mark.parametrize("num_threads", [1, 3])
def test_merge_across_several_tiles(folder: Path, element: str, dtype: str, num_threads: int) -> None:
    """The base, the mask and the output have different element sizes, so their hash chunks end at other elements."""
    # The periods are not powers of two, so all chunks differ. Every dtype can represent these values.
    a = [1, 0, 2, 0.5, 3]
    b = [4, 8, 0, 0.5, 0, 6, 1]
    base = [0.5, 0, 2]
    mask = [1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 1]
    width = ALL_DTYPES[element].size_bytes
    count = LONG // width

    def raw(numbers: Sequence[float]) -> Raw:
        bits = np.frombuffer(reference.encode(element, [Fraction(x) for x in numbers]), f"V{width}")
        return Raw(element, (count,), np.resize(bits, count).tobytes())

    mask_raw = Raw("I64", (count,), repeat_values(mask, "<i8", count).tobytes())
    paths = write(folder, a={"w": raw(a)}, b={"w": raw(b)}, base={"w": raw(base)}, mask={"w": mask_raw})
    report = merge(
        paths[:2],
        out=folder / "out.safetensors",
        base=paths[2],
        mask_from=paths[3],
        dtype=dtype,
        num_threads=num_threads,
    )
    x, y, z = (repeat_values(numbers, "<f8", count) for numbers in (a, b, base))
    active = repeat_values(mask, "<i8", count) != 0
    p = (x != z) | active
    q = (y != z) | active
    total = p.astype(int) + q
    mean = np.where(total > 0, (x * p + y * q) / np.maximum(total, 1), z)
    result = read_safetensors(report.out)["w"]
    bits = np.frombuffer(result.data, "<u2" if result.element == "BF16" else "<u4")
    output = (bits.astype("<u4") << 16 if result.element == "BF16" else bits).view("<f4")
    assert np.array_equal(output, mean.astype("<f4"))
    assert report.num_nonzero == np.count_nonzero(mean)


@pytest.mark.parametrize("cache_fraction", [0.0, 1.0], ids=["direct", "cached"])
def test_output_is_identical_on_disk_and_in_ram(
    folder: Path, tmp_path: Path, cache_fraction: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Use tensors that start and end anywhere in a page, and write them with and without the page cache."""
    rng = np.random.default_rng(0)
    inputs = []
    for number in range(2):
        tensors = {
            f"{element}{count}": Raw(element, (count,), rng.integers(0, 50, count * width, np.uint8).tobytes())
            for element, width in (("F32", 4), ("BF16", 2), ("F8_E5M2", 1))
            for count in (1, 1023, 4096, 300_001)
        }
        inputs.append(write_safetensors(folder / f"{number}.safetensors", tensors))
    expected = merge(inputs, out=folder / "out.safetensors").out.read_bytes()
    monkeypatch.setattr("spikemesh.checkpoint.io.writer.PAGE_CACHE_FRACTION", cache_fraction)
    assert merge(inputs, out=tmp_path / "out.safetensors").out.read_bytes() == expected
    shards = merge(inputs, out=tmp_path / "out", shard_bytes=1_000_000)
    assert verify(shards.out, inputs).differences == ()


def test_integer_conflict_in_last_tile_is_located(folder: Path) -> None:
    numbers = np.zeros(LONG, np.uint8)
    other = numbers.copy()
    other[LONG - 3 :] = 1
    paths = write(folder, a={"n": Raw("U8", (LONG,), numbers.tobytes())}, b={"n": Raw("U8", (LONG,), other.tobytes())})
    with pytest.raises(CheckpointError, match=f"first at element {LONG - 3}"):
        merge(paths, out=folder / "out.safetensors")

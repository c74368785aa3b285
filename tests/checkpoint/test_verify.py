"""Tests for `verify`, which must accept only bit-identical results and report where others differ."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given

from spikemesh.checkpoint import VerifyReport, inspect, merge, verify
from spikemesh.checkpoint.engine import Engine
from spikemesh.checkpoint.io.hashing import CHUNK_BYTES
from spikemesh.checkpoint.recipe import CHECKSUM_KEY, METADATA_KEY
from spikemesh.checkpoint.verify import METADATA_PREFIX
from spikemesh.errors import CheckpointError, InvalidData
from tests.checkpoint.conftest import temp_folder
from tests.checkpoint.files import (
    Raw,
    f32,
    i64,
    list_leftovers,
    read_metadata,
    read_safetensors,
    to_torch_tensors,
    write_safetensors,
    write_shards,
    write_torch,
)
from tests.checkpoint.strategies import Case, Workspace, cases


@pytest.fixture
def inputs(folder: Path) -> list[Path]:
    ids = i64(7)
    return [
        write_safetensors(folder / "a.safetensors", {"w": f32(1, 2, 3), "v": f32(0.5), "ids": ids}, {"model": "m"}),
        write_safetensors(folder / "b.safetensors", {"w": f32(4, 2, 0), "v": f32(0.25), "ids": ids}, {"model": "m"}),
    ]


@pytest.fixture
def out(inputs: list[Path], folder: Path) -> Path:
    return merge(inputs, out=folder / "out.safetensors").out


def get_difference_names(report: VerifyReport) -> list[str]:
    return [difference.tensor for difference in report.differences]


@pytest.mark.long
@given(cases(huge=False))
def test_every_merge_verifies(case: Case) -> None:
    with temp_folder() as folder:
        workspace = Workspace(folder, case)
        merge_report = workspace.merge_all()
        extras = {"base": workspace.base, "mask_from": workspace.mask}
        report = verify(merge_report.out, workspace.inputs, **extras)
        assert report.differences == () and report.recipe == merge_report.recipe
        assert report.num_tensors == merge_report.num_tensors and report.num_bytes == merge_report.bytes_written
        assert verify(merge_report.out, workspace.inputs[::-1], num_threads=1, **extras).differences == ()


@pytest.mark.long
def test_verify_detects_every_flipped_byte(inputs: list[Path], folder: Path) -> None:
    """A flip in the data is located exactly. A flip in the header causes a difference or an error."""
    out = merge(inputs, out=folder / "out.safetensors", weights=[1, 2], method="sum").out
    good = out.read_bytes()
    start = 8 + int.from_bytes(good[:8], "little")
    spaces = start - len(good[:start].rstrip(b" "))
    positions = [*range(start - spaces + 3), *range(start, len(good))]
    for position in positions:
        for flip in (0x01, 0x80, 0xFF):
            data = bytearray(good)
            data[position] ^= flip
            out.write_bytes(data)
            try:
                report = verify(out, inputs)
            except (InvalidData, CheckpointError) as error:
                assert position < start, position
                assert str(error)
                continue
            assert report.differences, position
            if position >= start:
                (difference,) = [d for d in report.differences if not d.tensor.startswith(METADATA_PREFIX)]
                raw = read_safetensors(out)
                tensor = raw[difference.tensor]
                size = len(tensor.data) // tensor.shape[0]
                stored = tensor.data[difference.element * size :][:size]
                assert stored.hex() == difference.actual != difference.expected
                assert good[start:].count(bytes.fromhex(difference.expected))
    out.write_bytes(good)
    assert verify(out, inputs).differences == ()


def test_verify_reports_first_difference(folder: Path) -> None:
    """Three threads may find the differences in any order."""
    count = CHUNK_BYTES
    a = write_safetensors(folder / "a.safetensors", {"w": Raw("F32", (count,), b"\0\0\x80\x3f" * count)})
    out = merge([a], out=folder / "out.safetensors").out
    data = bytearray(out.read_bytes())
    start = len(data) - 4 * count
    for element in (count - 1, count // 2, 300_001):
        data[start + 4 * element] ^= 1
    out.write_bytes(data)
    report = verify(out, [a], num_threads=3)
    (difference,) = [d for d in report.differences if d.tensor == "w"]
    assert (difference.element, difference.expected, difference.actual) == (300_001, "0000803f", "0100803f")


def rewrite(out: Path, change: Callable[[dict[str, Raw], dict[str, str]], object]) -> None:
    tensors = read_safetensors(out)
    metadata = read_metadata(out)
    change(tensors, metadata)
    write_safetensors(out, tensors, metadata)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda t, _: t.pop("v"), ["v"]),
        (lambda t, _: t.update(more=f32(1)), ["more"]),
        (lambda t, _: t.update(v=Raw("I32", (1,), t["v"].data)), ["v"]),
        (lambda t, _: t.update(v=f32(0.375, shape=())), ["v"]),
        (lambda t, _: (t.pop("v"), t.update(u=f32(0.375))), ["u", "v"]),
        (lambda t, _: t.update(ids=i64(8)), ["ids"]),
        (lambda _, m: m.update(model="n"), [METADATA_PREFIX + "model"]),
        (lambda _, m: m.pop("model"), [METADATA_PREFIX + "model"]),
        (lambda _, m: m.pop("format"), [METADATA_PREFIX + "format"]),
        (lambda _, m: m.pop(CHECKSUM_KEY), [METADATA_PREFIX + CHECKSUM_KEY]),
        (lambda _, m: m.update({CHECKSUM_KEY: "0" * 64}), [METADATA_PREFIX + CHECKSUM_KEY]),
        (lambda _, m: m.update({METADATA_KEY: m[METADATA_KEY] + " "}), [METADATA_PREFIX + METADATA_KEY]),
        (lambda _, m: m.update(note="written by another program"), []),
        (lambda t, _: t.update(dict(reversed(list(t.items())))), []),
    ],
)
def test_verify_names_changed_entries(
    change: Callable[[dict[str, Raw], dict[str, str]], object], expected: list[str], inputs: list[Path], out: Path
) -> None:
    rewrite(out, change)
    assert get_difference_names(verify(out, inputs)) == expected


def test_verify_compares_metadata_of_every_shard(inputs: list[Path], folder: Path) -> None:
    out = merge(inputs, out=folder / "out", shard_bytes=4).out
    assert verify(out, inputs).differences == ()
    shard = sorted(out.glob("*.safetensors"))[-1]
    rewrite(shard, lambda _, metadata: metadata.update(model="n"))
    assert get_difference_names(verify(out, inputs)) == [METADATA_PREFIX + "model"]


def test_verify_detects_edited_recipe(inputs: list[Path], out: Path) -> None:
    def change(_: dict[str, Raw], metadata: dict[str, str]) -> None:
        recipe = json.loads(metadata[METADATA_KEY])
        recipe["sources"][0]["weight"] = "3"
        metadata[METADATA_KEY] = json.dumps(recipe, separators=(",", ":"))

    rewrite(out, change)
    assert get_difference_names(verify(out, inputs)) == [METADATA_PREFIX + CHECKSUM_KEY, "v", "w"]


# ---- inputs ----------------------------------------------------------------------------------------------------------


def test_verify_rejects_unrelated_inputs(inputs: list[Path], out: Path, folder: Path) -> None:
    other = write_safetensors(folder / "c.safetensors", {"w": f32(9)})
    with pytest.raises(CheckpointError, match=r"c\.safetensors is not a source of this merge"):
        verify(out, [*inputs, other])
    with pytest.raises(CheckpointError, match=r"c\.safetensors is not a source of this merge"):
        verify(out, [other])


def test_verify_rejects_plain_checkpoint(inputs: list[Path]) -> None:
    with pytest.raises(CheckpointError, match=r"a\.safetensors has no merge recipe in its metadata"):
        verify(inputs[0], inputs)


def test_verify_accepts_inputs_in_other_file_formats(inputs: list[Path], out: Path, folder: Path) -> None:
    tensors = read_safetensors(inputs[0])
    copies = [
        write_torch(folder / "a.pt", to_torch_tensors(tensors)),
        write_shards(folder / "shards", tensors),
        write_safetensors(folder / "copy.safetensors", dict(reversed(tensors.items()))),
    ]
    for copy in copies:
        assert verify(out, [copy, inputs[1]]).differences == ()
    assert verify(out, [*copies, *inputs]).differences == ()


def test_verify_accepts_intermediate_merges(inputs: list[Path], folder: Path) -> None:
    c = write_safetensors(folder / "c.safetensors", {"w": f32(9, 9, 9)})
    pair = merge(inputs, out=folder / "pair.safetensors").out
    out = merge([pair, c], sources=inputs, out=folder / "out.safetensors").out
    assert verify(out, [pair, c, *inputs]).differences == ()
    assert verify(out, [c, *inputs]).differences == ()
    other = merge(
        [inputs[0], write_safetensors(folder / "d.safetensors", {"w": f32(8, 8, 8)})], out=folder / "other"
    ).out
    with pytest.raises(CheckpointError, match="other is not a source of this merge"):
        verify(out, [other, c])
    unexpanded = merge([pair, c], out=folder / "as-is.safetensors", no_expand=True).out
    assert verify(unexpanded, [pair, c]).differences == ()


def test_verify_names_the_files_that_it_lacks(inputs: list[Path], folder: Path) -> None:
    base = write_safetensors(folder / "base.safetensors", {"w": f32(1, 1, 1)})
    mask = write_safetensors(folder / "mask.safetensors", {"w": f32(1, 0, 1)})
    out = merge(inputs, out=folder / "out.safetensors", base=base, mask_from=mask).out
    cases = [
        (base, inputs, None, mask),
        (base, inputs, mask, mask),
        (mask, inputs, base, None),
        (mask, inputs, base, base),
        (inputs[1], inputs[:1], base, mask),
    ]
    for lacking, passed_inputs, passed_base, passed_mask in cases:
        with pytest.raises(CheckpointError, match=inspect(lacking).content_hash[:16]):
            verify(out, passed_inputs, base=passed_base, mask_from=passed_mask)
    assert verify(out, inputs, base=base, mask_from=mask).differences == ()


def test_verify_rejects_unused_base(inputs: list[Path], out: Path) -> None:
    with pytest.raises(CheckpointError, match="the base differs from the one in the recipe: expected no base"):
        verify(out, inputs, base=inputs[0])


@pytest.mark.parametrize("role", ["base", "mask_from"])
def test_verify_rejects_base_or_mask_that_changes_after_it_was_hashed(
    role: str, inputs: list[Path], folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    extra = write_safetensors(folder / "extra.safetensors", {"w": f32(1, 1, 1), "v": f32(1)})
    out = merge(inputs, out=folder / "out.safetensors", **{role: extra}).out  # type: ignore[arg-type]
    run = Engine.run

    def change_and_run(engine: Engine, label: str, num_threads: int | None) -> None:
        write_safetensors(extra, {"w": f32(1, 1, 2), "v": f32(1)})
        run(engine, label, num_threads)

    monkeypatch.setattr(Engine, "run", change_and_run)
    with pytest.raises(InvalidData, match=r"extra\.safetensors has changed"):
        verify(out, inputs, **{role: extra})  # type: ignore[arg-type]


def test_verify_and_inspect_write_nothing(inputs: list[Path], out: Path, folder: Path) -> None:
    before = {path: path.stat().st_mtime_ns for path in folder.glob("*.safetensors")}
    verify(out, inputs)
    inspect(out)
    assert {path: path.stat().st_mtime_ns for path in folder.glob("*.safetensors")} == before
    assert not list_leftovers(folder)

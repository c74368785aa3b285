"""Test opening nested PyTorch files, sharded checkpoints and model folders, and detecting their formats."""

from __future__ import annotations

import json
import os
from collections import OrderedDict
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import torch

from spikemesh.checkpoint import inspect, merge, open_checkpoint
from spikemesh.errors import CheckpointError, InvalidData
from spikemesh.kernels import ALL_DTYPES
from testbed.machine import count_open_files, needs_posix
from tests.checkpoint.files import (
    Raw,
    Tensors,
    f32,
    i64,
    read_safetensors,
    to_torch_tensors,
    values,
    write_safetensors,
    write_shards,
    write_torch,
)

TENSORS = {"w": f32(1, 2), "ids": i64(3)}


def read_all(path: Path) -> Tensors:
    """Read every tensor with `open_checkpoint`."""
    checkpoint = open_checkpoint(path)
    result = {}
    for name, tensor in checkpoint.tensors.items():
        data = bytearray(tensor.size_bytes)
        tensor.read(0, memoryview(data))
        result[name] = Raw(tensor.dtype.name, tensor.shape, bytes(data))
    checkpoint.close()
    return result


# ---- PyTorch files ---------------------------------------------------------------------------------------------------


def test_training_checkpoint_is_flattened_and_non_tensors_are_reported(folder: Path) -> None:
    model = torch.nn.Linear(3, 2)
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.ones(1, 3)).sum().backward()
    optimizer.step()
    saved = {
        "model_state_dict": model.state_dict(),
        "optimizer": optimizer.state_dict(),
        "epoch": 7,
        "history": [0.5, {"loss": torch.tensor(0.25), "note": None}],
        "config": OrderedDict(name="x"),
        "nothing": {},
    }
    checkpoint = open_checkpoint(write_torch(folder / "training.pt", saved))
    moments = {f"optimizer.state.{i}.{name}" for i in (0, 1) for name in ("exp_avg", "exp_avg_sq", "step")}
    assert set(checkpoint.tensors) == {
        "model_state_dict.weight",
        "model_state_dict.bias",
        "history.1.loss",
        *moments,
    }
    assert list(checkpoint.tensors) == sorted(checkpoint.tensors)
    assert {"epoch", "history.0", "history.1.note", "config.name", "optimizer.param_groups.0.lr"} <= set(
        checkpoint.ignored
    )
    assert inspect(folder / "training.pt").ignored == checkpoint.ignored
    report = merge([folder / "training.pt"], out=folder / "out.safetensors")
    assert report.ignored == {str(folder / "training.pt"): checkpoint.ignored}
    raw = read_safetensors(report.out)["model_state_dict.weight"]
    assert values(raw) == model.weight.detach().reshape(-1).tolist()


def make_views() -> dict[str, torch.Tensor]:
    whole = torch.arange(60, dtype=torch.float32)
    return {
        "transposed": whole.reshape(6, 10).t(),
        "permuted": whole.reshape(3, 4, 5).permute(2, 0, 1),
        "sliced": whole.reshape(6, 10)[1:5:2, 3:],
        "strided": whole[5::7],
        "expanded": whole[:3].reshape(3, 1).expand(3, 4),
        "from one": torch.tensor(2.5).expand(2, 3),
        "single element": torch.empty_strided((1,), (4,)).fill_(3.0),
        "single row": torch.empty_strided((1, 1, 2), (7, 5, 3)).fill_(4.0),
        "scalar": whole[7],
        "empty": whole[:0],
        "empty rows": whole[:0].reshape(3, 0),
        "parameter": torch.nn.Parameter(whole[:4].reshape(2, 2).t()),
        "tied": whole,
    }


def test_any_range_of_a_strided_tensor_can_be_read(folder: Path) -> None:
    tensors = make_views()
    checkpoint = open_checkpoint(write_torch(folder / "views.pt", tensors))
    whole = read_all(folder / "views.pt")
    for name, tensor in tensors.items():
        data = tensor.detach().contiguous().reshape(-1).numpy().tobytes()
        assert whole[name] == Raw("F32", tuple(tensor.shape), data)
        for start in range(0, len(data) + 1, 4):
            for end in range(start, len(data) + 1, 12):
                part = bytearray(end - start)
                checkpoint.tensors[name].read(start, memoryview(part))
                assert part == data[start:end], name


def test_reading_a_transposed_tensor_copies_only_the_requested_range(folder: Path) -> None:
    """Copying a whole 8 MB row for each tile would take quadratic time and extra memory."""
    wide = torch.zeros(2_000_000, 2).t()
    tensor = open_checkpoint(write_torch(folder / "wide.pt", {"w": wide})).tensors["w"]
    allocated: list[int] = []
    real = torch.Tensor.clone
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.Tensor, "clone", lambda t, **kw: (allocated.append(t.nbytes), real(t, **kw))[1])
        tensor.read(4 * 1_999_990, memoryview(bytearray(80)))
    assert sum(allocated) == 80


def test_every_dtype_reads_identically_from_every_format(folder: Path) -> None:
    """The content hash does not depend on the file format."""
    tensors = {
        name: Raw(name, (2, 3), bytes(i % 2 for i in range(6 * element.size_bytes)))
        for name, element in ALL_DTYPES.items()
    }
    paths = [
        write_safetensors(folder / "a.safetensors", tensors),
        write_safetensors(folder / "b.safetensors", dict(reversed(tensors.items())), {"other": "words"}),
        write_torch(folder / "c.pt", to_torch_tensors(tensors)),
        write_shards(folder / "d", tensors, 4),
        folder / "d" / "model.safetensors.index.json",
    ]
    assert all(read_all(path) == dict(sorted(tensors.items())) for path in paths)
    assert len({inspect(path).content_hash for path in paths}) == 1
    report = merge(paths, out=folder / "out.safetensors")
    assert len(report.sources) == 1
    assert read_safetensors(report.out) == tensors


@pytest.mark.parametrize(
    "other",
    [
        {"w": f32(1, 3), "ids": i64(3)},
        {"v": f32(1, 2), "ids": i64(3)},
        {"w": f32(1, 2, shape=(2, 1)), "ids": i64(3)},
        {"w": Raw("I32", (2,), f32(1, 2).data), "ids": i64(3)},
        {"w": f32(1, 2)},
        {"w": f32(1, 2), "ids": i64(3), "more": f32()},
    ],
)
def test_content_hash_covers_names_dtypes_shapes_and_values(folder: Path, other: Tensors) -> None:
    paths = [write_safetensors(folder / f"{i}.safetensors", tensors) for i, tensors in enumerate((TENSORS, other))]
    first, second = (inspect(path).content_hash for path in paths)
    assert first != second


@pytest.mark.parametrize(
    ("value", "names"),
    [
        (torch.ones(2), ["tensor"]),
        ([torch.ones(1), (torch.ones(1),)], ["0", "1.0"]),
        ({"": torch.ones(1)}, ["tensor"]),
        ({1: {2.5: torch.ones(1)}, None: torch.ones(1)}, ["1.2.5", "None"]),
        ({"a": 1, "a.b": 2, "c": torch.ones(1)}, ["c"]),
        ({"a": {"b": 1}, "a.b": torch.ones(1)}, ["a.b"]),
        ({"a.b": torch.ones(1), "a": {"b": 1}}, ["a.b"]),
    ],
)
def test_nested_keys_become_dotted_names(folder: Path, value: Any, names: list[str]) -> None:
    assert list(open_checkpoint(write_torch(folder / "a.pt", value)).tensors) == names


@pytest.mark.parametrize(
    "value", [{"a.b": torch.ones(1), "a": {"b": torch.ones(1)}}, {1: torch.ones(1), "1": torch.ones(1)}]
)
def test_duplicate_tensor_names_are_rejected(folder: Path, value: Any) -> None:
    with pytest.raises(InvalidData, match=r"a\.pt has two tensors named '(a\.b|1)'"):
        open_checkpoint(write_torch(folder / "a.pt", value))


@pytest.mark.parametrize(
    ("tensor", "detail"),
    [
        (torch.ones(2, dtype=torch.complex64), "torch.complex64"),
        (torch.ones(2, device="meta"), "meta"),
    ],
)
def test_complex_and_meta_tensors_are_rejected(folder: Path, tensor: torch.Tensor, detail: str) -> None:
    with pytest.raises(InvalidData, match=rf"tensor 'w' is unsupported \(.*{detail}.*dense CPU tensor"):
        open_checkpoint(write_torch(folder / "a.pt", {"w": tensor}))


def test_format_is_detected_from_contents(folder: Path) -> None:
    assert read_all(write_safetensors(folder / "a.pt", TENSORS)) == TENSORS
    assert read_all(write_torch(folder / "b.model", to_torch_tensors(TENSORS))) == dict(sorted(TENSORS.items()))
    with pytest.raises(InvalidData, match=r"c\.safetensors is a PyTorch file .* Rename it to end in \.pt"):
        open_checkpoint(write_torch(folder / "c.safetensors", to_torch_tensors(TENSORS)))


@pytest.mark.parametrize("length", [0x80, 0x180, 0x280, 0x380, 0x480, 0x580])
def test_a_header_whose_length_looks_like_a_pickle_is_read(folder: Path, length: int) -> None:
    for size in range(length):
        path = write_safetensors(folder / "a.safetensors", {"w": f32(1)}, {"x": "y" * size})
        if path.read_bytes()[:2] == length.to_bytes(2, "little"):
            break
    assert read_all(path) == {"w": f32(1)}


# ---- shards and folders ----------------------------------------------------------------------------------------------


def test_shards_of_pytorch_files(folder: Path) -> None:
    write_torch(folder / "1.bin", {"w": torch.tensor([1.0, 2.0])})
    write_torch(folder / "2.bin", {"ids": torch.tensor([3]), "extra": torch.ones(1), "epoch": 3})
    index = folder / "pytorch_model.bin.index.json"
    index.write_text(json.dumps({"weight_map": {"w": "1.bin", "ids": "2.bin"}}))
    checkpoint = open_checkpoint(folder)
    assert read_all(folder) == {"extra": f32(1), "ids": i64(3), "w": f32(1, 2)}
    assert checkpoint.ignored == {"2.bin: epoch": "not a tensor"}


@pytest.mark.parametrize("mark", [b"", b"\xef\xbb\xbf"])
def test_invalid_byte_in_a_shard_index_is_reported_with_its_line(folder: Path, mark: bytes) -> None:
    write_safetensors(folder / "1.safetensors", {"w": f32(1)})
    (folder / "model.safetensors.index.json").write_bytes(mark + b'{"weight_map":\n{"w\xe9": "1.safetensors"}}')
    with pytest.raises(InvalidData, match="line 2"):
        open_checkpoint(folder)


def test_only_weight_file_in_a_folder_can_have_any_name(folder: Path) -> None:
    write_safetensors(folder / "adapter.safetensors", TENSORS)
    assert read_all(folder) == dict(sorted(TENSORS.items()))
    write_safetensors(folder / "other.safetensors", TENSORS)
    with pytest.raises(CheckpointError, match=r"found adapter\.safetensors, other\.safetensors\. Pass the path"):
        open_checkpoint(folder)
    write_safetensors(folder / "model.safetensors", {"w": f32(9)})
    assert read_all(folder) == {"w": f32(9)}


def test_main_index_is_preferred_over_variants(folder: Path) -> None:
    for name in ("model.fp16.safetensors", "model.safetensors", "pytorch_model.bin"):
        write_safetensors(folder / f"{name}.shard", {name: f32(1)})
        text = json.dumps({"weight_map": {name: f"{name}.shard"}})
        (folder / f"{name}.index.json").write_text(text)
    assert list(read_all(folder)) == ["model.safetensors"]


@pytest.mark.parametrize("content", [[], ["README.md"], ["config.json"]])
def test_folder_without_weights_is_rejected(folder: Path, content: list[str]) -> None:
    for name in content:
        (folder / name).write_text("{}")
    with pytest.raises(
        CheckpointError, match=r"expected model\.safetensors, a shard index .* found no \.safetensors file"
    ):
        open_checkpoint(folder)


def test_sharded_output_round_trips(folder: Path) -> None:
    tensors = {f"w{i}": f32(*range(i, i + 50)) for i in range(10)} | {"ids": i64(*range(50))}
    a = write_safetensors(folder / "a.safetensors", tensors)
    whole = merge([a], out=folder / "out.safetensors")
    parts = merge([a], out=folder / "out", shard_bytes=500)
    shards = sorted(path.name for path in parts.out.glob("*.safetensors"))
    assert shards == [f"model-{i:05}-of-00006.safetensors" for i in range(1, 7)]
    assert all(sum(len(raw.data) for raw in read_safetensors(parts.out / name).values()) <= 500 for name in shards)
    assert read_all(parts.out) == dict(sorted(tensors.items()))
    assert parts.checksum == whole.checksum == inspect(parts.out).checksum
    one = merge([a], out=folder / "tiny", shard_bytes=1)
    assert len(list(one.out.glob("*.safetensors"))) == len(tensors)
    assert (
        merge([one.out, parts.out, whole.out], sources=[a], out=folder / "again.safetensors").out.read_bytes()
        == whole.out.read_bytes()
    )


def test_safetensors_library_reads_the_output(folder: Path) -> None:
    from safetensors.torch import load_file

    tensors = {name: Raw(name, (3,), bytes(3 * element.size_bytes)) for name, element in ALL_DTYPES.items()}
    path = write_safetensors(folder / "a.safetensors", {**tensors, "odd": f32(1, 2, 3), 'é"\n': f32(4)})
    loaded = load_file(merge([path], out=folder / "out.safetensors").out)
    assert loaded["odd"].tolist() == [1, 2, 3] and loaded['é"\n'].tolist() == [4]
    assert str(loaded["F8_E4M3"].dtype) == "torch.float8_e4m3fn" and loaded["BOOL"].dtype == torch.bool


@needs_posix("file names of arbitrary bytes")
def test_file_names_need_not_be_utf8(folder: Path) -> None:
    non_utf8 = Path(os.fsdecode(os.fsencode(folder) + b"/\xff\xfe.safetensors"))
    write_safetensors(non_utf8, TENSORS)
    report = merge([non_utf8, non_utf8], out=Path(os.fsdecode(os.fsencode(folder) + b"/\xfd.safetensors")))
    assert read_safetensors(report.out) == TENSORS
    other = write_safetensors(folder / "b.safetensors", {"w": f32(5, 6)})
    assert len(merge([report.out, other], sources=[non_utf8], out=folder / "out.safetensors").sources) == 2


def test_no_file_descriptors_leak(folder: Path) -> None:
    paths = [write_safetensors(folder / "a.safetensors", TENSORS), write_shards(folder / "b", TENSORS)]
    before = count_open_files()
    for path in paths:
        open_checkpoint(path).close()
    (folder / "b" / "model-00002-of-00002.safetensors").write_bytes(b"cut")
    with pytest.raises(InvalidData):
        open_checkpoint(folder / "b")
    assert count_open_files() == before
    inspect(paths[0])
    merge(paths[:1], out=folder / "out.safetensors")
    merge(paths[:1], out=folder / "out", shard_bytes=1)
    assert count_open_files() == before


def test_missing_shard_index_is_reported(folder: Path) -> None:
    for number in (1, 2):
        write_safetensors(folder / f"model-0000{number}-of-00002.safetensors", {str(number): f32(1)})
    with pytest.raises(CheckpointError, match=r"no shard index\. Download model\.safetensors\.index\.json"):
        open_checkpoint(folder)


def test_index_decides_between_duplicate_tensors(folder: Path) -> None:
    write_safetensors(folder / "x.safetensors", {"w": f32(1)})
    write_safetensors(folder / "y.safetensors", {"w": f32(2), "v": f32(3)})
    text = json.dumps({"weight_map": {"w": "x.safetensors", "v": "y.safetensors"}})
    (folder / "model.safetensors.index.json").write_text(text)
    assert read_all(folder) == {"v": f32(3), "w": f32(1)}
    with closing(open_checkpoint(folder)) as checkpoint:
        assert checkpoint.ignored == {"y.safetensors: w": "the index takes this tensor from another shard"}


def test_shard_that_the_index_omits_is_not_dropped(folder: Path) -> None:
    write_safetensors(folder / "model-00001-of-00002.safetensors", {"w": f32(1)})
    write_safetensors(folder / "model-00001-of-00003.safetensors", {"stale": f32(1)})
    text = json.dumps({"weight_map": {"w": "model-00001-of-00002.safetensors"}})
    (folder / "model.safetensors.index.json").write_text(text)
    assert read_all(folder) == {"w": f32(1)}
    write_safetensors(folder / "model-00002-of-00002.safetensors", {"v": f32(2)})
    assert read_all(folder) == {"v": f32(2), "w": f32(1)}


def test_unlisted_tensor_in_two_shards_is_rejected(folder: Path) -> None:
    write_safetensors(folder / "x.safetensors", {"w": f32(1), "extra": f32(2)})
    write_safetensors(folder / "y.safetensors", {"v": f32(1), "extra": f32(3)})
    text = json.dumps({"weight_map": {"w": "x.safetensors", "v": "y.safetensors"}})
    (folder / "model.safetensors.index.json").write_text(text)
    with pytest.raises(InvalidData, match="several shards contain tensor 'extra'"):
        open_checkpoint(folder)


def test_skipped_entries_of_the_base_are_reported(folder: Path) -> None:
    base = write_torch(folder / "base.pt", {"w": torch.ones(1), "scale": 0.5})
    report = merge([{"w": torch.zeros(1)}], base=base, out=None)
    assert report.ignored == {str(base): {"scale": "not a tensor"}}

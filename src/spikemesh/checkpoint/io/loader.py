"""Open a checkpoint from a file, a shard index or a folder. A file's format is detected from its first bytes.

Merging, verifying and inspecting open all their files here. A sharded checkpoint is opened through its JSON index.
Users often pass the wrong file, so many lines only recognize such a file in order to say what to do instead.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import msgspec

from spikemesh.checkpoint.io.filenames import (
    SHARD,
    SHARD_NUMBER,
    STEMS,
    is_index,
    list_single_file_names,
    make_index_name,
    parse_stem,
    rank_index,
)
from spikemesh.checkpoint.io.safetensors_file import open_safetensors
from spikemesh.checkpoint.io.source import Checkpoint, FileStamp, Tensor
from spikemesh.checkpoint.io.torch_file import open_legacy_torch, open_torch
from spikemesh.errors import CheckpointError, InvalidData
from spikemesh.utils.files.hub import is_repo_id, resolve_model_path
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.files.text import decode_text
from spikemesh.utils.system.paths import is_portable_name
from spikemesh.utils.units import quote_path

MAX_INDEX_BYTES = 64 << 20
PREFERRED_NAMES, FALLBACK_NAMES = list_single_file_names(STEMS[:2]), list_single_file_names(STEMS[2:])
"""The names of unsharded weight files.

A folder is searched first for `PREFERRED_NAMES`, then for a shard index, and then for `FALLBACK_NAMES`.
"""
ZIP_MAGIC = b"PK\x03\x04"
LEGACY_MAGIC = b"\x80\x02\x8a\nl\xfc\x9cF\xf9 j\xa8P\x19."
"""The first bytes of a file saved by PyTorch before version 1.6."""
ZIP_HEADER_BYTES = 30
"""The offset of the first member's name in a zip archive."""
RESTORE_POINT_MEMBER = b"summary.json"
"""The first member of a restore point, which is a zip archive like a PyTorch file."""

UNSUPPORTED_FORMATS: tuple[tuple[tuple[bytes, ...], str], ...] = (
    (
        (b"version https://git-lfs.github.com",),
        "a Git LFS pointer, not the actual file. Download the file with: git lfs pull.",
    ),
    ((b"<!doctype html", b"<html", b"<?xml"), "a web page, not a checkpoint. Download the file that it links to."),
    (
        (b"gguf", b"ggml", b"ggjt"),
        "a GGUF file with block-quantized weights. Merge the original checkpoints, then convert the result.",
    ),
    ((b"\x89hdf",), "an HDF5 file. Convert its weights to safetensors."),
    ((b"\x1f\x8b", b"7z\xbc\xaf", b"rar!", b"bzh", b"\xfd7zxz"), "a compressed archive. Extract it first."),
)
"""Files that users mistake for checkpoints. Each entry is (possible first bytes in lowercase, error text)."""
PICKLE_PROTOCOLS = (b"\2", b"\3", b"\4", b"\5")
"""The protocol numbers that can follow the first byte (0x80) of a binary pickle."""


class ShardIndex(msgspec.Struct):
    """The contents of `model.safetensors.index.json`, which maps each tensor name to its shard file."""

    weight_map: dict[str, str]


def open_checkpoint(path: Path) -> Checkpoint:
    """Open a checkpoint for reading, without loading its tensors.

    Args:
        path: A safetensors file, a PyTorch file, a shard index, or a folder that contains one of these. `path` can also
            be `hf:OWNER/NAME`, or `OWNER/NAME` for a model that has already been downloaded from the Hugging Face Hub.

    Returns:
        The open checkpoint. The caller must close it.

    Raises:
        CheckpointError: If there is no checkpoint at `path`.
        InvalidData: If a file is corrupt, unsafe to load or in an unsupported format.
    """
    path = find_checkpoint(path)
    if path.is_dir():
        return _open_folder(path)
    if is_index(path.name):
        return _open_shards(path)
    return _open_file(path)


def find_checkpoint(path: Path) -> Path:
    """Return the file or the folder that `open_checkpoint` would open. Raise `CheckpointError` if there is none."""
    path = resolve_model_path(path)
    with os_errors("opening", path):
        exists = path.exists()
    if not exists:
        download = f" For a model on the Hugging Face Hub, use hf:{path.as_posix()}."
        may_be_on_hub = is_repo_id(path) and not path.parent.exists()
        hint = download if may_be_on_hub else ""
        raise CheckpointError(f"{path} does not exist. Expected a checkpoint file or a folder that contains one.{hint}")
    return path


def describe_single_shards(checkpoints: Iterable[Checkpoint]) -> tuple[str, ...]:
    """Return a warning for each checkpoint that is only one shard of a model."""
    return tuple(
        f"{path} is only one of {int(shard[3])} shards, so the output is not a complete model. To merge all shards, "
        f"pass the folder {path.parent} instead."
        for path in (checkpoint.path for checkpoint in checkpoints)
        if (shard := SHARD.fullmatch(path.name)) and int(shard[3]) > 1
    )


def _open_file(path: Path) -> Checkpoint:
    _require_file(path)
    with os_errors("reading", path), path.open("rb") as file:
        head = file.read(512)
    if not head:
        raise InvalidData(f"{path} is empty (0 bytes). Download or copy it again.")
    if head.startswith(ZIP_MAGIC) and head[ZIP_HEADER_BYTES:].startswith(RESTORE_POINT_MEMBER):
        hint = f"Export it first with `spikemesh export {quote_path(path)}`."
        raise InvalidData(f"{path} is a run's restore point, and not a checkpoint.", hint=hint)
    if head.startswith(ZIP_MAGIC):
        return open_torch(path)
    if head.startswith(LEGACY_MAGIC):
        return open_legacy_torch(path)
    # The 8-byte length that starts a safetensors file can look like a pickle by chance, but is followed by `{`.
    if head[:1] == b"\x80" and head[1:2] in PICKLE_PROTOCOLS and head[8:9] != b"{":
        raise InvalidData(
            f"{path} is a plain pickle, which can run arbitrary code when loaded. Load it in a trusted environment and "
            "save it again with torch.save (version 1.6 or later) or as safetensors."
        )
    for signatures, description in UNSUPPORTED_FORMATS:
        if head.lstrip().lower().startswith(signatures):
            raise InvalidData(f"{path} is {description}")
    return open_safetensors(path)


def _require_file(path: Path) -> None:
    """Reject pipes and devices, because reading them could block or never end."""
    if not path.is_file():
        raise CheckpointError(f"{path} is not a regular file or a folder. Copy its contents into a regular file.")


def _open_folder(folder: Path) -> Checkpoint:
    with os_errors("reading", folder):
        names = {path.name for path in folder.iterdir() if path.is_file()}
    if "genesis.msgpack" in names:
        raise CheckpointError(
            f"{folder} is a node's folder, not a checkpoint.",
            hint=f"First save its current model with `spikemesh export {quote_path(folder)}`.",
        )
    single = next((folder / name for name in PREFERRED_NAMES if name in names), None)
    indexes = sorted(filter(is_index, names), key=rank_index)
    if single is None and not indexes:
        single = next((folder / name for name in FALLBACK_NAMES if name in names), None)
        single = single or _find_only_safetensors_file(folder, names)
    checkpoint = _open_file(single) if single is not None else _open_shards(folder / indexes[0])
    return replace(checkpoint, path=folder)


def _find_only_safetensors_file(folder: Path, names: Collection[str]) -> Path:
    files = [name for name in sorted(names) if name.endswith(".safetensors")]
    if files and all(map(SHARD.fullmatch, files)):
        raise CheckpointError(
            f"{folder} contains shards, such as {files[0]}, but no shard index. Download "
            f"{make_index_name(parse_stem(files[0]))} too."
        )
    if len(files) != 1:
        found = ", ".join(files[:5]) or "no .safetensors file"
        raise CheckpointError(
            f"{folder}: expected {PREFERRED_NAMES[0]}, a shard index (*.index.json) or exactly one .safetensors file, "
            f"found {found}. Pass the path of the weight file instead of the folder."
        )
    return folder / files[0]


def _open_shards(index_path: Path) -> Checkpoint:
    _require_file(index_path)
    stamp = FileStamp.read(index_path)
    if stamp.size > MAX_INDEX_BYTES:
        raise InvalidData(f"{index_path}: expected an index of at most {MAX_INDEX_BYTES >> 20} MB.")
    with os_errors("reading", index_path):
        data = index_path.read_bytes()
    try:
        weight_map = msgspec.json.decode(decode_text(data), type=ShardIndex).weight_map
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise InvalidData(f"{index_path} is not a valid shard index ({error!s:.200}).") from error
    shards: dict[str, Checkpoint] = {}
    with ExitStack() as stack:
        for name in _list_shards(index_path.parent, set(weight_map.values())):
            shards[name] = _open_shard(index_path, name)
            stack.callback(shards[name].close)
        tensors, ignored = _collect_tensors(index_path, weight_map, shards)
        resources = stack.pop_all()
    return Checkpoint(
        path=index_path,
        tensors=tensors,
        metadata=next((shard.metadata for shard in shards.values()), {}),
        ignored=ignored,
        files=(stamp, *(file for shard in shards.values() for file in shard.files)),
        resources=resources,
    )


def _list_shards(folder: Path, listed: set[str]) -> list[str]:
    """Return the shards that an index lists, and the other files of their series, such as `model-*-of-00003.bin`."""
    series = {SHARD_NUMBER.sub("", name) for name in listed if SHARD.fullmatch(name)}
    with os_errors("listing", folder):
        present = [path.name for path in folder.iterdir() if SHARD.fullmatch(path.name)]
    siblings = {name for name in present if SHARD_NUMBER.sub("", name) in series}
    return sorted(listed | siblings)


def _collect_tensors(
    index_path: Path, weight_map: Mapping[str, str], shards: Mapping[str, Checkpoint]
) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Return the tensors of all shards, and the reason why each other entry is skipped.

    A tensor counts even if the index does not list it, because transformers loads it too. The index decides only
    between tensors of the same name.
    """
    tensors: dict[str, Tensor] = {}
    for name, file in weight_map.items():
        if name not in shards[file].tensors:
            raise InvalidData(f"{index_path} lists tensor {name[:200]!r} in {file}, which does not contain it.")
        tensors[name] = shards[file].tensors[name]
    ignored: dict[str, str] = {}
    for file, shard in shards.items():
        ignored |= {f"{file}: {name}": reason for name, reason in shard.ignored.items()}
        for name, tensor in shard.tensors.items():
            if name not in tensors:
                tensors[name] = tensor
            elif name not in weight_map:
                raise InvalidData(
                    f"several shards contain tensor {name[:200]!r}, but {index_path} does not say which one to use. "
                    "Add the tensor to its weight_map."
                )
            elif weight_map[name] != file:
                ignored[f"{file}: {name}"] = "the index takes this tensor from another shard"
    return dict(sorted(tensors.items())), ignored


def _open_shard(index_path: Path, name: str) -> Checkpoint:
    if not is_portable_name(name):
        raise InvalidData(
            f"{index_path}: shards must be files in the same folder as the index, with names that are valid on every "
            f"system, got {name[:200]!r}."
        )
    path = index_path.parent / name
    with os_errors("opening", path):
        exists = path.exists()
    if not exists:
        raise CheckpointError(f"{index_path} lists {name}, which does not exist. Download the missing shard.")
    return _open_file(path)

"""Parse and build the file names that Hugging Face loaders expect for weights.

The *stem* is the part that all files of one checkpoint share. It is `model` in `model.safetensors`,
`model-00001-of-00002.safetensors` and `model.safetensors.index.json`. A stem may end in a *variant*, as in
`model.fp16`. A large checkpoint is split into numbered *shards*, and a JSON *index* says which one has each tensor.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from spikemesh.errors import CheckpointError
from spikemesh.utils.system.paths import is_portable_name

WEIGHT_SUFFIXES = frozenset(
    ".safetensors .bin .pt .pth .ckpt .gguf .ggml .onnx .h5 .msgpack .npz .pkl .pickle .pb .tflite".split()  # noqa: SIM905
)
SUFFIX = ".safetensors"
INDEX = re.compile(r"(?P<stem>.+)\.(?P<kind>safetensors|bin)\.index(\.(?P<variant>[^.]+))?\.json|.*\.index\.json", re.S)
"""Matches `model.safetensors.index.json`, `model.bin.index.fp16.json` and, with empty groups, any `*.index.json`."""
DEFAULT_STEM = "model"
STEMS = ("model", "pytorch_model", "diffusion_pytorch_model", "adapter_model", "consolidated", "open_clip_model")
"""The stems that loaders recognize, in the order in which a folder is searched."""
STANDARD_STEM = re.compile(rf"({'|'.join(STEMS)})(\.[A-Za-z0-9_]+)?")
VARIANT = re.compile(rf"(?P<stem>{'|'.join(STEMS)})\.(?P<variant>[A-Za-z_][A-Za-z0-9_]*)")
SHARD = re.compile(r"(?P<stem>.+)-(\d{5})-of-(\d{5})\.(safetensors|bin|pth?)", re.S)
SHARD_NUMBER = re.compile(r"-\d{5}(?=-of-\d{5}\.)")
"""The part of a shard's name that differs between the shards of one checkpoint."""


def is_index(name: str) -> bool:
    """Return whether `name` is the JSON index of a sharded checkpoint."""
    return INDEX.fullmatch(name) is not None


def rank_index(name: str) -> tuple[int, bool, bool, str]:
    """Return a sort key that puts the best shard index of a folder first.

    An index whose stem comes earlier in `STEMS` is better. For equal stems, an index without a variant is better than
    one with a variant. If that is a tie too, safetensors is better than `.bin`.
    """
    match = INDEX.fullmatch(name)
    stem = match["stem"] if match is not None else None
    rank = STEMS.index(stem) if stem in STEMS else len(STEMS)
    return rank, match is None or match["variant"] is not None, "safetensors" not in name, name


def list_single_file_names(stems: Sequence[str]) -> tuple[str, ...]:
    """Return the names of unsharded weight files with these stems, safetensors first."""
    return tuple(stem + suffix for suffix in (SUFFIX, ".bin") for stem in stems)


def check_output_suffix(out: Path) -> None:
    """Raise `CheckpointError` if the suffix of `out` suggests a weight format other than safetensors."""
    if out.suffix != SUFFIX and out.suffix.lower() in WEIGHT_SUFFIXES:
        raise CheckpointError(
            f"The output is written as safetensors, but {out} ends in {out.suffix}. For a single file, use a name that "
            f"ends in {SUFFIX}, such as {out.with_suffix(SUFFIX)}. For a folder, use a name without {out.suffix}."
        )


def parse_stem(name: str) -> str:
    """Return the stem of a weight file, shard or index. `pytorch_model` is normalized to `model`."""
    if (index := INDEX.fullmatch(name)) is not None:
        name = (index["stem"] or DEFAULT_STEM) + (f".{index['variant']}" if index["variant"] else "")
    elif (shard := SHARD.fullmatch(name)) is not None:
        name = shard["stem"]
    else:
        name = Path(name).stem
    return name.replace("pytorch_model", DEFAULT_STEM, 1) if name.startswith("pytorch_model") else name


def choose_output_stem(names: Iterable[tuple[str, bool]]) -> str:
    """Choose the stem for the output's files.

    If all inputs share a standard stem (see `STEMS`), the output keeps that stem. A shared nonstandard stem is kept
    only if all inputs were given as folders. In every other case, the stem is `model`.

    Args:
        names: For each input, the name of its weight file or index, and whether the input was given as a folder.
    """
    stems = {(parse_stem(name), is_folder) for name, is_folder in names}
    distinct = {stem for stem, _ in stems}
    if len(distinct) != 1:
        return DEFAULT_STEM
    (stem,) = distinct
    if not is_portable_name(stem + SUFFIX):  # A shard index could not list it.
        return DEFAULT_STEM
    return stem if STANDARD_STEM.fullmatch(stem) or all(is_folder for _, is_folder in stems) else DEFAULT_STEM


def make_file_names(stem: str, num_files: int) -> list[str]:
    """Return the name of a single weight file, or the names of `num_files` numbered shards."""
    if num_files == 1:
        return [stem + SUFFIX]
    return [f"{stem}-{index + 1:05}-of-{num_files:05}{SUFFIX}" for index in range(num_files)]


def make_index_name(stem: str) -> str:
    """Return the name of the shard index. For the stem `model.fp16`, it is `model.safetensors.index.fp16.json`."""
    if (variant := VARIANT.fullmatch(stem)) is not None:
        return f"{variant['stem']}{SUFFIX}.index.{variant['variant']}.json"
    return f"{stem}{SUFFIX}.index.json"

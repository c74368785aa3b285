"""Check that writing a merged checkpoint will not destroy other files.

`force` is the option that allows a merge to replace an existing output. `filenames` has the conventions for the names
of shards and of their index.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from pathlib import Path

from spikemesh.checkpoint.hf import adapters
from spikemesh.checkpoint.hf.auxiliary_files import LICENSES, MAX_ENTRIES, TRAINING_STATE, is_aux_file
from spikemesh.checkpoint.io.filenames import (
    SHARD,
    STEMS,
    SUFFIX,
    check_output_suffix,
    is_index,
    make_index_name,
    parse_stem,
)
from spikemesh.checkpoint.io.source import Checkpoint
from spikemesh.errors import CheckpointError
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.paths import is_link, is_same_file
from spikemesh.utils.units import quote_path

REPLACEABLE_WEIGHT_SUFFIXES = frozenset((".safetensors", ".bin", ".pt", ".pth"))
"""Suffixes of the weight files that `force` may delete."""
REPLACEABLE_TEXT_FILES = re.compile(
    r".*\.(model|jinja)|(.*[._-])?(vocab|merges|dict|tokens|labels|requirements)\.txt"
    r"|(.*(config|token|vocab|template|processor).*|params|modules|tekken|normalizer|model_index)\.json",
    re.DOTALL | re.IGNORECASE,
)
"""Matches the config and tokenizer files that `force` may delete.

Other text files could be the user's notes. Such a file may be deleted only if the output has one of the same name.
"""
SAME_MODEL_STEMS = re.compile(
    rf"({'|'.join(STEMS)})(\.(fp16|bf16|fp32|f16|f32|non_ema|ema|\d\d))?"
    r"|open_clip_pytorch_model|openvino_model|(v|value|reward)_head|mm_projector|learned_embeds|gptq_model.*"
)
"""Matches common stems. All weight files in a folder that have one of these stems count as parts of one model.

A model's folder often holds its weights in several dtypes (`model.fp16`) or formats, and extra heads (`value_head`).
"""


def check_destination(out: Path, *, force: bool, shard_bytes: int | None = None) -> None:
    """Check, before any work starts, that the output can be written to `out`.

    Args:
        out: A `.safetensors` file or a folder.
        force: Allow an existing checkpoint at `out` to be replaced.
        shard_bytes: Maximum shard size, if the output will be sharded.

    Raises:
        CheckpointError: If the name is invalid, the parent folder is not writable, or existing files are in the way.
    """
    if out.name in ("", ".."):
        raise CheckpointError(f"{out} is not a valid output name. Choose a name for a file or a folder.")
    check_output_suffix(out)
    if shard_bytes is not None and is_single_file(out):
        raise CheckpointError(
            f"{out} is a single file, but shards need a folder.",
            hint=f"Remove {SUFFIX} from the name, or write no shards (omit --shard-size).",
        )
    with os_errors("writing", out):
        if not out.parent.is_dir():
            raise CheckpointError(f"The folder {out.parent} does not exist. Create it, or choose another output path.")
        if not os.access(out.parent, os.W_OK | os.X_OK):
            raise CheckpointError(f"{out.parent} is not writable. Choose another output path.")
        if path_exists(out) and not force:
            raise CheckpointError(f"{out} already exists.", hint="Choose another name, or replace it (--force).")
        if is_single_file(out):
            _require_no_conflicts(out)
    check_replaceable(out, None)


def require_inputs_kept(out: Path, inputs: Iterable[Checkpoint]) -> None:
    """Refuse to overwrite an original, even with `force`. It is needed to verify, repeat or extend the merge."""
    for checkpoint in inputs:
        # Neither a file of the checkpoint may be deleted, nor a symlink through which it was opened.
        paths = [file.path for file in checkpoint.files]
        locations = [*(path.resolve() for path in paths), *(path.parent.resolve() / path.name for path in paths)]
        if any(is_same_file(out, path) for location in locations for path in (location, *location.parents)):
            raise CheckpointError(
                f"writing {out} would destroy the input {checkpoint.path}, which cannot be recovered from the merge. "
                "Choose another output name."
            )


def check_replaceable(out: Path, new_names: Collection[str] | None) -> None:
    """Check that replacing the folder `out` would delete nothing but a single checkpoint.

    With `force`, a mistyped output path could delete an unrelated folder. A file may therefore be deleted only if it
    is a top-level weight, index, config, tokenizer or license file, or if the output has a file of the same name.

    Args:
        out: The output path. The check passes if this path is missing, a file or a symlink.
        new_names: Relative paths of the output's files, or None if they are not known yet.

    Raises:
        CheckpointError: If the folder contains anything that must not be deleted.
    """
    if not out.is_dir() or is_link(out):
        return
    with os_errors("reading", out):
        names = list(islice(_walk_names(out), MAX_ENTRIES))
    if checkpoints := _find_distinct_checkpoints(names):
        raise CheckpointError(
            f"{out} contains {len(checkpoints)} checkpoints, such as {checkpoints[0]} and {checkpoints[1]}, and "
            "replacing it would delete them all. Choose another name."
        )
    protected = [name for name in names if not _can_remove(name, new_names)]
    is_listing_cut_off = len(names) == MAX_ENTRIES
    has_files_but_no_weights = names and not any(map(_has_weight_suffix, names))
    if protected or is_listing_cut_off or has_files_but_no_weights:
        raise CheckpointError(
            f"{out} contains files that are not part of a checkpoint, such as {(protected or names)[0]}, and "
            "replacing it would delete them. Choose another name, or delete the folder yourself."
        )
    if adapter := next(filter(_is_adapter_file, names), None):
        raise CheckpointError(f"the merge would replace the adapter {out / adapter} with a model. Choose another name.")


def _walk_names(folder: Path, prefix: str = "") -> Iterator[str]:
    """Yield the relative path of every file under `folder`.

    Empty folders and symlinks to folders are yielded with a trailing slash. Symlinks are not followed.
    """
    with os.scandir(folder) as entries:
        for entry in sorted(islice(entries, MAX_ENTRIES), key=lambda entry: entry.name):
            if not entry.is_dir():
                yield prefix + entry.name
            elif is_link(Path(entry.path)):
                yield prefix + entry.name + "/"
            else:
                inner = _walk_names(Path(entry.path), f"{prefix}{entry.name}/")
                yield next(inner, f"{prefix}{entry.name}/")
                yield from inner


def _find_distinct_checkpoints(names: Collection[str]) -> list[str]:
    """If the files `names` seem to belong to several models, return one weight file per model, or else []."""
    weights = [name for name in sorted(filter(_is_checkpoint_file, names)) if _has_weight_suffix(name)]
    standard = [name for name in weights if SAME_MODEL_STEMS.fullmatch(parse_stem(name))]
    custom = {(parse_stem(name), Path(name).suffix): name for name in reversed(weights) if name not in standard}
    distinct = sorted(custom.values()) + (standard[:1] if custom else [])
    return distinct if len(distinct) > 1 else []


def _can_remove(name: str, new_names: Collection[str] | None) -> bool:
    """Return whether `force` may delete the existing file `name`.

    If `new_names` is None, the output's files are not known yet. In that case, also return True for every type of file
    that a merge can copy, because the output might replace that file. The writer checks again once it knows the names.
    """
    basename = name.rsplit("/", 1)[-1]
    if new_names is None:
        return bool(basename) and (is_aux_file(basename) or _is_checkpoint_file(name))
    return name in new_names or _is_checkpoint_file(name)


def _has_weight_suffix(name: str) -> bool:
    return Path(name).suffix in REPLACEABLE_WEIGHT_SUFFIXES


def _is_adapter_file(name: str) -> bool:
    return _has_weight_suffix(name) and parse_stem(name) == adapters.WEIGHTS_STEM


def _is_checkpoint_file(name: str) -> bool:
    """Return whether `name` is a top-level weight, index, config, tokenizer or license file."""
    if "/" in name or TRAINING_STATE.fullmatch(name):
        return False
    is_text = REPLACEABLE_TEXT_FILES.fullmatch(name) or LICENSES.fullmatch(name)
    return is_index(name) or _has_weight_suffix(name) or is_text is not None


def _require_no_conflicts(out: Path) -> None:
    """Refuse to write `out` next to an adapter config, index or shard that loaders would combine with `out`."""
    stem = parse_stem(out.name)
    if _is_adapter_file(out.name) and path_exists(out.with_name(adapters.CONFIG_NAME)):
        raise CheckpointError(f"{out} is reserved for an adapter's weights. Choose another name, or write to a folder.")
    index = out.with_name(make_index_name(stem))
    conflicts = [index.name] if path_exists(index) else []
    with os.scandir(out.parent) as entries:
        shards = (entry.name for entry in entries if (shard := SHARD.fullmatch(entry.name)) and shard["stem"] == stem)
        conflicts += sorted(shards)[:1]
    if conflicts:
        raise CheckpointError(
            f"{out} would be next to {' and '.join(conflicts)} from another checkpoint of the same name, and loaders "
            "would mix up the two checkpoints.",
            hint="Delete the other checkpoint, choose another name, or replace the whole folder "
            f"(--out {quote_path(out.parent)} --force).",
        )


def is_single_file(out: Path) -> bool:
    """Return whether the output path names one safetensors file rather than a folder."""
    return out.suffix == SUFFIX


def path_exists(path: Path) -> bool:
    """Return whether `path` exists. A broken symlink counts as existing."""
    return path.exists() or is_link(path)

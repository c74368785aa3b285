"""Verify a merged checkpoint by repeating the merge and comparing every bit.

A merged file stores its recipe in its metadata. `verify` finds the sources by hash among the files that it is given,
and runs the same engine as `merge`. Each piece of output is compared with the merged file instead of being written.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from spikemesh.checkpoint.context import MergeContext, PathLike
from spikemesh.checkpoint.conversion import Converter, refuse_compact_files
from spikemesh.checkpoint.engine import Engine
from spikemesh.checkpoint.io.filenames import is_index
from spikemesh.checkpoint.io.safetensors_file import open_safetensors
from spikemesh.checkpoint.io.source import Checkpoint, TensorInfo
from spikemesh.checkpoint.io.tiles import Bytes
from spikemesh.checkpoint.plan.prepare import PreparedMerge, prepare_recorded
from spikemesh.checkpoint.recipe import MergeRecipe, read_recipe
from spikemesh.errors import CheckpointError, check_is_list
from spikemesh.utils.progress import SILENT, Progress

METADATA_PREFIX = "__metadata__."
"""The prefix of `Difference.tensor` when the mismatch is in the metadata rather than in a tensor."""


@dataclass(frozen=True)
class Difference:
    """The first mismatch in one tensor, or a mismatch in one metadata entry."""

    tensor: str
    """The tensor name, or `METADATA_PREFIX` followed by the metadata key."""
    element: int
    """Flat index of the first element that differs. 0 if the mismatch is not in the values."""
    expected: str
    """What the recomputed merge has. `actual` is what the file has.

    Depending on the mismatch, each of the two is an element's bytes in hexadecimal, a dtype and shape, or a metadata
    value.
    """
    actual: str


@dataclass(frozen=True, kw_only=True)
class VerifyReport:
    """The result of `verify`."""

    recipe: MergeRecipe
    num_tensors: int
    num_bytes: int
    differences: tuple[Difference, ...]
    """At most one entry per tensor, sorted by name. Empty if the checkpoint is correct."""


def verify(
    merged: PathLike,
    inputs: Sequence[PathLike],
    *,
    base: PathLike | None = None,
    mask_from: PathLike | None = None,
    progress: Progress = SILENT,
    num_threads: int | None = None,
    converter: Converter = refuse_compact_files,
) -> VerifyReport:
    """Recompute a merge from the recipe in its metadata and compare the result with the file, bit for bit.

    Nothing is written. The options of the merge come from the recipe, so only its files have to be passed.

    Args:
        merged: A merged checkpoint.
        inputs: All original checkpoints that `merged` was made from, in any order. If it was merged in several steps,
            these include the inputs of the earlier steps.
        base: The base model of the original merge, if it had one.
        mask_from: The mask file of the original merge, if it had one.

    Raises:
        CheckpointError: If `merged` has no recipe, a file is missing, or an input is not part of the recipe.

    Example:
        >>> import spikemesh
        >>> spikemesh.verify("merged.safetensors", ["ours.safetensors", "theirs.safetensors"]).differences
        ()
    """
    check_is_list(inputs, "inputs")
    with MergeContext(progress, num_threads, converter) as context:
        checkpoint = context.open(Path(merged))
        recipe = read_recipe(checkpoint.metadata, path=checkpoint.path)
        if recipe is None:
            raise CheckpointError(f"{merged} has no merge recipe in its metadata, so it cannot be verified.")
        prepared = prepare_recorded(context, recipe, inputs, base, mask_from)
        differences = _compare_headers(checkpoint, prepared.outputs) or _compare_contents(context, checkpoint, prepared)
        return VerifyReport(
            recipe=recipe,
            num_tensors=len(checkpoint.tensors),
            num_bytes=checkpoint.size_bytes,
            differences=tuple(sorted(differences, key=lambda difference: difference.tensor)),
        )


def _compare_contents(context: MergeContext, merged: Checkpoint, prepared: PreparedMerge) -> list[Difference]:
    """Repeat the merge, and return the first mismatch in each tensor and the mismatches in the metadata."""
    differences: dict[str, Difference] = {}
    lock = threading.Lock()

    def compare(name: str, start: int, expected: Bytes) -> None:
        tensor = merged.tensors[name]
        actual = np.empty(len(expected), np.uint8)
        tensor.read(start, actual.data)
        if np.array_equal(actual, expected):
            return
        element_bytes = tensor.dtype.size_bytes
        offset = int(np.flatnonzero(actual != expected)[0]) // element_bytes
        byte_range = slice(offset * element_bytes, (offset + 1) * element_bytes)
        element = start // element_bytes + offset
        difference = Difference(name, element, bytes(expected[byte_range]).hex(), bytes(actual[byte_range]).hex())
        with lock:
            if name not in differences or element < differences[name].element:
                differences[name] = difference

    engine = Engine(prepared, compare, context.progress)
    engine.run("verifying", context.num_threads)
    metadata = prepared.build_metadata(prepared.settings, engine.checksum.hexdigest())
    return [*differences.values(), *_compare_metadata(merged, metadata)]


def _compare_headers(merged: Checkpoint, outputs: Sequence[TensorInfo]) -> list[Difference]:
    """Find tensors that are missing, are unexpected, or have the wrong dtype or shape."""
    expected = {tensor.name: tensor.describe() for tensor in outputs}
    actual = {name: tensor.describe() for name, tensor in merged.tensors.items()}
    return [
        Difference(name, 0, expected.get(name, "no such tensor"), actual.get(name, "no such tensor"))
        for name in sorted(expected.keys() | actual.keys())
        if expected.get(name) != actual.get(name)
    ]


def _compare_metadata(merged: Checkpoint, expected: Mapping[str, str]) -> Iterator[Difference]:
    """Yield the expected metadata entries that are missing or wrong in any shard. Extra entries are allowed."""
    reported: set[str] = set()
    for file in merged.files:
        if is_index(file.path.name):
            continue
        with closing(open_safetensors(file.path)) as shard:
            for key, text in expected.items():
                actual = shard.metadata.get(key, "no such entry")
                if actual != text and key not in reported:
                    reported.add(key)
                    yield Difference(METADATA_PREFIX + key, 0, text, actual)

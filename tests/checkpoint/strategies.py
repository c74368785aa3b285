"""Hypothesis strategies for small random checkpoints and merges that cover every merge option."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import cache
from pathlib import Path
from typing import Any

from hypothesis import strategies as st

from spikemesh.checkpoint import MergeReport, merge
from spikemesh.checkpoint.recipe import DTYPES
from spikemesh.kernels import ALL_DTYPES
from spikemesh.kernels.merge.methods import METHODS
from tests.checkpoint.files import Raw, Tensors, write_safetensors
from tests.checkpoint.reference import FORMATS

FLOATS = sorted(FORMATS)
NON_FLOATS = sorted(name for name, element in ALL_DTYPES.items() if element.kind != "float")
SHAPES: Sequence[tuple[int, ...]] = [(), (0,), (1,), (3, 0), (2, 3), (8,), (11,), (3, 1, 2)]
WEIGHTS = [Fraction(1), Fraction(2), Fraction(1, 2), Fraction("0.3"), Fraction("0.7"), Fraction(1, 3)]


@cache
def list_edge_case_bits(element: str, *, huge: bool) -> list[int]:
    """Return edge-case bit patterns: both zeros, extreme subnormal and normal values, and pairs that cancel."""
    float_format = FORMATS[element]
    sign = 1 << (8 * float_format.num_bytes - 1)
    value = float_format.nearest(Fraction(1))
    sizes = [1, 2, (1 << float_format.mantissa) - 1, 1 << float_format.mantissa, value, value + 1, value - 1]
    sizes += [float_format.nearest(Fraction(text)) for text in ("0.5", "0.3", "0.1", "3", "5.5")]
    if huge:
        sizes += [float_format.largest, float_format.largest - 1]
    return [0, 0, 0, 0, 0, 0, sign, *sizes, *(sign | size for size in sizes)]


@st.composite
def raws(draw: st.DrawFn, element: str, shape: tuple[int, ...], *, huge: bool = True) -> Raw:
    count = math.prod(shape)
    width = ALL_DTYPES[element].size_bytes
    if element in FORMATS:
        edge_cases = st.sampled_from(list_edge_case_bits(element, huge=huge))
        anything = st.integers(0, (1 << (8 * width)) - 1).filter(FORMATS[element].is_finite)
        value = st.one_of(edge_cases, edge_cases, anything) if huge else edge_cases
    else:
        value = st.integers(0, 1 if element == "BOOL" else (1 << (8 * width)) - 1)
    bits = draw(st.lists(value, min_size=count, max_size=count))
    return Raw(element, shape, b"".join(x.to_bytes(width, "little") for x in bits))


def negate(raw: Raw) -> Raw:
    """Flip the signs of a float tensor. Return other tensors unchanged."""
    if raw.element not in FORMATS:
        return raw
    width = FORMATS[raw.element].num_bytes
    data = bytearray(raw.data)
    for offset in range(width - 1, len(data), width):
        data[offset] ^= 0x80
    return Raw(raw.element, raw.shape, bytes(data))


@dataclass(frozen=True)
class Case:
    """The arguments of one merge. `weights` is None for an unweighted merge."""

    inputs: Sequence[Tensors]
    method: str
    base: Tensors | None = None
    mask: Tensors | None = None
    weights: Sequence[Fraction] | None = None
    dtype: str = "keep"


@st.composite
def cases(draw: st.DrawFn, *, min_inputs: int = 1, max_inputs: int = 5, huge: bool = True) -> Case:
    """Generate a merge. Without `huge`, any subset can be merged: no input is empty and no value can overflow."""
    num_inputs = draw(st.integers(min_inputs, max_inputs))
    elements = st.sampled_from([*FLOATS, *FLOATS, *NON_FLOATS])
    table = draw(st.lists(st.tuples(elements, st.sampled_from(SHAPES)), min_size=1, max_size=3))
    fixed = {
        f"t.{number}": draw(raws(element, shape))
        for number, (element, shape) in enumerate(table)
        if element in NON_FLOATS
    }

    previous: dict[str, Raw] = {}  # some are reused with flipped signs, so that values cancel

    def checkpoint(min_tensors: int = 0) -> dict[str, Raw]:
        chosen = draw(st.lists(st.integers(0, len(table) - 1), min_size=min_tensors, unique=True))
        tensors = {}
        for number in chosen:
            name = f"t.{number}"
            (element, shape) = table[number]
            if name in previous and draw(st.integers(0, 3)) == 0:
                tensors[name] = negate(previous[name])
            else:
                tensors[name] = fixed[name] if name in fixed else draw(raws(element, shape, huge=huge))
                previous[name] = tensors[name]
        return tensors

    inputs = [checkpoint(min_tensors=1 if number == 0 or not huge else 0) for number in range(num_inputs)]
    method = draw(st.sampled_from(sorted(METHODS)))
    weighted = method != "max-magnitude" and draw(st.booleans())
    return Case(
        inputs=inputs,
        method=method,
        base=draw(st.none() | st.builds(checkpoint)),
        mask=draw(st.none() | masks(table)),
        weights=[draw(st.sampled_from(WEIGHTS)) for _ in inputs] if weighted else None,
        dtype=draw(st.sampled_from(["keep", "keep", *DTYPES])),
    )


@st.composite
def masks(draw: st.DrawFn, table: Sequence[tuple[str, tuple[int, ...]]]) -> Tensors:
    """Generate masks with any dtype and naming convention for some tensors, plus one mask that matches nothing."""
    result: dict[str, Raw] = {"stranger": Raw("I32", (), b"\1\0\0\0")}
    for number, (_, shape) in enumerate(table):
        float_format = draw(st.sampled_from(["", "{}", "{}_mask", "{}.mask"]))
        if float_format:
            element = draw(st.sampled_from(["BOOL", "U8", "I64", "F32", "BF16", "F8_E4M3"]))
            result[float_format.format(f"t.{number}")] = draw(raws(element, shape, huge=False))
    return result


Tree = int | list[tuple["Tree", Fraction]]
"""The index of a source, or a merge given as a list of (subtree, weight) pairs."""


@st.composite
def trees(draw: st.DrawFn, sources: Sequence[int], *, weighted: bool) -> Tree:
    """Generate a tree that merges the sources two or more at a time."""
    parts: list[Tree] = list(sources)
    weight = st.sampled_from(WEIGHTS) if weighted else st.just(Fraction(1))
    while True:
        size = draw(st.integers(2, len(parts)))
        start = draw(st.integers(0, len(parts) - size))
        node = [(part, draw(weight)) for part in parts[start : start + size]]
        parts[start : start + size] = [node]
        if len(parts) == 1:
            return parts[0]


def list_leaves(tree: Tree) -> list[int]:
    return [tree] if isinstance(tree, int) else [leaf for part, _ in tree for leaf in list_leaves(part)]


def compute_source_weights(tree: Tree, *, method: str, weight_per_source: bool) -> dict[int, Fraction]:
    """Compute each source's final weight. A subtree's weight is split, applied per source, or multiplied in a sum."""
    if isinstance(tree, int):
        return {tree: Fraction(1)}
    result = {}
    for part, weight in tree:
        inner = compute_source_weights(part, method=method, weight_per_source=weight_per_source)
        total = sum(inner.values(), Fraction()) / (len(inner) if weight_per_source else 1)
        result |= {source: w * weight / (1 if method == "sum" else total) for source, w in inner.items()}
    return result


class Workspace:
    """Writes the files of one `Case` to a folder and merges them in any order or grouping."""

    def __init__(self, folder: Path, case: Case) -> None:
        self.folder = folder
        self.case = case
        self._numbers = itertools.count()
        self.inputs = [self.write(tensors) for tensors in case.inputs]
        self.base = None if case.base is None else self.write(case.base)
        self.mask = None if case.mask is None else self.write(case.mask)

    def new_path(self, suffix: str = ".safetensors") -> Path:
        return self.folder / f"file{next(self._numbers)}{suffix}"

    def write(self, tensors: Tensors, metadata: dict[str, str] | None = None) -> Path:
        return write_safetensors(self.new_path(), tensors, metadata)

    def merge(self, paths: Iterable[Path], weights: Sequence[Fraction] | None = None, **overrides: Any) -> MergeReport:
        arguments: dict[str, Any] = {
            "out": self.new_path(),
            "base": self.base,
            "mask_from": self.mask,
            "method": self.case.method,
            "dtype": self.case.dtype,
            "weights": weights,
            "keep_unmatched": True,
        }
        return merge(list(paths), **arguments | overrides)

    def merge_all(self, **overrides: Any) -> MergeReport:
        return self.merge(self.inputs, self.case.weights, **overrides)

    def merge_tree(self, tree: Tree, weighted: bool, **overrides: Any) -> MergeReport:
        assert not isinstance(tree, int)
        paths = [self.merge_subtree(part, weighted, **overrides) for part, _ in tree]
        sources = [self.inputs[i] for part, _ in tree if not isinstance(part, int) for i in list_leaves(part)]
        return self.merge(paths, [weight for _, weight in tree] if weighted else None, sources=sources, **overrides)

    def merge_subtree(self, part: Tree, weighted: bool, **overrides: Any) -> Path:
        if isinstance(part, int):
            return self.inputs[part]
        out = self.merge_tree(part, weighted, **overrides).out
        assert out is not None
        return out

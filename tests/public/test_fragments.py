"""Fragments cover the model evenly, and keep its matrices whole."""

from __future__ import annotations

import math
from itertools import pairwise

import numpy as np
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from spikemesh.lm.presets import load_preset
from spikemesh.public.fragments import split_model
from spikemesh.swarm.crdt.aggregates import DEFAULT_FRAGMENTS, choose_num_fragments
from spikemesh.swarm.crdt.records import MAX_FRAGMENTS
from spikemesh.utils.coordinates import LrMultiplier, TensorSpec, iter_spans, multiply_by_lr

shapes = st.lists(st.lists(st.integers(1, 9), max_size=4).map(tuple), min_size=1, max_size=6)


def make_tensors(tensor_shapes: list[tuple[int, ...]]) -> list[TensorSpec]:
    return [TensorSpec(str(index), shape, math.prod(shape), masked=False) for index, shape in enumerate(tensor_shapes)]


@given(shapes, st.integers(1, MAX_FRAGMENTS))
def test_fragments_cover_the_model_evenly(tensor_shapes: list[tuple[int, ...]], count: int) -> None:
    tensors = make_tensors(tensor_shapes)
    size = sum(spec.num_coordinates for spec in tensors)
    assume(count <= size)
    fragments = split_model(tensors, count)

    assert [fragment.index for fragment in fragments] == list(range(count))
    assert (fragments[0].span.start, fragments[-1].span.stop) == (0, size)
    assert all(one.span.stop == other.span.start for one, other in pairwise(fragments))
    for fragment in fragments:
        assert 1 <= fragment.num_coordinates <= 2 * math.ceil(size / count)
        assert sum(math.prod(spec.shape) for spec in fragment.tensors) == fragment.num_coordinates
        assert fragment.tensor_spans[-1].stop == fragment.num_coordinates


@pytest.mark.parametrize("preset", ["sparse-1b", "sparse-10b"])
def test_the_matrices_of_the_large_presets_stay_whole(preset: str) -> None:
    family = load_preset(preset).family
    assert choose_num_fragments(family.num_parameters) == DEFAULT_FRAGMENTS
    matrix_shapes = {spec.name: spec.shape[-2:] for spec in family.tensors if len(spec.shape) >= 2}
    for fragment in split_model(family.tensors, DEFAULT_FRAGMENTS):
        assert fragment.num_coordinates <= 1.2 * family.num_parameters / DEFAULT_FRAGMENTS
        for spec in fragment.tensors:
            assert spec.shape[-2:] == matrix_shapes.get(spec.name, spec.shape)


def test_a_matrix_that_is_larger_than_a_fragment_is_cut_between_rows() -> None:
    fragments = split_model(make_tensors([(1000, 64), (2, 64, 64)]), 4)
    assert [[spec.shape for spec in fragment.tensors] for fragment in fragments] == [
        [(282, 64)],
        [(282, 64)],
        [(282, 64)],
        [(154, 64), (2, 64, 64)],
    ]


@given(shapes, st.integers(1, 4))
def test_each_coordinate_keeps_its_learning_rate(tensor_shapes: list[tuple[int, ...]], count: int) -> None:
    tensors = make_tensors(tensor_shapes)
    multipliers = [LrMultiplier(span, 2.0 + index) for index, (_, span) in enumerate(iter_spans(tensors))]
    size = multipliers[-1].span.stop
    assume(count <= size)
    expected = multiply_by_lr(np.ones(size, np.float32), slice(0, size), multipliers)
    for fragment in split_model(tensors, count):
        ones = np.ones(fragment.num_coordinates, np.float32)
        factors = multiply_by_lr(ones, slice(0, len(ones)), fragment.localize(multipliers))
        assert np.array_equal(factors, expected[fragment.span])


def test_a_small_model_or_a_short_round_has_fewer_fragments() -> None:
    assert choose_num_fragments(500_000) == 1
    assert choose_num_fragments(3_500_000) == 3
    assert choose_num_fragments(10**9, round_s=5.0) == 2

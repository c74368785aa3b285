"""Property tests: any order, repetition or grouping of the inputs gives the same bytes, for every method and option.

A merge that fails because the result overflows must fail in every order.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import HealthCheck, Phase, event, find, given, settings
from hypothesis import strategies as st

from spikemesh.checkpoint import MergeReport
from spikemesh.checkpoint.recipe import DTYPES
from spikemesh.errors import CheckpointError
from spikemesh.kernels import ALL_DTYPES, DType, Method, combine
from spikemesh.kernels.merge.methods import METHODS
from tests.checkpoint import reference
from tests.checkpoint.conftest import temp_folder
from tests.checkpoint.files import to_torch_tensors, write_shards, write_torch
from tests.checkpoint.strategies import Case, Workspace, cases, compute_source_weights, trees
from tests.checkpoint.test_values import check_values

ALLOWED_ERRORS = ("the result overflows",)
"""The errors that a generated case may raise. It must then raise the same one in every order."""


def run_merge(work: Callable[[], MergeReport]) -> bytes:
    """Return the bytes of the merged file, or the error if the merge is rejected."""
    try:
        return work().out.read_bytes()
    except CheckpointError as error:
        return next(message for message in ALLOWED_ERRORS if message in str(error)).encode()


@given(cases(), st.data())
def test_merge_is_order_independent(case: Case, data: st.DataObject) -> None:
    check_order(case, data.draw(st.permutations(range(len(case.inputs)))))


def check_order(case: Case, order: Sequence[int]) -> None:
    weights = None if case.weights is None else [case.weights[i] for i in order]
    with temp_folder() as folder:
        workspace = Workspace(folder, case)
        expected = run_merge(workspace.merge_all)
        assert run_merge(lambda: workspace.merge([workspace.inputs[i] for i in order], weights)) == expected
        assert run_merge(lambda: workspace.merge_all(num_threads=1)) == expected


@pytest.mark.long
@given(cases(max_inputs=3), st.data())
def test_merge_ignores_duplicates(case: Case, data: st.DataObject) -> None:
    """Duplicates include renamed copies, and the same tensors in a PyTorch file or in shards."""
    with temp_folder() as folder:
        workspace = Workspace(folder, case)
        expected = run_merge(lambda: workspace.merge(workspace.inputs))
        extra = [
            (copy, data.draw(st.sampled_from(range(len(case.inputs)))))
            for copy in data.draw(st.lists(st.sampled_from(sorted(COPIES)), min_size=1, max_size=3))
        ]
        paths = [*workspace.inputs, *(COPIES[copy](workspace, number) for copy, number in extra)]
        order = data.draw(st.permutations(range(len(paths))))
        assert run_merge(lambda: workspace.merge([paths[i] for i in order])) == expected


COPIES: dict[str, Callable[[Workspace, int], Path]] = {
    "the same": lambda workspace, i: workspace.inputs[i],
    "other name": lambda workspace, i: workspace.write(dict(reversed(workspace.case.inputs[i].items()))),
    "pytorch": lambda workspace, i: write_torch(workspace.new_path(".pt"), to_torch_tensors(workspace.case.inputs[i])),
    "shards": lambda workspace, i: write_shards(workspace.new_path(""), workspace.case.inputs[i]),
}


@pytest.mark.long
@given(cases(min_inputs=3, huge=False), st.data())
def test_merge_is_grouping_independent(case: Case, data: st.DataObject) -> None:
    """A tree of weighted merges equals the flat merge of its source checkpoints."""
    weighted = case.method != "max-magnitude"
    order = data.draw(st.permutations(range(len(case.inputs))))
    tree = data.draw(trees(order, weighted=weighted))
    are_distinct = all(dict(x) != dict(y) for x, y in itertools.combinations(case.inputs, 2))
    weight_per_source = are_distinct and data.draw(st.booleans())
    weights = compute_source_weights(tree, method=case.method, weight_per_source=weight_per_source)
    with temp_folder() as folder:
        workspace = Workspace(folder, case)
        paths = [workspace.inputs[i] for i in weights]
        expected = run_merge(lambda: workspace.merge(paths, list(weights.values()) if weighted else None))
        grouped = run_merge(lambda: workspace.merge_tree(tree, weighted, weight_per_source=weight_per_source))
        event("grouped" if grouped == expected else grouped.decode())
        assert grouped == expected


# The properties above are only meaningful if the strategy generates all of these situations.


def count_occurrences(case: Case) -> dict[str, int]:
    return {name: sum(name in tensors for tensors in case.inputs) for tensors in case.inputs for name in tensors}


def has_canceling_values(case: Case) -> bool:
    """Return whether some tensor occurs in two inputs that have opposite values at some element."""
    for name in (name for tensors in case.inputs for name in tensors):
        raws = [tensors[name] for tensors in case.inputs if name in tensors]
        if len(raws) == 2 and raws[0].element in reference.FORMATS:
            columns = zip(*(reference.decode(raw.element, raw.data) for raw in raws), strict=True)
            if any(a == -b != 0 for a, b in columns):
                return True
    return False


SITUATIONS: dict[str, Callable[[Case], bool]] = {
    **{f"method {method}": lambda case, method=method: case.method == method for method in METHODS},
    **{
        f"type {name}": lambda case, name=name: any(
            raw.element == name and raw.data for tensors in case.inputs for raw in tensors.values()
        )
        for name in ALL_DTYPES
    },
    **{f"result {dtype}": lambda case, dtype=dtype: case.dtype == dtype for dtype in ("keep", *DTYPES)},
    "weights": lambda case: case.weights is not None and len(set(case.weights)) > 1,
    "a base, a mask and weights": lambda case: None not in (case.base, case.mask, case.weights),
    "a base that lacks a tensor": lambda case: (
        case.base is not None and bool(count_occurrences(case).keys() - case.base.keys())
    ),
    "a base with extra tensors": lambda case: (
        case.base is not None and bool(case.base.keys() - count_occurrences(case).keys())
    ),
    "a tensor in only one input": lambda case: len(case.inputs) > 2 and 1 in count_occurrences(case).values(),
    "an input without tensors": lambda case: not all(case.inputs),
    "a scalar": lambda case: any(raw.shape == () for tensors in case.inputs for raw in tensors.values()),
    "an empty tensor": lambda case: any(0 in raw.shape for tensors in case.inputs for raw in tensors.values()),
    "numbers that cancel": has_canceling_values,
}


@pytest.mark.long
def test_strategy_generates_every_situation() -> None:
    missing = dict(SITUATIONS)

    def is_the_last(case: Case) -> bool:
        for name in [name for name, holds in missing.items() if holds(case)]:
            del missing[name]
        return not missing

    find(cases(), is_the_last, settings=settings(max_examples=2_000, phases=[Phase.generate]))
    assert not missing


# Mutation tests: each of these kernels has one deliberate bug, which the property tests must detect.


def keep_only_first(method: Method, inputs: Any, *, weights: Any, **rest: Any) -> Any:
    counts = combine(method, inputs[:1], weights=weights[:1], **rest)
    return dataclasses.replace(counts, first_nonfinite=(-1,) * len(inputs))


def round_after_each_input(method: Method, inputs: Any, *, weights: Any, dtype: DType, out: Any, **rest: Any) -> Any:
    """Compute a running mean, rounding after each input."""
    running_mean = inputs[0]
    for number, next_input in enumerate(inputs[1:], 1):
        result = running_mean
        running_mean = np.empty_like(running_mean)
        pair = [result, next_input]
        combine(Method.MEAN, pair, weights=[number, 1], dtype=dtype, out=running_mean, out_dtype=dtype)
    return combine(method, [running_mean], weights=[1], dtype=dtype, out=out, **rest)


def flush_subnormals(method: Method, inputs: Any, *, dtype: DType, **rest: Any) -> Any:
    """Flush subnormal values to zero, as a CPU does in fast-math mode."""
    float_format = reference.FORMATS[dtype.name]
    flat = []
    for data in inputs:
        bits = data.view(f"<u{dtype.size_bytes}")
        size = bits & ((1 << 8 * dtype.size_bytes - 1) - 1)
        flat.append(np.where(size < 1 << float_format.mantissa, 0, bits).astype(bits.dtype).view(np.uint8))
    return combine(method, flat, dtype=dtype, **rest)


def drop_argument(name: str, **instead: Any) -> Callable[..., Any]:
    def mutant(method: Method, inputs: Any, **arguments: Any) -> Any:
        return combine(method, inputs, **arguments | {name: instead.get("value", [1] * len(inputs))})

    mutant.__name__ = f"forgets_{name}"
    return mutant


def count_zeros_as_active(method: Method, inputs: Any, **arguments: Any) -> Any:
    return combine(Method.MEAN if method == Method.ACTIVE_MEAN else method, inputs, **arguments)


def check_reverse_order(case: Case) -> None:
    check_order(case, range(len(case.inputs))[::-1])


MUTANTS = [
    (keep_only_first, check_reverse_order),
    (round_after_each_input, check_reverse_order),
    (keep_only_first, check_values),
    (flush_subnormals, check_values),
    (drop_argument("weights"), check_values),
    (drop_argument("divisor", value=1), check_values),
    (drop_argument("base", value=None), check_values),
    (drop_argument("mask", value=None), check_values),
    (count_zeros_as_active, check_values),
]


def with_method(method: str) -> st.SearchStrategy[Case]:
    return cases(min_inputs=2).map(lambda case: dataclasses.replace(case, method=method))


AFFECTED_CASES: dict[str, st.SearchStrategy[Case]] = {
    "forgets_weights": cases(min_inputs=2).filter(lambda case: case.weights is not None),
    "forgets_divisor": with_method("sum").filter(lambda case: case.weights is not None),
    "forgets_base": with_method("active-mean").filter(lambda case: bool(case.base)),
    "forgets_mask": with_method("active-mean").filter(lambda case: bool(case.mask)),
}
"""For each bug, the cases in which it can have an effect. Otherwise, finding one would depend on luck."""


@pytest.mark.long
@pytest.mark.parametrize(("mutant", "check"), MUTANTS, ids=lambda part: part.__name__)
def test_properties_detect_mutant_kernels(
    mutant: Callable[..., Any], check: Callable[[Case], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("spikemesh.checkpoint.engine.combine", mutant)

    @settings(max_examples=800, phases=[Phase.generate], suppress_health_check=[HealthCheck.filter_too_much])
    @given(AFFECTED_CASES.get(mutant.__name__, cases()))
    def law(case: Case) -> None:
        check(case)

    with pytest.raises((AssertionError, BaseExceptionGroup)):
        law()

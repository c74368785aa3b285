"""Blending buffers, and folding a tail whose updates arrive in any order."""

from __future__ import annotations

from fractions import Fraction

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.swarm.crdt import WEIGHT_ONE, Buffers, Record, Update
from spikemesh.swarm.crdt.buffers import EMPTY_FOLD, NO_BUFFERS, compute_model_digest
from testbed.simulator.fixtures import make_update
from tests.support.buffers import make_buffers

weights = st.integers(1, WEIGHT_ONE)
floats = st.floats(width=32, allow_nan=False, allow_subnormal=False)


def blend(old: object, new: object, weight: int, dtype: str = "float32") -> np.ndarray:
    first, second = (Buffers({"x": np.array([value], dtype)}) for value in (old, new))
    return first.blend(second, weight).arrays["x"]


@given(floats, floats, weights)
def test_blend_is_the_weighted_mean_and_never_leaves_the_range(old: float, new: float, weight: int) -> None:
    (result,) = blend(old, new, weight).tolist()
    assert min(old, new) <= result <= max(old, new)
    if weight == WEIGHT_ONE or not np.isfinite([old, new]).all():
        assert result == new
    else:
        exact = Fraction(old) + Fraction(weight, WEIGHT_ONE) * (Fraction(new) - Fraction(old))
        assert abs(result - exact) <= 1e-7 * max(abs(old), abs(new)) + 2**-126


def test_blend_of_other_types() -> None:
    assert blend(1 + 2j, 5 - 2j, 1024, "complex64") == 2 + 1j
    assert blend(-1e308, 1e308, 1024, "float64") == 1e308, "the difference overflows"
    assert blend(1 << 62, 3, 1, "int64") == 3
    assert not blend(True, False, 1, "bool")
    assert blend(1e-40, 3e-38, 1024).tobytes() == blend(0, 3e-38, 1024).tobytes() == bytes(4)
    assert NO_BUFFERS.blend(make_buffers(var=7), 1) == make_buffers(var=7)


def test_digest_covers_the_buffers_only_if_there_are_any() -> None:
    states = [NO_BUFFERS, make_buffers(var=0), make_buffers(var=1), make_buffers(count=0)]
    digests = [compute_model_digest(bytes(32), buffers) for buffers in states]
    assert digests[0] == bytes(32) and len(set(digests)) == len(states)


def make_record(seq: int, clock: int, weight: int = 1024) -> Record:
    return make_update(1, seq, delta=b"unused", clock=clock, weight=weight)[0]


def load(update: Update) -> Buffers:
    return make_buffers(var=update.seq**2, count=update.seq) if update.seq % 3 else make_buffers(count=update.seq)


@given(st.lists(st.tuples(st.integers(0, 4), weights), max_size=12), st.data())
def test_fold_depends_only_on_the_set_of_updates(fields: list[tuple[int, int]], data: st.DataObject) -> None:
    records = [make_record(seq, clock, weight) for seq, (clock, weight) in enumerate(fields, 1)]
    arrivals = data.draw(st.permutations(records))
    fold = EMPTY_FOLD
    for count in (*range(len(arrivals) + 1), len(arrivals) // 2):
        fold = fold.with_updates(arrivals[:count], load)
        expected = NO_BUFFERS
        for record in sorted(arrivals[:count], key=lambda record: (record.body.clock, record.id)):
            expected = expected.blend(load(record.body), record.body.weight)
        assert fold.result == expected


def test_slightly_late_updates_cost_few_reads_and_little_memory() -> None:
    reads = []
    records = [make_record(seq, clock=seq ^ 3) for seq in range(1, 256)]
    fold = EMPTY_FOLD
    for count in range(len(records) + 1):
        fold = fold.with_updates(records[:count], lambda update: reads.append(update) or NO_BUFFERS)
    assert len(reads) < 16 * len(records), "folding from the start would take 128 reads per update"
    assert len(fold.prefixes) <= 9

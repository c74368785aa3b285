"""Check that the answers in the synthetic memory tasks follow from the earlier tokens."""

from __future__ import annotations

import numpy as np

from benchmarks.model.support.recall_tasks import sample_copying, sample_recall

LENGTH, NUM_PAIRS = 128, 8


def test_recall_queries_each_key_once_with_its_value() -> None:
    tokens, scored = sample_recall(np.random.default_rng(0), LENGTH, NUM_PAIRS)
    assert tokens.shape == (16, LENGTH) and not scored[:, : 2 * NUM_PAIRS].any()
    for row, positions in zip(tokens, map(np.flatnonzero, scored), strict=True):
        values = dict(row[: 2 * NUM_PAIRS].reshape(-1, 2).tolist())
        assert {row[position]: row[position + 1] for position in positions} == values and len(positions) == NUM_PAIRS
    assert len({row.tobytes() for row in tokens}) == 16


def test_copying_targets_repeat_the_first_half() -> None:
    tokens, scored = sample_copying(np.random.default_rng(0), LENGTH)
    targets = tokens[:, 1:][scored].reshape(16, -1)
    assert np.array_equal(targets, tokens[:, 1 : LENGTH // 2])

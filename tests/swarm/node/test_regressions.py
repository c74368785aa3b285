"""Test which rises of the merged model's loss are reported."""

from __future__ import annotations

from unittest import mock

import pytest

from spikemesh.swarm.node.regressions import RegressionDetector


@pytest.mark.parametrize(("rollback_counts", "expected"), [((0, 0, 0), [2, 3]), ((0, 1, 1), [3])])
def test_rise_after_a_rollback_is_no_regression(rollback_counts: tuple[int, ...], expected: list[int]) -> None:
    detector = RegressionDetector(mock.Mock())
    for loss, count in enumerate(rollback_counts, start=1):
        records = mock.MagicMock()
        records.manifest.body.rollback_id = count
        detector.record_loss(loss, records)
    assert [regression.loss_after_nats for regression in detector.regressions] == expected

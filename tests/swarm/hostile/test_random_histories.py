"""Real nodes converge to an independently computed sum after random mixes of moderation, attacks and faults."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.support.sim.membership import run_random_history

SITUATIONS = {
    *("AddInvite", "BanKey", "BanInvite", "Retract", "Rollback", "TakeOver", "absent admin", "admin fork"),
    *("equivocation", "outsider", "withheld delta", "withholding node"),
    *("bucket", "crash", "partition", "pause", "pruning", "snapshot"),
}


@pytest.mark.parametrize("num_histories", [30, pytest.param(1000, marks=pytest.mark.long)])
def test_nodes_converge_to_the_sum_of_the_updates_that_count(
    num_histories: int, caplog: pytest.LogCaptureFixture
) -> None:
    events = Counter[str]()
    for seed in range(num_histories):
        events.update(run_random_history(seed).events)
    assert events.keys() >= SITUATIONS
    assert not caplog.records  # A request handler that raised would have logged an error.


def test_history_depends_only_on_its_seed() -> None:
    assert run_random_history(1) == run_random_history(1)

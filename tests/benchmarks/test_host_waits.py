"""The estimate of a fast card's waits finds a wait where there is one."""

from __future__ import annotations

import time
from typing import Any

import pytest

from benchmarks.model.support import host_waits
from benchmarks.model.support.host_waits import Round, estimate_waiting_share
from spikemesh.diloco.mirror import Mirror
from spikemesh.lm.presets import load_preset

DELAY_S = 0.02


@pytest.mark.long
def test_all_transfers_and_delays_of_the_loop_count(monkeypatch: pytest.MonkeyPatch) -> None:
    read_model = Mirror.read_model

    def read_slowly(*args: Any) -> None:
        time.sleep(DELAY_S)
        read_model(*args)

    monkeypatch.setattr(Mirror, "read_model", read_slowly)
    preset = load_preset("tiny", {"train.warmup_steps": 1, "train.inner_steps": 8})
    rounds = host_waits.measure_rounds(preset, step_s=0.002)
    model_bytes = 4 * preset.model.layout.num_parameters
    assert len(rounds) == host_waits.NUM_ROUNDS
    for round in rounds:
        assert round.publishing_wait_s >= DELAY_S + round.stall_s
        # The weights, two moments, three evaluations and the result of publishing, and then any rebases.
        assert round.bus_bytes / model_bytes in range(7, 8 + preset.train.inner_steps)


def test_rebases_that_a_slow_host_has_left_out_count() -> None:
    slow = Round(publishing_wait_s=0.5, stall_s=0.25, rebase_wait_s=0.25, other_wait_s=0.5, num_rebases=1)
    assert estimate_waiting_share([slow], training_s=8.0) == pytest.approx(0.2)
    assert estimate_waiting_share([slow], training_s=7.0, with_stall=False) == pytest.approx(0.2)
    assert estimate_waiting_share([Round()], training_s=8.0) == 1

"""The measurement of the loop's waits finds a wait where there is one."""

from __future__ import annotations

import time
from typing import Any

import pytest

from benchmarks.model.support import host_waits
from spikemesh.diloco.outer import OuterOptimizer
from spikemesh.lm.presets import load_preset

DELAY_S = 0.05


def test_slow_rebase_counts_for_the_round_and_for_the_rebase(monkeypatch: pytest.MonkeyPatch) -> None:
    rebase = OuterOptimizer.rebase

    def rebase_slowly(*args: Any) -> None:
        time.sleep(DELAY_S)
        rebase(*args)

    monkeypatch.setattr(OuterOptimizer, "rebase", rebase_slowly)
    preset = load_preset("tiny", {"train.warmup_steps": 1, "train.inner_steps": 8})
    waits = host_waits.measure_waits(preset, step_s=0.0, in_background=False)
    assert len(waits.round_s) == len(waits.rebase_s) == host_waits.NUM_ROUNDS
    assert min(waits.round_s + waits.rebase_s) >= DELAY_S

"""Tests for the number of batches that a guest combines in a step."""

from __future__ import annotations

import numpy as np
import pytest

from spikemesh.diloco.learner import RoundSnapshot
from spikemesh.diloco.outer import OuterConfig, OuterOptimizer
from spikemesh.diloco.outer.result import Participation
from spikemesh.lm.data.stream import INTERLEAVE_STEPS
from spikemesh.public.fragments import split_model
from spikemesh.public.guest.sending import FragmentSender
from spikemesh.public.guest.step_size import StepSizer
from tests.public.screening.toy import make_spec


def train(sizer: StepSizer, round_batches: int, num_workers: int) -> int:
    """Train for one round, and return the batches per step of the next."""
    for _ in range(round_batches // sizer.num_batches):
        sizer.count_step()
    sizer.end_round(num_workers)
    return sizer.num_batches


@pytest.mark.parametrize(
    ("round_batches", "num_workers", "expected"),
    [(64, 16, 4), (1000, 1, 1), (1000, 200, INTERLEAVE_STEPS), (8, 200, 1), (0, 200, 1)],
)
def test_only_a_fast_guest_in_a_swarm_takes_larger_steps(round_batches: int, num_workers: int, expected: int) -> None:
    sizer = StepSizer()
    assert [train(sizer, round_batches, num_workers) for _ in range(5)] == [1, *[expected] * 4]


def test_one_long_round_changes_nothing_but_a_short_one_does() -> None:
    sizer = StepSizer()
    assert [train(sizer, batches, 64) for batches in (4, 400, 4, 64, 64, 16)] == [1, 1, 1, 1, 4, 1]


def test_a_guest_at_its_limit_loses_little_to_large_steps() -> None:
    """A fragment's share of the limit is just below three of these steps."""
    sender = FragmentSender(split_model([make_spec("gains", 1024)], 8))
    outer = OuterOptimizer(np.zeros(1024, np.float32), OuterConfig())
    num_tokens = 0
    for index in range(8):
        while sender.may_train(4, round_tokens=num_tokens, max_tokens=95):
            num_tokens += 4
        snapshot = RoundSnapshot(participation=Participation(16, 0.0), step=0, num_tokens=num_tokens, is_over=False)
        sender.compress(outer, snapshot, index)
    assert num_tokens == 92
